"""Apply small changes to six machines in the lab. Compare the times with those of the previous release."""

from __future__ import annotations

import json
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from nodebake.builder.lab import host
from tests.bench import table
from tests.bench.measure import Goal, sync_pending
from tests.conftest import ROOT, Project
from tests.lab import checks, previous_release
from tests.lab.lab import Lab
from tests.lab.scenario import BOOT, Baker, install, switched_on, wait_healthy
from tests.lab.updates import WHOLE, build, carry, invocations, restarted_since

CLUSTER = "ha"
RESULTS = ROOT / "build" / "bench"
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


def main(build_host: str) -> None:
    """Print the tables, and write them to build/bench/updates.md. Exit with an error if a goal is missed."""
    host.prepare()
    with new_site() as bake, running(bake) as lab:
        new_object = change_object(lab, bake.project)
        setting = change_setting(lab, bake.project)
        new_worker = add_worker(lab, bake.project)
        kubelets = {(node.name, "kubelet") for node in lab.cluster.kubelets}
    with new_site() as bake, previous_release.installed(bake.project), running(bake) as lab:
        old_object = change_object(lab, bake.project)
        old_setting = change_setting(lab, bake.project)
    release = f"release {previous_release.VERSION}"
    goals = [
        Goal("a changed object", new_object.seconds, old_object.seconds, 0.5, release),
        Goal("maxPods", setting.seconds, old_setting.seconds, 1.05, release),
        Goal("a new worker", new_worker.seconds, MAX_SECONDS, 1, "the goal"),
    ]
    lines = [*table.rows(goals), "", "| change | bundle | restarted | goal |", "|---|---|---|---|"]
    lines.append(effect_row("a changed object", new_object, set()))
    lines += [effect_row("maxPods", setting, kubelets), effect_row("a new worker", new_worker, set())]
    text = "\n".join([*lines, "", build_host, ""])
    (RESULTS / "updates.md").write_text(text)
    print(text, end="")
    if "missed" in text:
        sys.exit(1)


def effect_row(change: str, result: Measurement, expected_restarts: set[tuple[str, str]]) -> str:
    daemons = ", ".join(sorted({service for _, service in result.restarted})) or "nothing"
    is_met = result.size < MAX_BYTES and result.restarted == expected_restarts
    return f"| {change} | {result.size / 1e6:.2f} MB | {daemons} | {'met' if is_met else '**missed**'} |"


@contextmanager
def new_site() -> Iterator[Baker]:
    """Yield a temporary copy of the project with the cluster file."""
    RESULTS.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="project-", dir=RESULTS) as folder:
        bake = Baker(Path(folder))
        write_object(bake.project, "installed")
        bake.write(CLUSTER, "extraObjects: [objects.yaml]")
        yield bake


@contextmanager
def running(bake: Baker) -> Iterator[Lab]:
    """Build and install the cluster, and yield its lab when the add-ons have started."""
    bake.run(CLUSTER, "accept=securityIndex")  # 0.2.0 refuses a lagging mirror
    with switched_on(bake, CLUSTER) as lab:
        install(lab)
        wait_for_object(lab, "installed")
        lab.wait(lambda: has_addons(lab), BOOT, "each Deployment has a ready pod")
        yield lab


def has_addons(lab: Lab) -> bool:
    return all(item["status"].get("readyReplicas") for item in checks.items(lab, "deployments", "--all-namespaces"))


def change_object(lab: Lab, project: Project) -> Measurement:
    write_object(project, "changed")
    result = update(lab, project)
    wait_for_object(lab, "changed")
    return result


def change_setting(lab: Lab, project: Project) -> Measurement:
    result = update(lab, project, "kubelet: {maxPods: 90}")
    for node in lab.cluster.kubelets:
        checks.wait_max_pods(lab, node.name, 90)
    return result


def add_worker(lab: Lab, project: Project) -> Measurement:
    tokens = bootstrap_tokens(lab)
    result = update(lab, project, NEW_WORKER)
    lab.wait(lambda: bootstrap_tokens(lab) - tokens, 60, "the cluster has the new worker's token")
    return result


def wait_for_object(lab: Lab, value: str) -> None:
    lab.wait(lambda: checks.get(lab, "configmap", "measured")["data"] == {"value": value}, BOOT, f"the {value} object")


def update(lab: Lab, project: Project, *lines: str) -> Measurement:
    """Set keys of the cluster file, build a bundle, and apply it to the healthy cluster."""
    iso = build(lab, project, *lines)
    plane = lab.machine("control-1")
    bundle = carry(plane, iso)
    for machine in lab.machines.values():
        wait_healthy(machine)
    daemons = invocations(lab)
    sync_pending()
    started = time.monotonic()
    with_times = f'nodebake update {bundle} --yes | while read -r line; do echo "$SECONDS s: $line"; done'
    output = plane.run("bash", "-o", "pipefail", "-c", with_times, timeout=WHOLE).stdout
    seconds = time.monotonic() - started
    print(f"{output}total: {seconds:.1f} s\n", file=sys.stderr, flush=True)
    return Measurement(iso.stat().st_size, seconds, restarted_since(lab, daemons))


def write_object(project: Project, value: str) -> None:
    metadata = {"name": "measured", "namespace": "default"}
    config_map = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"value": value}}
    (project.clusters / "objects.yaml").write_text(json.dumps(config_map))


def bootstrap_tokens(lab: Lab) -> set[str]:
    secrets = checks.items(lab, "secrets", "-n=kube-system", "--field-selector=type=bootstrap.kubernetes.io/token")
    return {secret["metadata"]["name"] for secret in secrets}
