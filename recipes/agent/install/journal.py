"""Report the progress of first boot: on the console, and in the journal that `nodebake status` reads."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime

from ..host.system import System
from ..protocol.paths import FIRST_BOOT_JOURNAL
from ..status.first_boot import STEPS


class Journal:
    """Writes one line for each event: time, step, state, text. See firstboot.py for the states."""

    def __init__(self, system: System) -> None:
        self._path = system.path(FIRST_BOOT_JOURNAL)
        self._step = ""

    def say(self, text: str) -> None:
        print(f"first-boot: {text}", flush=True)

    def begin(self, step: str) -> None:
        """Begin one of STEPS, which ends the last one."""
        self.finish()
        self._step = step
        self.note("begun", STEPS[step])
        self.say(STEPS[step])

    def finish(self) -> None:
        self.note("done", "")

    def note(self, state: str, text: str) -> None:
        """Write a line about the current step, unless the disk is full. Before the first step, write nothing."""
        if not self._step:
            return
        line = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ} {self._step} {state} {text}".rstrip()
        with suppress(OSError), self._path.open("a") as file:
            file.write(f"{line}\n")
