"""Measure the working tree and the previous release in alternating rounds. Both use the same cache of components."""

import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from tests.bench import measure, table
from tests.bench.measure import Goal
from tests.conftest import ROOT, Project, copy_project
from tests.support.compatibility import previous_release

RESULTS = ROOT / "build" / "bench"
CURRENT = "working tree"
PREVIOUS = previous_release.PREVIOUS.version
TOTAL = "total"
LIMIT = 1.05  # of the previous release's time

Seconds = dict[str, float]  # TOTAL, and other figures of one run


@contextmanager
def projects(gigabytes: int) -> Iterator[dict[str, Project]]:
    """Yield a temporary project for each version. Exit if the disk has less free space than this."""
    RESULTS.mkdir(parents=True, exist_ok=True)
    if shutil.disk_usage(RESULTS).free < gigabytes * 1e9:
        sys.exit(f"cannot run the benchmark: {RESULTS} needs {gigabytes} GB of free disk")
    with tempfile.TemporaryDirectory(prefix="project-", dir=RESULTS) as folder:
        previous = copy_project(Path(folder, "previous"))
        with previous_release.PREVIOUS.installed(previous):
            yield {CURRENT: copy_project(Path(folder, "current")), PREVIOUS: previous}


def alternate(run: Callable[[str], Seconds], rounds: int) -> dict[str, Seconds]:
    """Call `run` with each version in each round, and return each version's medians."""
    results: dict[str, list[Seconds]] = {PREVIOUS: [], CURRENT: []}
    order = list(results)
    for number in range(1, rounds + 1):
        for version in order:
            measure.sync_pending()
            results[version].append(run(version))
            figures = ", ".join(f"{name} {seconds:.1f} s" for name, seconds in results[version][-1].items())
            print(f"round {number} of {rounds}, {version}: {figures}", flush=True)
        order.reverse()  # a host that slows down must not always favour the same version
    return {version: _medians(runs) for version, runs in results.items()}


def _medians(runs: Sequence[Seconds]) -> Seconds:
    return {name: median(seconds.get(name, 0) for seconds in runs) for name in runs[0]}


def report(name: str, columns: Mapping[str, Seconds], note: str) -> None:
    """Print the goal and all figures, and write them to build/bench/NAME.md."""
    goal = Goal(name, columns[CURRENT][TOTAL], columns[PREVIOUS][TOTAL], LIMIT, PREVIOUS)
    lines = [*table.rows([goal]), "", f"| seconds | {' | '.join(columns)} |", "|---" * (len(columns) + 1) + "|"]
    for figure in dict.fromkeys(figure for seconds in columns.values() for figure in seconds):
        cells = [f"{seconds.get(figure, 0):.1f}" for seconds in columns.values()]
        lines.append(f"| {figure} | {' | '.join(cells)} |")
    text = "\n".join([*lines, "", note, ""])
    (RESULTS / f"{name}.md").write_text(text)
    print(text, flush=True)
