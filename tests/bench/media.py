"""Measure what the operating system costs: the size of the sample's ISOs, and the time of its build."""

from __future__ import annotations

import shutil

from tests.bench import commits, measure, table
from tests.bench.measure import Goal, Run
from tests.conftest import Project

REFERENCE = "780f690d"  # the last commit whose ISOs had no operating system
LARGEST_ISO = {"worker-1": 360, "control-1": 500}  # machine -> MB


def main(build_host: str, rounds: int) -> None:
    """Write build/bench/media.md, and print it. The two builds take turns."""
    with commits.projects(REFERENCE) as (reference, current):
        for project in (reference, current):
            project.remember("ha")
            measure.run(project.command(), project.root)  # fills the caches, and generates the keys
        before, now = commits.medians([reference, current], rebuild, rounds)
        goals = size_goals(current)
    goals.append(Goal("full build, warm cache", now.seconds, before.seconds, 1.6, f"commit {REFERENCE}"))
    text = "\n".join([*table.rows(goals), "", f"Medians of {rounds} rounds; {build_host}.", ""])
    (commits.FOLDER / "media.md").write_text(text)
    print(text, end="")


def size_goals(project: Project) -> list[Goal]:
    """Compare the ISOs of the built sample cluster with their limits."""
    seeds = project.root / "build/ha/seeds"
    return [
        Goal(f"ISO of {name}", (seeds / f"{name}.iso").stat().st_size, limit * 1e6, 1, f"{limit} MB", "MB")
        for name, limit in LARGEST_ISO.items()
    ]


def rebuild(project: Project) -> Run:
    """Measure a build of the sample cluster, whose keys exist."""
    shutil.rmtree(project.root / "build/ha")
    measure.sync_pending()
    return measure.run(project.command(), project.root)
