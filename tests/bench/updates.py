"""Apply small changes to six machines in the lab. Measure the bundle's size, the time, and which daemons restart."""

from __future__ import annotations

import json
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from nodebake.builder.lab import host
from nodebake.builder.lab.lab import Lab
from tests.conftest import ROOT, Project
from tests.lab import checks
from tests.lab.scenario import BOOT, Baker, install, switched_on, wait_healthy
from tests.lab.updates import WHOLE, build, carry, invocations, restarted_since

CLUSTER = "ha"
MAX_BYTES = 2_000_000
MAX_SECONDS = 30
NEW_WORKER = 'pools: [{name: new, role: worker, count: 1, firstAddress: 192.168.10.31, macs: ["52:54:00:00:10:1f"]}]'


@dataclass(frozen=True)
class Measurement:
    """One update.

    Attributes:
        size: Bytes of the bundle's ISO.
        seconds: Duration of `nodebake update`.
        restarted: (machine, service) for each daemon that was restarted.
    """

    size: int
    seconds: float
    restarted: set[tuple[str, str]]

    def row(self, change: str, is_met: bool) -> str:
        daemons = ", ".join(sorted({service for _, service in self.restarted})) or "nothing"
        result = "met" if is_met else "**missed**"
        return f"| {change} | {self.size / 1e6:.2f} MB | {self.seconds:.0f} s | {daemons} | {result} |"


def main(build_host: str) -> None:
    """Print a table, and write it to build/bench/updates.md. Exit with an error if a goal is missed."""
    host.prepare()
    results = ROOT / "build" / "bench"
    results.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="project-", dir=results) as folder:
        bake = Baker(Path(folder))
        write_object(bake.project, "before")
        bake.write(CLUSTER, "extraObjects: [objects.yaml]")
        bake.run(CLUSTER)
        with switched_on(bake, CLUSTER) as lab:
            install(lab)
            rows = measure_changes(lab, bake.project)
    text = "\n".join(
        ["| change | bundle | time | restarted | goal |", "|---|---|---|---|---|", *rows, "", build_host, ""]
    )
    (results / "updates.md").write_text(text)
    print(text, end="")
    if "missed" in text:
        sys.exit(1)


def measure_changes(lab: Lab, project: Project) -> list[str]:
    """Apply the changes one after the other. Check that each has arrived, and return the table's rows."""
    lab.wait(lambda: checks.get(lab, "configmap", "measured"), BOOT, "the cluster has the object")
    write_object(project, "after")
    changed_object = update(lab, project)
    lab.wait(lambda: checks.get(lab, "configmap", "measured")["data"] == {"value": "after"}, 60, "the object is new")

    tokens = bootstrap_tokens(lab)
    new_worker = update(lab, project, NEW_WORKER)
    lab.wait(lambda: bootstrap_tokens(lab) - tokens, 60, "the cluster has the new worker's token")

    setting = update(lab, project, "kubelet: {maxPods: 90}")
    for node in lab.cluster.kubelets:
        checks.wait_max_pods(lab, node.name, 90)

    kubelets = {(node.name, "kubelet") for node in lab.cluster.kubelets}
    rows = [
        result.row(change, result.size < MAX_BYTES and result.seconds <= MAX_SECONDS and not result.restarted)
        for change, result in (("a changed object", changed_object), ("a new worker", new_worker))
    ]
    return [*rows, setting.row("maxPods", setting.size < MAX_BYTES and setting.restarted == kubelets)]


def update(lab: Lab, project: Project, *lines: str) -> Measurement:
    """Set keys of the cluster file, build a bundle, and apply it to the healthy cluster."""
    iso = build(lab, project, *lines)
    plane = lab.machine("control-1")
    bundle = carry(plane, iso)
    for machine in lab.machines.values():
        wait_healthy(machine)
    daemons = invocations(lab)
    started = time.monotonic()
    with_times = f'nodebake update {bundle} --yes | while read -r line; do echo "$SECONDS s: $line"; done'
    output = plane.run("bash", "-o", "pipefail", "-c", with_times, timeout=WHOLE).stdout
    seconds = time.monotonic() - started
    print(output, file=sys.stderr, flush=True)
    return Measurement(iso.stat().st_size, seconds, restarted_since(lab, daemons))


def write_object(project: Project, value: str) -> None:
    metadata = {"name": "measured", "namespace": "default"}
    config_map = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"value": value}}
    (project.clusters / "objects.yaml").write_text(json.dumps(config_map))


def bootstrap_tokens(lab: Lab) -> set[str]:
    secrets = checks.items(lab, "secrets", "-n=kube-system", "--field-selector=type=bootstrap.kubernetes.io/token")
    return {secret["metadata"]["name"] for secret in secrets}
