"""Build large.yaml, and compare the time with the previous release and with a build that has no lock file."""

import os
import shutil
import subprocess
import time
from collections import defaultdict
from collections.abc import Sequence

from tests.bench import comparison, measure, scale
from tests.bench.comparison import CURRENT, TOTAL, Seconds
from tests.conftest import PINS, Project

START = "start and keys"
TASKS = (*scale.PREPARED, "payload", "volume", "boot", "node", "admin", "report", "schema")


def main(build_host: str, rounds: int = 3) -> None:
    with comparison.projects(gigabytes=6) as projects:
        for version, project in projects.items():
            print(f"{version}: filling the cache", flush=True)
            project.remember("large")
            build(project, "os", "payload")
        columns = comparison.alternate(lambda version: build(projects[version]), rounds)
        note = f"Medians of {rounds} rounds; {build_host}."
        comparison.report("compare-scale", columns, note)  # the next build needs the network, and may fail
        projects[CURRENT].forget("large")
        measure.sync_pending()
        columns["without a lock file, once"] = build(projects[CURRENT])
        comparison.report("compare-scale", columns, note)


def build(project: Project, *tasks: str) -> Seconds:
    """Measure one `doit` of a new cluster. Then remove the cluster, and keep only its locked versions."""
    command = ["env", "PYTHONDONTWRITEBYTECODE=", "PYTHONUNBUFFERED=1"]
    command += project.command("cluster=recipes/clusters/large.yaml", *tasks)
    lines = []
    earlier_work = sum(os.times()[2:4])
    started = time.monotonic()
    with subprocess.Popen(command, cwd=project.root, stdout=subprocess.PIPE, text=True) as process:
        for line in process.stdout or ():  # progress and errors go to the terminal
            lines.append((time.monotonic() - started, line))
    total = time.monotonic() - started
    work = sum(os.times()[2:4]) - earlier_work
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, process.args)
    shutil.rmtree(project.root / "build/large")
    shutil.rmtree(project.clusters / "large.yaml.secrets")
    pins = {section: project.lock("large").section(section) for section in PINS}
    project.forget("large")
    project.lock("large").update(pins)
    return {TOTAL: total, "processor": work, **by_task(lines, total)}


def by_task(lines: Sequence[tuple[float, str]], total: float) -> Seconds:
    """Divide a build's seconds among its tasks, by the times at which doit has printed their names.

    A hidden task counts for the task before it. So `binaries` includes the choice of Debian's versions.
    """
    seconds: Seconds = defaultdict(float)
    task = START
    since = 0.0
    for moment, line in lines:
        if (name := line.strip().partition(":")[0]) in TASKS:
            seconds[task] += moment - since
            task = name
            since = moment
    seconds[task] += total - since
    omitted = sum(seconds[name] for name in (START, *scale.PREPARED))
    return {"left out by `scale`": omitted, "timed by `scale`": total - omitted, **seconds}
