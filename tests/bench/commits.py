"""Compare full builds by today's code with those by an earlier commit."""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from tests.bench.measure import Run
from tests.conftest import ROOT, Project, copy_project

FOLDER = ROOT / "build" / "bench"


@contextmanager
def projects(commit: str) -> Iterator[tuple[Project, Project]]:
    """Yield temporary copies of the project: as it was at a commit, and as it is. They share the download cache."""
    FOLDER.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="project-", dir=FOLDER) as temporary:
        yield _check_out(commit, Path(temporary, "reference")), copy_project(Path(temporary, "current"))


def medians(compared: Sequence[Project], build: Callable[[Project], Run], rounds: int) -> list[Run]:
    """Return the medians of each project's builds. The projects take turns, because a host's speed varies."""
    turns = [[build(project) for project in compared] for _ in range(rounds)]
    return [
        Run(
            median(run.seconds for run in runs),
            median(run.processor for run in runs),
            int(median(run.peak for run in runs)),
        )
        for runs in zip(*turns, strict=True)
    ]


def resources(now: Run, before: Run) -> list[str]:
    """Return a Markdown list that compares the processor time and the memory of two builds."""
    return [
        f"- processor time: {now.processor:.1f} s, against {before.processor:.1f} s",
        f"- peak memory: {now.peak / 1e6:.0f} MB, against {before.peak / 1e6:.0f} MB",
    ]


def _check_out(commit: str, root: Path) -> Project:
    """Write the project as it was at a commit to a new folder."""
    (root / "build").mkdir(parents=True)
    (root / "build/downloads").symlink_to(ROOT / "build/downloads")
    archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", root], input=archive, check=True)
    return Project(root)
