"""Time shell commands as a user types them, at two sizes, each beside a reference from the same run."""

import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from tests.bench import measure
from tests.bench.comparison import RESULTS
from tests.bench.measure import Times
from tests.conftest import Project

USUAL = 1
LARGE = 10
SIZES = (USUAL, LARGE)


class ScriptError(Exception):
    """A script has failed. The message has the script, and the end of its output."""


class Reference(NamedTuple):
    """Other work to compare a command with: a short name for the table, and a shell line."""

    name: str
    line: str


PYTHON = Reference("Python", f"{sys.executable} -c pass")


@dataclass(frozen=True)
class Case:
    """One row of the table. Cases run in their order, and each finds the state that the earlier ones have left.

    Attributes:
        line: The shell line to time. It begins with the program, such as `doit`.
        reference: Runs after the line.
        note: Says what the command has to do, if the line does not.
        before: A shell script that prepares the case, and is not timed.
        is_required: Later cases need the result, so a run for some commands does not skip this case.
        sizes: The sizes at which the case runs.
    """

    line: str
    reference: Reference = PYTHON
    note: str = ""
    before: str = ""
    is_required: bool = False
    sizes: tuple[int, ...] = SIZES

    @property
    def title(self) -> str:
        return f"`{self.line}`, {self.note}" if self.note else f"`{self.line}`"

    def has(self, words: str) -> bool:
        """Return whether the line has these words in a row. "node" also matches `node:NAME`."""
        return bool(re.search(rf"(^| ){re.escape(words)}($|[ :])", self.line))


@dataclass(frozen=True)
class Shell:
    """The place where lines run.

    Attributes:
        folder: The working directory.
        setup: A script that runs before each line, and defines its variables and functions.
    """

    folder: Path
    setup: str

    @staticmethod
    def of(project: Project, cluster: str, variables: Mapping[str, object]) -> Shell:
        """Return a shell in a project, whose `doit` works on one cluster. Site keys stay in the project."""
        variables = {"XDG_DATA_HOME": project.root / "data", "CLUSTER": f"recipes/clusters/{cluster}.yaml", **variables}
        lines = [f"export {name}={shlex.quote(str(value))}" for name, value in variables.items()]
        doit = shlex.join(project.command())
        lines.append(f'doit() {{ if [ "${{1-}}" = new ]; then {doit} "$@"; else {doit} "$@" cluster=$CLUSTER; fi; }}')
        return Shell(project.root, "\n".join(lines))

    def run(self, script: str) -> measure.Run:
        """Run a script without input, or raise ScriptError."""
        try:
            return measure.run(["bash", "-ec", f"exec </dev/null\n{self.setup}\n{script}"], self.folder)
        except subprocess.CalledProcessError as error:
            raise ScriptError(f"{script}\n{error.output.decode()[-3000:]}") from None

    def time(self, line: str) -> Times:
        """Return the time of a line by the clock, and the processor time of its processes."""
        run = self.run(line)
        return Times(run.seconds, run.processor)


@dataclass
class Stopwatch:
    """Times cases, and reports them.

    Attributes:
        names: Only the cases with these words are timed. Empty for all cases.
    """

    cases: Sequence[Case]
    names: Sequence[str]
    _cells: dict[tuple[Case, int], str] = field(default_factory=dict)
    _loads: list[float] = field(default_factory=list)
    _failed: list[str] = field(default_factory=list)
    _started: float = field(default_factory=time.monotonic)

    def __post_init__(self) -> None:
        if unknown := [name for name in self.names if not any(case.has(name) for case in self.cases)]:
            sys.exit(f"cannot time {', '.join(unknown)}: this benchmark has no such command")

    def chosen(self, size: int) -> list[Case]:
        """Return the cases to run: those that are named, and the earlier ones that they require."""
        cases = [case for case in self.cases if size in case.sizes]
        named = [case for case in cases if not self.names or any(map(case.has, self.names))]
        earlier = cases[: cases.index(named[-1]) + 1] if named else []
        return [case for case in earlier if case in named or case.is_required]

    def run(self, shell: Shell, size: int) -> None:
        """Time the cases, and print each result. After a failure, the other cases are still worth their figures."""
        for case in self.chosen(size):
            try:
                shell.run(case.before)
                times = shell.time(case.line)
                reference = shell.time(case.reference.line)
            except ScriptError as error:
                print(f"{size}x {case.title} has failed: {error}", flush=True)
                self._failed.append(case.title)
                self._cells[case, size] = "**failed**"
                continue
            self._loads.append(os.getloadavg()[0])
            self._cells[case, size] = f"{times.elapsed:.1f} ({times.processor:.1f}); {reference.elapsed:.2f}"
            print(f"{size}x {case.title}: {self._cells[case, size]}", flush=True)

    def report(self, benchmark: str, build_host: str) -> None:
        """Print the table, and write it to build/bench. Exit with 1 if a case has failed."""
        lines = ["| command | usual | ten times | reference |", "|---|---|---|---|"]
        for case in self.cases:
            cells = [self._cells.get((case, size), "") for size in SIZES]
            if any(cells):
                lines.append(f"| {' | '.join([case.title, *cells, case.reference.name])} |")
        loads = f"{min(self._loads, default=0):.1f} to {max(self._loads, default=0):.1f}"
        lines += [
            "",
            "Seconds: the clock (processor time); the reference by the clock.",
            f"{build_host}; load average {loads}; {time.monotonic() - self._started:.0f} s in all.",
        ]
        text = "\n".join([*lines, ""])
        (RESULTS / f"{benchmark}.md").write_text(text)
        print(text, end="")
        if self._failed:
            sys.exit(f"cannot time {'; '.join(self._failed)}: see the output above")
