"""A work queue of object names, with a backoff after writes and failures."""

from __future__ import annotations

import heapq
import logging
import random
import threading
import time
from collections.abc import Callable, Iterable
from http import HTTPStatus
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

    Args:
        action: What is done with each name, such as "label the Node". A failure is logged as "cannot ACTION NAME".
    """

    def __init__(self, action: str) -> None:
        self._action = action
        self._due_times: dict[str, float] = {}  # of all queued names
        self._delayed: list[tuple[float, str]] = []  # heap of (due time, name)
        self._ready: list[tuple[float, str]] = []  # heap of (position, name)
        self._count = 0  # of the names that have ever become ready
        self._changed = threading.Condition()
        self._pauses = KeyedBackoff()
        self._failures: dict[str, str] = {}  # name -> the reason that was logged last

    def add(self, name: str, delay: float = 0.0) -> None:
        """Queue a name to be due after `delay` seconds, unless the name is already queued for an earlier time."""
        due_time = time.monotonic() + delay if delay > 0 else _NOW
        with self._changed:
            if name in self._due_times and self._due_times[name] <= due_time:
                return
            if due_time == _NOW:
                self._make_ready(name)
            else:
                self._due_times[name] = due_time
                heapq.heappush(self._delayed, (due_time, name))
            self._changed.notify()

    def add_all(self, names: Iterable[str]) -> None:
        """Queue names in random order."""
        shuffled = list(names)
        random.shuffle(shuffled)
        for name in shuffled:
            self.add(name)

    def take(self) -> str:
        """Wait for a name that is due, and remove it from the queue."""
        with self._changed:
            while True:
                now = time.monotonic()
                while self._delayed and self._delayed[0][0] <= now:
                    due_time, name = heapq.heappop(self._delayed)
                    if self._due_times.get(name) == due_time:  # otherwise it was queued again for an earlier time
                        self._make_ready(name)
                if self._ready:
                    _, name = heapq.heappop(self._ready)
                    del self._due_times[name]
                    return name
                self._changed.wait(self._delayed[0][0] - now if self._delayed else None)

    def pause(self, name: str) -> None:
        """Delay a name by a pause that grows each time. A reconciler calls this whenever it writes an object."""
        self._pauses.extend(name)

    def run(self, reconcile: Callable[[str], float | None]) -> NoReturn:
        """Reconcile each name that is due, for ever.

        A failure delays only its own name. All names are delayed only while the API server is overloaded or does not
        answer. That delay is short, because an attacker can create an object whose requests always fail in this way.

        Args:
            reconcile: Processes one name, and returns the seconds until the name is due again, or None.
        """
        retry = RetryLoop(f"reach the API server to {self._action}", maximum=1.0)
        while True:
            name = self.take()
            remaining_pause = self._pauses.remaining(name)
            if remaining_pause > 0:
                self.add(name, remaining_pause)
                continue
            try:
                requeue_after = reconcile(name)
            except Exception as error:
                self.add(name, self._pauses.extend(name))
                if is_unavailable(error):
                    time.sleep(retry.failed(error))
                else:
                    self._log_failure(name, error)
            else:
                retry.succeeded()
                self._failures.pop(name, None)
                if requeue_after is not None:
                    self.add(name, requeue_after)

    def _make_ready(self, name: str) -> None:
        self._due_times[name] = _NOW
        self._count += 1
        position = self._count + random.uniform(0, len(self._ready))  # noqa: S311 - not a secret
        heapq.heappush(self._ready, (position, name))

    def _log_failure(self, name: str, error: Exception) -> None:
        """Log a failure. It is a warning unless it was logged already, or another control plane was faster."""
        reason = describe(error)
        is_race = isinstance(error, ApiError) and error.status in (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT)
        level = logging.DEBUG
        if not is_race and self._failures.get(name) != reason:
            self._failures[name] = reason
            level = logging.WARNING
        log.log(level, "cannot %s %s: %s; trying again", self._action, name, reason)
