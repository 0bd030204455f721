"""Show the progress of long steps: a live bar on a terminal, plain lines elsewhere.

The library rich draws the bars. It respects NO_COLOR.
"""

import itertools
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Literal, Protocol

from rich.console import Console
from rich.progress import BarColumn, TextColumn, TimeElapsedColumn
from rich.progress import Progress as Live

from nodebake.builder.util.errors import printable
from nodebake.builder.util.installation import with_installed_paths
from nodebake.builder.util.warnings import BakeWarning, WarningLog

Unit = Literal["steps", "bytes", "packages", "files", "machines", "objects"]
Advance = Callable[[int], None]


class Progress(Protocol):
    """The interface through which a build reports its progress.

    step() yields a function that takes the total amount done so far, not the increase.
    warn() records each warning in warning_log, and prints it unless it is deferred, repeated or acknowledged.
    """

    warning_log: WarningLog

    def note(self, text: str) -> None: ...

    def warn(self, warning: BakeWarning) -> None: ...

    @contextmanager
    def step(self, title: str, total: int | None, unit: Unit) -> Iterator[Advance]: ...


def warning_line(warning: BakeWarning) -> str:
    return printable(f"warning: {with_installed_paths(str(warning))}")


def counter(advance: Advance, first: int = 0, last: int | None = None) -> Callable[[], None]:
    """Return a function that adds one each time it is called, beginning after first and up to last."""
    numbers = itertools.count(first + 1)
    return lambda: advance(next(numbers) if last is None else min(next(numbers), last))


def abbreviate(names: Sequence[str]) -> str:
    """Return up to five names, or the first three and how many more there are."""
    return ", ".join(names) if len(names) <= 5 else f"{', '.join(names[:3])} and {len(names) - 3} more"


def amount(count: int, unit: Unit) -> str:
    """Return an amount with its unit, rounded: "96 MB", "812 packages"."""
    if unit != "bytes":
        return f"{count} {unit}"
    for size, name in ((10**9, "GB"), (10**6, "MB"), (10**3, "kB")):
        if count >= size:
            return f"{count / size:.1f} {name}" if count < 10 * size else f"{count // size} {name}"
    return f"{count} bytes"


def portion(done: int, total: int | None, unit: Unit) -> str:
    """Return "1.0 MB of 2.0 MB", or "812 of 5543 packages"; without a total the amount alone."""
    if not total:
        return amount(done, unit)
    return f"{amount(done, unit) if unit == 'bytes' else done} of {amount(total, unit)}"


def time_left(done: int, total: int | None, elapsed: float) -> str:
    """Estimate the remaining time of a step from its speed so far.

    Args:
        done: The amount that is complete.
        total: The whole amount in the same unit, or None if it is unknown.
        elapsed: Seconds since the step began.

    Returns:
        Text such as ", about 3 min left". Empty if less than a minute is left, and during the first 10 s or 1%.
    """
    if not total or done < total / 100 or elapsed < 10:
        return ""
    minutes = elapsed * (total - done) / done / 60
    return f", about {minutes:.0f} min left" if minutes >= 1 else ""


class Lines:
    """Prints plain lines, for logs.

    A step prints its progress every 15 seconds, and a line at its end if it took at least a second.
    """

    EVERY = 15.0
    MIN_REPORTED = 1.0

    def __init__(self, acknowledged: Sequence[str] = ()) -> None:
        self.warning_log = WarningLog(acknowledged)

    def note(self, text: str) -> None:
        print(printable(text), file=sys.stderr, flush=True)

    def warn(self, warning: BakeWarning) -> None:
        if self.warning_log.add(warning):
            self.note(warning_line(warning))

    @contextmanager
    def step(self, title: str, total: int | None, unit: Unit) -> Iterator[Advance]:
        started = last_report = time.monotonic()
        last = 0

        def advance(done: int) -> None:
            nonlocal last_report, last
            last = done
            if time.monotonic() - last_report >= self.EVERY:
                last_report = time.monotonic()
                elapsed = last_report - started
                self.note(f"{title}: {portion(done, total, unit)}, {elapsed:.0f} s{time_left(done, total, elapsed)}")

        yield advance
        if time.monotonic() - started >= self.MIN_REPORTED:
            summary = f"{amount(last, unit)}, " if last else ""
            self.note(f"{title}: {summary}{time.monotonic() - started:.0f} s")


class Bars:
    """Shows a live bar for each step on a terminal."""

    def __init__(self, acknowledged: Sequence[str] = ()) -> None:
        self.warning_log = WarningLog(acknowledged)
        self._console = Console(stderr=True)

    def note(self, text: str) -> None:
        self._console.print(printable(text), markup=False, highlight=False)

    def warn(self, warning: BakeWarning) -> None:
        if self.warning_log.add(warning):
            self._console.print(warning_line(warning), style="yellow", markup=False, highlight=False)

    @contextmanager
    def step(self, title: str, total: int | None, unit: Unit) -> Iterator[Advance]:
        columns = (
            TextColumn("{task.description}", markup=False),
            BarColumn(),
            TextColumn("{task.fields[status]}", markup=False),
            TimeElapsedColumn(),
        )
        with Live(*columns, console=self._console, transient=True) as live:
            task = live.add_task(title, total=total, status="")
            started = time.monotonic()

            def advance(done: int) -> None:
                left = time_left(done, total, time.monotonic() - started)
                live.update(task, completed=done, status=portion(done, total, unit) + left)

            yield advance


def for_this_terminal(acknowledged: Sequence[str] = ()) -> Progress:
    return Bars(acknowledged) if sys.stderr.isatty() else Lines(acknowledged)
