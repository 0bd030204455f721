"""Measure bundles and restarts for changes of the sample cluster, its full ISOs, and the time of a small update."""

import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from nodebake.protocol.machine import restarts
from tests.bench import images, measure
from tests.bench.comparison import LIMIT
from tests.conftest import ROOT, copy_project
from tests.support.builder import cluster_files
from tests.support.builder.doit_runs import BuildHost, last_bundle, size_with_blobs
from tests.support.compatibility.previous_release import PREVIOUS
from tests.support.updates.software_changes import AGENT_MODULE, add_line, installed_files, release_patch, write_image

MB = 1_000_000
ROUNDS = 3
MACHINES = ("control-1", "worker-1")
AGENT_DAEMONS = {f"nodebake-{name}" for name in ("audit", "content", "controller", "heal", "metrics", "time", "update")}
CONTROL_PLANE = {"etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"}


class Update(NamedTuple):
    """The bytes of a bundle with its blobs, and the units that the bundle restarts on any machine."""

    size: int
    restarted: set[str]

    def row(self, change: str, limit_mb: int, may_restart: Callable[[str], bool]) -> str:
        is_met = self.size <= limit_mb * MB and all(map(may_restart, self.restarted))
        units = ", ".join(sorted(self.restarted)) or "nothing"
        return f"| {change} | {self.size / MB:.1f} MB | {units} | {limit_mb} MB: {'met' if is_met else '**missed**'} |"


def main(build_host: str) -> None:
    """Print a table, and write it to build/bench/bundles.md. Exit with an error if a goal is missed."""
    results = ROOT / "build" / "bench"
    results.mkdir(parents=True, exist_ok=True)
    lines = []
    with tempfile.TemporaryDirectory(prefix="project-", dir=results) as folder:
        host = BuildHost(copy_project(Path(folder)), "ha")
        host.project.remember(host.name)
        with images.tools(host.project, host.name) as tools:
            for line in table(host, tools.command("unsquashfs")):
                print(line, flush=True)
                lines.append(line)
    with tempfile.TemporaryDirectory(prefix="project-", dir=results) as folder:
        lines += ["", one_changed_value(Path(folder))]
    print(lines[-1])
    text = "\n".join([*lines, "", build_host, ""])
    (results / "bundles.md").write_text(text)
    if "missed" in text:
        sys.exit(1)


def one_changed_value(folder: Path) -> str:
    """Time a plain `doit update`, with the working tree and with the previous release in turns. Return the medians."""
    current, previous = (BuildHost(copy_project(folder / name), "ha") for name in ("current", "previous"))
    runs: dict[BuildHost, list[measure.Run]] = {current: [], previous: []}
    with PREVIOUS.installed(previous.project):
        for host in runs:
            host.project.remember(host.name)
            host.doit("node:worker-1")
        for number in range(ROUNDS + 1):
            for host, results in runs.items():
                cluster_files.edit(host.file, f"kubelet: {{maxPods: {90 + number}}}")
                measure.sync_pending()
                run = measure.run([*host.project.command(), "update"], host.project.root)
                print(host.project.root.name, run, file=sys.stderr)
                if number:  # the first round warms the caches
                    results.append(run)
    new, old = (median(run.seconds for run in results) for results in runs.values())
    new_processor, old_processor = (median(run.processor for run in results) for results in runs.values())
    return (
        f"One changed value: {new:.1f} s against {old:.1f} s with {PREVIOUS.version} ({new / old:.2f}x), "
        f"processor {new_processor:.1f} s against {old_processor:.1f} s. "
        f"{LIMIT}x: {'met' if new / old <= LIMIT else '**missed**'}"
    )


def table(host: BuildHost, unsquashfs: Sequence[str]) -> Iterator[str]:
    """Build the cluster, make one change after the other, and yield the table's lines."""
    mirror = host.project.root / "mirror"
    mirror.mkdir()

    def update() -> Update:
        before = {name: installed_files(host, name, unsquashfs) for name in MACHINES}
        installed = host.json("info")[1]["generation"]["number"]
        host.doit(
            "update", *(f"node:{name}" for name in MACHINES), f"since={installed}", "os=locked", f"mirror={mirror}"
        )
        impacts = [restarts.impact(before[name], installed_files(host, name, unsquashfs)) for name in MACHINES]
        units = {unit.removesuffix(".service") for impact in impacts for unit in impact.restarted}
        return Update(size_with_blobs(last_bundle(host.build)), units)

    host.doit(*(f"node:{name}" for name in MACHINES))
    yield "| what | size | restarts | goal |\n|---|---|---|---|"
    for name in MACHINES:
        yield f"| the full ISO of {name} | {(host.build / f'seeds/{name}.iso').stat().st_size / MB:.1f} MB | | |"
    add_line(host, AGENT_MODULE)
    yield update().row("a line of the agent", 3, lambda unit: unit in AGENT_DAEMONS)
    release_patch(host, "runc", mirror)
    yield update().row("runc", 35, lambda unit: unit not in CONTROL_PLANE)
    release_patch(host, "kubernetes", mirror)
    yield update().row("a Kubernetes patch release", 140, lambda unit: unit not in ("etcd", "containerd"))
    write_image(host, "large", 205 * MB)
    cluster_files.edit(host.file, "images: [large.tar]")
    update()
    write_image(host, "small", MB)
    cluster_files.edit(host.file, "images: [large.tar, small.tar]")
    yield update().row("an image of 1 MB beside one of 205 MB", 3, lambda _: False)
