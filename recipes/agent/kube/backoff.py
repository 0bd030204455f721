"""Log lines for the journal, and the delays of loops after failures."""

from __future__ import annotations

import random
import time

from ..host.log import say
from .client import Refused

REPEATED = 300.0  # seconds after which a persistent failure is logged again


def described(error: Exception) -> str:
    """Return the message of an exception. If the exception is unexpected, add its type and the line that raised it."""
    text = str(error) or type(error).__name__
    if isinstance(error, OSError | Refused | Expected):
        return text
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    place = f" ({trace.tb_frame.f_code.co_filename}:{trace.tb_lineno})" if trace is not None else ""
    return f"{type(error).__name__}: {text}{place}"


class Expected(Exception):
    """A failure that can happen in normal operation. Its message needs no traceback."""


class Trouble:
    """Log the failures of one loop, and compute the delays before it tries again.

    A failure is logged when it is new, and every REPEATED seconds while it persists.
    """

    def __init__(self, what: str, longest: float = 15.0) -> None:
        """Start without failures.

        what: name of the loop in the log
        longest: maximum delay in seconds; delays double until they reach it
        """
        self._what = what
        self._longest = longest
        self._count = 0
        self._text = ""
        self._told = 0.0

    def wait(self, error: Exception) -> float:
        """Log the failure if it is due. Returns the seconds to wait before the next try."""
        text = described(error)
        now = time.monotonic()
        if text != self._text or now - self._told > REPEATED:
            say(f"{self._what}: {text}; trying again")
            self._text = text
            self._told = now
        delay = min(0.5 * 2.0 ** min(self._count, 10), self._longest)
        self._count += 1
        return delay * random.uniform(0.8, 1.2)  # noqa: S311 - control planes must not retry at the same moment

    def over(self) -> None:
        """Report a success. Resets the delay."""
        if self._text:
            say(f"{self._what}: works again")
        self._count = 0
        self._text = ""
