"""Boot six machines and apply small changes, in turns with the previous release."""

import json
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

from nodebake.builder.lab import host
from tests.bench import table
from tests.bench.comparison import LIMIT, RESULTS
from tests.bench.measure import Goal, sync_pending
from tests.conftest import Project
from tests.lab.harness import checks
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine
from tests.lab.harness.scenario import BOOT, Baker, install, switched_on, wait_healthy
from tests.lab.harness.updates import WHOLE, carry, invocations, restarted_since
from tests.support.builder.doit_runs import last_bundle, size_with_blobs
from tests.support.compatibility.previous_release import PREVIOUS

CLUSTER = "ha"
MAX_BYTES = 2_000_000
OBJECTS = "extraObjects: [objects.yaml]"
NEW_WORKER = 'pools: [{name: new, role: worker, count: 1, firstAddress: 192.168.10.31, macs: ["52:54:00:00:10:1f"]}]'


def main(build_host: str, rounds: int = 3) -> None:
    """Print the medians, and write them to build/bench/updates.md. Exit with an error if a goal is missed."""
    host.prepare()
    RESULTS.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="project-", dir=RESULTS) as folder:
        current = Baker(Path(folder, "current"))
        build_site(current)
        previous = Baker(Path(folder, "previous"))
        with PREVIOUS.installed(previous.project):
            build_site(previous)
        restarted: set[tuple[str, str]] = set()
        pairs = [(run_round(current, restarted), run_round(previous, set())) for _ in range(rounds)]
    release = f"release {PREVIOUS.version}"
    goals = [
        Goal(name, median(new[name] for new, _ in pairs), median(old[name] for _, old in pairs), LIMIT, release)
        for name in pairs[0][0]
    ]
    text = "\n".join([*table.rows(goals), "", f"Restarted: {sorted(restarted) or 'nothing'}", build_host, ""])
    (RESULTS / "updates.md").write_text(text)
    print(text, end="")
    if restarted or not all(goal.met for goal in goals):
        sys.exit(1)


def build_site(bake: Baker) -> None:
    """Build the media and both bundles. Afterwards, the site is back at its first generation."""
    root = bake.project.root
    build = root / "build" / CLUSTER
    write_object(bake.project, "installed")
    bake.write(CLUSTER, OBJECTS)
    bake.run(CLUSTER)
    subprocess.run(["cp", "--archive", "--link", build, root / "first"], check=True)
    write_object(bake.project, "changed")
    for name, lines in (("object", [OBJECTS]), ("worker", [OBJECTS, NEW_WORKER])):
        bake.write(CLUSTER, *lines)
        bake.run(CLUSTER, "update")
        bundle = last_bundle(build)
        assert size_with_blobs(bundle) == bundle.stat().st_size < MAX_BYTES
        shutil.copyfile(bundle, root / f"{CLUSTER}-update-{name}.tar")
    bake.write(CLUSTER, OBJECTS)
    shutil.rmtree(build)
    (root / "first").rename(build)


def run_round(bake: Baker, restarted: set[tuple[str, str]]) -> dict[str, float]:
    """Return the seconds of the boot and of each update, on new machines. Add to the restarted daemons."""
    root = bake.project.root
    with switched_on(bake, CLUSTER) as lab:
        sync_pending()
        started = time.monotonic()
        install(lab)
        seconds = {"boot": time.monotonic() - started}
        wait_for_object(lab, "installed")
        lab.wait(lambda: has_addons(lab), BOOT, "each Deployment has a ready pod")
        seconds["a changed object"] = update(lab, root / f"{CLUSTER}-update-object.tar", restarted)
        wait_for_object(lab, "changed")
        tokens = bootstrap_tokens(lab)
        seconds["a new worker"] = update(lab, root / f"{CLUSTER}-update-worker.tar", restarted)
        lab.wait(lambda: bootstrap_tokens(lab) - tokens, 60, "the cluster has the new worker's token")
    print(root.name, *(f"{name}: {value:.1f} s" for name, value in seconds.items()), sep="; ", file=sys.stderr)
    return seconds


def has_addons(lab: Lab) -> bool:
    return all(item["status"].get("readyReplicas") for item in checks.items(lab, "deployments", "--all-namespaces"))


def wait_for_object(lab: Lab, value: str) -> None:
    lab.wait(lambda: checks.get(lab, "configmap", "measured")["data"] == {"value": value}, BOOT, f"the {value} object")


def update(lab: Lab, file: Path, restarted: set[tuple[str, str]]) -> float:
    """Apply a bundle to the healthy cluster, and return the seconds of `nodebake update`."""
    plane = lab.machine("control-1")
    bundle = carry(plane, file)
    for machine in lab.machines.values():
        wait_healthy(machine)
    daemons = invocations(lab)
    sync_pending()
    started = time.monotonic()
    output = with_times(plane, bundle)
    seconds = time.monotonic() - started
    print(output, file=sys.stderr)
    restarted.update(restarted_since(lab, daemons))
    return seconds


def with_times(plane: Machine, arguments: str) -> str:
    """Run `nodebake update`, and return its output with the time of each line."""
    script = f'nodebake update {arguments} --yes | while read -r line; do echo "$SECONDS s: $line"; done'
    return plane.run("bash", "-o", "pipefail", "-c", script, timeout=WHOLE).stdout


def write_object(project: Project, value: str) -> None:
    metadata = {"name": "measured", "namespace": "default"}
    config_map = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"value": value}}
    (project.clusters / "objects.yaml").write_text(json.dumps(config_map))


def bootstrap_tokens(lab: Lab) -> set[str]:
    secrets = checks.items(lab, "secrets", "-n=kube-system", "--field-selector=type=bootstrap.kubernetes.io/token")
    return {secret["metadata"]["name"] for secret in secrets}
