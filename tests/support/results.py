"""Keep the table tests/lab/results.md, which says when each long test has last passed."""

from __future__ import annotations

import subprocess
from collections import defaultdict
from collections.abc import Generator
from dataclasses import astuple, dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
TABLE = ROOT / "tests" / "lab" / "results.md"
NEVER = "never"
_HEAD = """\
# The last pass of each long test

`sudo .ci/run gate`, `long`, `vm` and `simulation` write this table. Commit it after a run. Times include the setup.

"never" means that the test has not passed since this table exists.
No document may cite a test as proof if the test has never passed.

| test | machines | commit | date | seconds |
|---|---|---|---|---|
"""


@dataclass(frozen=True)
class Row:
    """The last pass of one test. Each field is the text of a cell.

    Attributes:
        machines: "containers", "virtual" or "none".
    """

    machines: str
    commit: str = NEVER
    date: str = ""
    seconds: str = ""


def read(table: Path = TABLE) -> dict[str, Row]:
    """Return the rows by pytest's node ID."""
    lines = table.read_text().splitlines() if table.exists() else []
    rows = [[cell.strip(" `") for cell in line.split("|")[1:-1]] for line in lines if line.startswith("| `")]
    return {test: Row(*cells) for test, *cells in rows}


class Recorder:
    """A plug-in for pytest that updates the table after each test, so that an interrupted run loses nothing.

    Raises:
        pytest.UsageError: The work tree has uncommitted changes, so no commit describes what is tested.
    """

    def __init__(self, table: Path = TABLE) -> None:
        self._table = table
        self._rows = read(table)
        self._seconds: defaultdict[str, float] = defaultdict(float)
        self._outcomes: defaultdict[str, set[str]] = defaultdict(set)
        tested = ("--", ":/", f":(exclude){table.name}")
        if changes := self._git("status", "--short", *tested):
            raise pytest.UsageError(f"cannot record results: commit these changes first:\n{changes}")
        self._commit = self._git("log", "--max-count=1", "--format=%H", *tested)[:7]

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
        """Add a row for each new test, also if -k or -m deselects it. Remove the rows of tests that are gone."""
        collected = list(items)
        yield
        recorded = {item.nodeid: item for item in collected if item.get_closest_marker("long")}
        if config.args_source is pytest.Config.ArgsSource.TESTPATHS:
            self._rows = {test: row for test, row in self._rows.items() if test in recorded}
        for test, item in recorded.items():
            row = self._rows.get(test, Row(""))
            self._rows[test] = replace(row, machines=_machines(item))
        self._write()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        test = report.nodeid
        self._seconds[test] += report.duration
        self._outcomes[test].add(report.outcome)
        if report.when == "teardown" and self._outcomes[test] == {"passed"} and test in self._rows:
            today = datetime.now(UTC).date().isoformat()
            seconds = f"{self._seconds[test]:.0f}"
            self._rows[test] = replace(self._rows[test], commit=self._commit, date=today, seconds=seconds)
            self._write()

    def _write(self) -> None:
        lines = [f"| `{test}` | {' | '.join(astuple(row))} |\n" for test, row in sorted(self._rows.items())]
        self._table.write_text(_HEAD + "".join(lines))

    def _git(self, *arguments: str) -> str:
        command = ["git", "-c", "safe.directory=*", *arguments]  # under sudo, the repository belongs to another user
        return subprocess.check_output(command, cwd=self._table.parent, text=True).strip()


def _machines(item: pytest.Item) -> str:
    if item.get_closest_marker("vm"):
        return "virtual"
    return "containers" if item.get_closest_marker("lab") else "none"
