"""Measure what the operating system costs: the size of the sample's ISOs, and the time of its build."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from pathlib import Path
from statistics import median

from tests.bench import measure, table
from tests.bench.measure import Goal, Run
from tests.conftest import ROOT, Project, copy_project

REFERENCE = "780f690d"  # the last commit whose ISOs had no operating system
LARGEST_ISO = {"worker-1": 360, "control-1": 500}  # machine -> MB


def main(build_host: str, rounds: int) -> None:
    """Write build/bench/media.md, and print it. The two builds take turns."""
    folder = ROOT / "build" / "bench"
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="project-", dir=folder) as temporary:
        current = copy_project(Path(temporary, "current"))
        reference = check_out(REFERENCE, Path(temporary, "reference"))
        runs: dict[Project, list[Run]] = {reference: [], current: []}
        for project in runs:
            project.remember("ha")
            measure.run(project.command(), project.root)  # fills the caches, and generates the keys
        for project in [*runs] * rounds:
            shutil.rmtree(project.root / "build/ha")
            measure.sync_pending()
            runs[project].append(measure.run(project.command(), project.root))
        goals = size_goals(current)
    seconds = {project: median(run.seconds for run in runs[project]) for project in runs}
    goals.append(Goal("full build, warm cache", seconds[current], seconds[reference], 1.6, f"commit {REFERENCE}"))
    text = "\n".join([*table.rows(goals), "", f"Medians of {rounds} rounds; {build_host}.", ""])
    (folder / "media.md").write_text(text)
    print(text, end="")


def size_goals(project: Project) -> list[Goal]:
    """Compare the ISOs of the built sample cluster with their limits."""
    seeds = project.root / "build/ha/seeds"
    return [
        Goal(f"ISO of {name}", (seeds / f"{name}.iso").stat().st_size, limit * 1e6, 1, f"{limit} MB", "MB")
        for name, limit in LARGEST_ISO.items()
    ]


def check_out(commit: str, root: Path) -> Project:
    """Write the project as it was at a commit to a new folder. It shares the download cache."""
    (root / "build").mkdir(parents=True)
    (root / "build/downloads").symlink_to(ROOT / "build/downloads")
    archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", root], input=archive, check=True)
    return Project(root)
