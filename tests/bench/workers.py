"""Compare the build of 5,000 workers with thin media with that of an earlier commit."""

from __future__ import annotations

from functools import partial

from tests.bench import commits, scale, table
from tests.bench.measure import Goal

REFERENCE = "fb590813"  # the last commit before the report and SHA256SUMS


def main(build_host: str, rounds: int) -> None:
    """Write build/bench/workers.md, and print it."""
    with commits.projects(REFERENCE) as compared:
        before, now = commits.medians(compared, partial(scale.whole, workers=scale.LARGEST), rounds)
    goal = Goal(f"full build, {scale.LARGEST} workers", now.seconds, before.seconds, 0.75, f"commit {REFERENCE}")
    lines = [
        *table.rows([goal]),
        "",
        f"Medians of {rounds} rounds; {build_host}.",
        "",
        *commits.resources(now, before),
    ]
    text = "\n".join(lines) + "\n"
    (commits.FOLDER / "workers.md").write_text(text)
    print(text, end="")
