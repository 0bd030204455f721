"""The progress display of `doit lab`: one line for each machine, updated in place on a terminal."""

import re
import time
from collections.abc import Iterable

from rich.console import Console
from rich.live import Live
from rich.table import Table
from rich.text import Text

from nodebake.builder.util.errors import printable

BOOTING = "booting"
READY = "Ready"
_STEP = re.compile(r"first-boot: (?!WARNING)([^\r\n]+)(?:\r*\n[^\r\n]*?  (-> [^\r\n]+))?")


def step(console: str, is_ready: bool | None) -> str:
    """Return what a machine is doing.

    Args:
        console: All text that the machine has printed.
        is_ready: Whether its Node is Ready, or None if the cluster has no such Node yet.
    """
    if is_ready:
        return READY
    if is_ready is not None:
        return "joined the cluster, not Ready yet"
    if steps := _STEP.findall(console):
        text = " ".join(steps[-1]).strip()
        return printable(re.sub(r"^waiting since .*? UTC: ", "waiting: ", text))  # the display has its own times
    return BOOTING


class Display:
    """Print the lab's log. Lines about machines ("MACHINE: STEP") replace each other on a terminal."""

    def __init__(self, machines: Iterable[str]) -> None:
        self._started = time.monotonic()
        self._steps = dict.fromkeys(machines, ("off", self._started))  # each machine's step, and when that step began
        self._shown: set[str] = set()
        self._console = Console(highlight=False, markup=False, soft_wrap=True)
        self._is_live = self._console.is_terminal and not self._console.is_dumb_terminal
        self._live = Live(get_renderable=self._table, console=self._console)

    def __enter__(self) -> Display:
        if self._is_live:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._is_live:
            self._live.stop()

    def show(self, line: str) -> None:
        machine, _, step = line.partition(": ")
        if machine not in self._steps:
            self._console.print(line)
        elif self._is_live:
            self._steps[machine] = (step, time.monotonic())
        elif line not in self._shown:  # a machine may alternate between two steps for a long time
            self._shown.add(line)
            self._console.print(f"{line} ({time.monotonic() - self._started:.0f} s)")

    def _table(self) -> Table:
        table = Table.grid(padding=(0, 2))
        for machine, (step, since) in self._steps.items():
            if step == READY:
                table.add_row(machine, Text(f"{READY} after {since - self._started:.0f} s", style="green"))
            else:
                table.add_row(machine, f"{step}, {time.monotonic() - since:.0f} s")
        return table
