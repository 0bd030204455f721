"""Implement `doit rehearse`. Its artifacts and keys are in the lab's folder, and are removed with the lab."""

from __future__ import annotations

import os
import signal
import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stdout
from dataclasses import replace
from pathlib import Path

from nodebake.builder.checks import named_images
from nodebake.builder.clusterfile.fields import Malformed
from nodebake.builder.clusterfile.manifest_folders import manifests_in
from nodebake.builder.commands import graph
from nodebake.builder.commands.arguments import argument, command_line
from nodebake.builder.commands.lab import system_image
from nodebake.builder.commands.result import Result
from nodebake.builder.lab import background, devices, host, runs
from nodebake.builder.lab.namespaces import Namespaces
from nodebake.builder.lab.rehearsal import miniature
from nodebake.builder.lab.rehearsal.stage import Stage
from nodebake.builder.lab.rehearsal.verdicts import Images, Status, Verdict
from nodebake.builder.model.cluster import Cluster, ManifestFile
from nodebake.builder.site.context import Build
from nodebake.builder.sources.records import read_images
from nodebake.builder.tasks.doit_plugin import runner
from nodebake.builder.util.errors import BakeError, BakeErrors, printable
from nodebake.builder.util.installation import PROJECT
from nodebake.builder.util.interrupts import safe_interrupts
from nodebake.protocol.tables import lay_out

TIMEOUT_S = 600
CAUTION = "Containers are no security boundary, and charts may be privileged: use a disposable host."


def rehearse(site: Build, manifests: Sequence[str]) -> Result:
    """Run the site's workloads and these manifests in a temporary lab, and describe how they have ended."""
    timeout = argument("timeout") or str(TIMEOUT_S)
    if not timeout.isdecimal():
        raise BakeError(f"cannot use timeout={timeout}: it is not a number", remedy="use whole seconds")
    cluster = _with_additions(miniature.derive(site.cluster), manifests, argument("images"))
    machines = [node.name for node in cluster.nodes]
    with redirect_stdout(sys.stderr), _temporary_lab(site.host.build / "lab/runs") as (disks, namespaces):
        devices.restrict(disks.name)
        print(f"Rehearsing on {', '.join(machines)}, with throwaway keys.\n{CAUTION}")
        build = site.throwaway(cluster, disks / ".site")
        _run_tasks(build)
        stage = Stage(build.paths.folder, cluster, system_image(build), disks, namespaces)
        stage.wait_for_nodes(site.paths.folder / "lab/failed")
        return describe(machines, stage.watch(site.cluster, _images(build), int(timeout)))


@contextmanager
def _temporary_lab(folder: Path) -> Iterator[tuple[Path, Namespaces]]:
    """Yield runs.isolated(). Neither a closed pipe or terminal nor a second Ctrl-C prevents the cleanup."""
    host.prepare_process()
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # nohup
        signal.signal(signal.SIGHUP, lambda *_: signal.raise_signal(signal.SIGTERM))
    with safe_interrupts(), runs.isolated(folder) as lab:
        try:
            yield lab
        finally:
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            signal.signal(signal.SIGTERM, signal.SIG_IGN)


def _with_additions(cluster: Cluster, manifests: Sequence[str], images: str | None) -> Cluster:
    paths = []
    for path in map(Path, manifests):
        try:
            if not os.path.exists(path):  # noqa: PTH110 - never raises
                raise Malformed("there is no such file", "Specify a manifest, or a directory with manifests.")
            paths += manifests_in(path, cluster.file) if path.is_dir() else [path]
        except Malformed as error:
            raise BakeError(f"cannot add manifests: {error.problem}", where=path, remedy=error.remedy) from error
    files = [ManifestFile(path.absolute(), ignored_images=("*",)) for path in paths]  # the result names missing images
    archives = map(str, background.archives(Path(images).absolute()) if images else ())
    return replace(cluster, extra_objects=(*cluster.extra_objects, *files), images=(*cluster.images, *archives))


def _run_tasks(build: Build) -> None:
    """Build the machines. The warnings are about the small cluster, so they stay unprinted."""
    build.host.progress.warning_log.is_deferred = True
    command_line.build = build
    command_line.tasks = ["node", "admin"]
    tasks = runner.create_tasks(graph.load(PROJECT / "dodo.py"))
    outcome = runner.run(tasks, command_line.tasks, build.paths.folder, always=False, keep_going=False)
    if outcome.exit_code:
        raise BakeErrors([BakeError(message) for message in outcome.errors])


def _images(build: Build) -> Images:
    warnings = [warning.name.partition(":") for warning in build.host.progress.warning_log.entries]
    foreign = {image for kind, _, image in warnings if kind == "image-architecture"}
    return Images(named_images.provided_by(read_images(build.record("images", "amd64"))), foreign)


def describe(machines: Sequence[str], rows: Mapping[str, Verdict]) -> Result:
    """Return the table with its log lines, and the same for pipelines."""
    cells = [(row.status, title, row.reason) for title, row in rows.items()]
    lines, *body = lay_out([("RESULT", "WORKLOAD", "REASON"), *cells])
    for row, row_lines in zip(rows.values(), body, strict=True):
        lines += [*row_lines, *(f"    | {line.expandtabs()}" for line in row.log)]
    counts = Counter(row.status for row in rows.values())
    lines += ["", ", ".join(f"{count} {status}" for status, count in counts.items())]
    missing = sorted({image for row in rows.values() for image in row.missing_images})
    if missing:
        lines += ["", "Add these images to the cluster file, unless only your tests need them:", "", "images:"]
        lines += [f"  - {image}" for image in missing]
    workloads = [
        {"name": title, "status": row.status, "reason": printable(row.reason), "log": list(map(printable, row.log))}
        for title, row in rows.items()
    ]
    document = {"machines": machines, "workloads": workloads, "missing_images": missing}
    return Result(printable("\n".join(lines)), document, has_failures=Status.FAILED in counts)
