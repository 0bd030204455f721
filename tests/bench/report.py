"""Measure how long the report of 5,000 workers takes to write and to open."""

from __future__ import annotations

import tempfile
import time
from contextlib import chdir
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from statistics import median

from nodebake.builder.site import history
from nodebake.builder.site.context import Build
from nodebake.builder.tasks.steps.report import Report
from tests.bench import scale, table
from tests.bench.measure import Goal, Run
from tests.conftest import ROOT, copy_project
from tests.support import browser
from tests.support.build_host import Host

ROUNDS = 3
FOLDER = ROOT / "build" / "bench"


def main(build_host: str) -> None:
    """Write build/bench/report.md, and print it. Keep the measured page as report.html beside it."""
    FOLDER.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="project-", dir=FOLDER) as folder, chdir(folder):
        project = copy_project(Path(folder))
        whole = scale.whole(project, scale.LARGEST)
        build = Host(project.root).create_build(scale.cluster_file(project, scale.LARGEST))
        steps = [_write(replace(build, now=datetime.now(UTC))) for _ in range(ROUNDS)]
        page = build.paths.report.replace(FOLDER / "report.html")
    writing = median(step.seconds for step in steps)
    opening = median(browser.views([(page, 1600, "light")])[0].seconds for _ in range(ROUNDS))
    goals = [
        Goal("writing the report", writing, whole.seconds - writing, 0.05, "the rest of the build"),
        Goal("opening the report", opening, 2, 1, "the goal"),
    ]
    lines = [
        *table.rows(goals),
        "",
        f"One build, and medians of {ROUNDS} rounds; {build_host}.",
        "",
        f"- processor time: {median(step.processor for step in steps):.2f} s of the build's {whole.processor:.1f} s",
        f"- size: {page.stat().st_size / 1e3:.0f} kB",
    ]
    text = "\n".join(lines) + "\n"
    (FOLDER / "report.md").write_text(text)
    print(text, end="")


def _write(build: Build) -> Run:
    """Time the step as in a new cluster. Its memory is not measured."""
    history.generation(build)  # a build needs the generation without the report too
    started = time.perf_counter()
    processor = time.process_time()
    Report(build).run(None)
    return Run(time.perf_counter() - started, time.process_time() - processor, 0)
