"""A work queue of object names, with pauses after writes and failures."""

from __future__ import annotations

import heapq
import logging
import random
import threading
import time
from collections.abc import Callable, Iterable
from typing import NoReturn

from ..host.log import describe
from .backoff import KeyedBackoff, RetryLoop
from .client import ApiError, is_unavailable

log = logging.getLogger(__name__)

_NOW = float("-inf")


class WorkQueue:
    """A queue of names, in which each name is at most once.

    The order is partly random, so that control planes rarely work on the same object at the same time. A name can move
    back by at most the length of the queue, so that it never waits for ever.
    """

    def __init__(self, what: str) -> None:
        self._what = what
        self._when: dict[str, float] = {}
        self._later: list[tuple[float, str]] = []
        self._ready: list[tuple[float, str]] = []
        self._count = 0
        self._changed = threading.Condition()
        self._pauses = KeyedBackoff()
        self._failures: dict[str, str] = {}  # name -> what was logged last

    def add(self, name: str, delay: float = 0.0) -> None:
        """Queue a name, unless it is already queued for an earlier time.

        delay: seconds until the name is due
        """
        when = time.monotonic() + delay if delay > 0 else _NOW
        with self._changed:
            if name in self._when and self._when[name] <= when:
                return
            self._when[name] = when
            if when == _NOW:
                self._queue(name)
            else:
                heapq.heappush(self._later, (when, name))
            self._changed.notify()

    def add_all(self, names: Iterable[str]) -> None:
        ordered = list(names)
        random.shuffle(ordered)
        for name in ordered:
            self.add(name)

    def take(self) -> str:
        """Wait for a name that is due, and remove it from the queue."""
        with self._changed:
            while True:
                now = time.monotonic()
                while self._later and self._later[0][0] <= now:
                    when, name = heapq.heappop(self._later)
                    if self._when.get(name) == when:  # otherwise the name was queued again for an earlier time
                        self._when[name] = _NOW
                        self._queue(name)
                if self._ready:
                    _, name = heapq.heappop(self._ready)
                    del self._when[name]
                    return name
                self._changed.wait(self._later[0][0] - now if self._later else None)

    def _queue(self, name: str) -> None:
        self._count += 1
        place = self._count + random.uniform(0, len(self._ready))  # noqa: S311
        heapq.heappush(self._ready, (place, name))

    def pause(self, name: str) -> None:
        """Delay a name by a pause that grows each time. look() calls this whenever it writes an object."""
        self._pauses.extend(name)

    def run(self, look: Callable[[str], float | None]) -> NoReturn:
        """Call look() for each name that is due, for ever.

        look: processes one name. It returns the seconds until the name is due again, or None.

        A failure delays only its own name. All names are delayed only while the API server is overloaded or does not
        answer. That delay is short, because an attacker can create an object whose requests always fail in this way.
        """
        retry = RetryLoop(self._what, maximum=1.0)
        while True:
            name = self.take()
            if (left := self._pauses.remaining(name)) > 0:
                self.add(name, left)
                continue
            try:
                again = look(name)
            except Exception as error:
                self.add(name, self._pauses.extend(name))
                if is_unavailable(error):
                    time.sleep(retry.failed(error))
                else:
                    self._report(name, error)
            else:
                retry.succeeded()
                self._failures.pop(name, None)
                if again is not None:
                    self.add(name, again)

    def _report(self, name: str, error: Exception) -> None:
        """Log a failure, unless it was logged already or another control plane was faster."""
        text = describe(error)
        if self._failures.get(name) != text and not (isinstance(error, ApiError) and error.status in (404, 409)):
            self._failures[name] = text
            log.info(f"{self._what}: {name}: {text}; trying again")
