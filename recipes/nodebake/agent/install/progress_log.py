"""Report the progress of first boot: in the log, and in the journal file that `nodebake status` reads."""

from __future__ import annotations

import logging
from contextlib import suppress
from datetime import UTC, datetime

from nodebake.protocol import paths

from ..host.system import System
from ..status.first_boot import STEPS, StepEvent

log = logging.getLogger(__name__)


class ProgressLog:
    """The journal file of first boot. Each line has: time, step, event, text."""

    def __init__(self, system: System) -> None:
        self._path = system.path(paths.FIRST_BOOT_JOURNAL)
        self._step = ""

    def begin(self, step: str) -> None:
        """Finish the current step, and begin the step with this key of STEPS."""
        self.finish()
        self._step = step
        self.record(StepEvent.BEGUN, STEPS[step])
        log.info("%s", STEPS[step])

    def finish(self) -> None:
        """Finish the current step."""
        self.record(StepEvent.DONE, "")

    def record(self, event: StepEvent, text: str) -> None:
        """Write a line about the current step, unless the disk is full. Before the first step, write nothing."""
        if not self._step:
            return
        line = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ} {self._step} {event} {text}".rstrip()
        with suppress(OSError), self._path.open("a") as file:
            file.write(f"{line}\n")
