"""Update a control plane and a worker, and roll that back, in turns with the previous release."""

import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from nodebake.builder.lab import host
from tests.bench import comparison
from tests.bench.comparison import CURRENT, PREVIOUS, RESULTS, TOTAL, Seconds
from tests.bench.updates import has_addons, with_times
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker, install, switched_on, wait_healthy
from tests.lab.harness.updates import carry, change_payloads
from tests.support.builder.doit_runs import last_bundle
from tests.support.compatibility import previous_release

CLUSTER = "worker"


def main(build_host: str, rounds: int = 1) -> None:
    host.prepare()
    with tempfile.TemporaryDirectory(prefix="project-", dir=RESULTS) as folder:
        bakers = {CURRENT: Baker(Path(folder, "current")), PREVIOUS: Baker(Path(folder, "previous"))}
        build_site(bakers[CURRENT])
        with previous_release.PREVIOUS.installed(bakers[PREVIOUS].project):
            build_site(bakers[PREVIOUS])
        columns = comparison.alternate(lambda version: run_round(bakers[version]), rounds)
    comparison.report("two-machines", columns, build_host)


def build_site(bake: Baker) -> None:
    """Build the media, and a bundle with a new agent that restarts all services."""
    root = bake.project.root
    build = root / "build" / CLUSTER
    bake.write(CLUSTER)
    bake.run(CLUSTER)
    subprocess.run(["cp", "--archive", "--link", build, root / "first"], check=True)
    change_payloads(bake.project)
    with (root / "recipes/nodebake/agent/update/progress.py").open("a") as module:
        module.write("# changed\n")
    bake.run(CLUSTER, "update")
    shutil.rmtree(build)
    (root / "first").rename(build)


def run_round(bake: Baker) -> Seconds:
    seconds: Seconds = {}
    with running(bake) as (lab, bundle):
        for name, argument in (("update", bundle), ("rollback", "rollback")):
            for machine in lab.machines.values():
                wait_healthy(machine)
            started, used = time.monotonic(), processor_seconds(lab)
            print(with_times(lab.machine("control-1"), argument), file=sys.stderr)
            seconds[name] = time.monotonic() - started
            seconds[f"{name}, processor"] = processor_seconds(lab) - used
    return {TOTAL: seconds["update"] + seconds["rollback"], **seconds}


@contextmanager
def running(bake: Baker) -> Iterator[tuple[Lab, str]]:
    """Yield the installed cluster, and the path of the bundle on its control plane."""
    with switched_on(bake, CLUSTER) as lab:
        install(lab)
        lab.wait(lambda: has_addons(lab), BOOT, "each Deployment has a ready pod")
        yield lab, carry(lab.machine("control-1"), last_bundle(lab.build))


def processor_seconds(lab: Lab) -> float:
    """Return the processor time of everything on the machines so far."""
    lines = (machine.run("head", "-1", "/sys/fs/cgroup/cpu.stat").stdout for machine in lab.machines.values())
    return sum(int(line.split()[1]) for line in lines) / 1e6
