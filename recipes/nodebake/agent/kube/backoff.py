"""Exponential backoff with jitter, for every loop of the agent that retries."""

from __future__ import annotations

import logging
import math
import random
import time
from collections import OrderedDict
from typing import NamedTuple

from ..host.log import describe

log = logging.getLogger(__name__)

_REPEAT_S = 300.0  # time after which a persistent failure is logged again


class Backoff:
    """Delays that grow exponentially.

    Args:
        initial: First delay in seconds.
        maximum: Seconds at which the delays stop growing.
        factor: Ratio of a delay to the one before.
        jitter: Fraction by which each delay varies randomly. Machines that fail together must not retry together.
    """

    def __init__(self, initial: float = 0.5, maximum: float = 15.0, factor: float = 2.0, jitter: float = 0.2) -> None:
        self._initial = initial
        self._maximum = maximum
        self._factor = factor
        self._jitter = jitter
        self._delay = min(initial, maximum)

    def next_delay(self, limit: float = math.inf) -> float:
        """Return the seconds to wait before the next attempt. `limit` is a lower maximum for this delay only."""
        delay = min(self._delay, limit)
        self._delay = min(self._delay * self._factor, self._maximum)
        return delay * random.uniform(1 - self._jitter, 1 + self._jitter)  # noqa: S311 - not a secret

    def reset(self) -> None:
        """Start again with the initial delay."""
        self._delay = min(self._initial, self._maximum)


class _Pause(NamedTuple):
    backoff: Backoff
    end: float  # of time.monotonic()


class KeyedBackoff:
    """A separate backoff for each key: each pause is twice as long as the one before.

    The pauses limit the number of writes if somebody keeps reverting an object, or if every write of an object fails.

    Args:
        maximum: Seconds at which the pauses stop growing.
        reset_after: Seconds after the end of a pause until the key's next pause is short again.
        initial: First pause in seconds.
    """

    def __init__(self, maximum: float = 60.0, reset_after: float = 600.0, initial: float = 0.25) -> None:
        self._initial = initial
        self._maximum = maximum
        self._reset_after = reset_after
        self._pauses: OrderedDict[str, _Pause] = OrderedDict()  # the pause that was extended last comes last

    def extend(self, key: str) -> float:
        """Start the key's next pause, and return its length in seconds."""
        now = time.monotonic()
        while self._pauses and self._is_expired(next(iter(self._pauses.values())), now):
            self._pauses.popitem(last=False)
        previous = self._pauses.pop(key, None)
        if previous is None or self._is_expired(previous, now):
            backoff = Backoff(self._initial, self._maximum, jitter=0)
        else:
            backoff = previous.backoff
        length = backoff.next_delay()
        self._pauses[key] = _Pause(backoff, now + length)
        return length

    def remaining(self, key: str) -> float:
        """Return the seconds until the key's pause ends, or 0 if there is none."""
        pause = self._pauses.get(key)
        return 0.0 if pause is None else max(0.0, pause.end - time.monotonic())

    def _is_expired(self, pause: _Pause, now: float) -> bool:
        return pause.end + self._reset_after < now


class RetryLoop:
    """The backoff and the log lines of one loop that retries for ever.

    A failure is logged when it is new, and every five minutes while it persists.

    Args:
        action: What the loop does. The text follows "cannot" in the log, for example "watch Nodes".
        maximum: Seconds at which the delays stop growing.
    """

    def __init__(self, action: str, maximum: float = 15.0) -> None:
        self._action = action
        self._backoff = Backoff(maximum=maximum)
        self._logged_reason = ""
        self._logged_at = 0.0

    def failed(self, error: Exception) -> float:
        """Record a failure, and return the seconds to wait before the next attempt."""
        reason = describe(error)
        now = time.monotonic()
        if reason != self._logged_reason or now - self._logged_at > _REPEAT_S:
            log.warning("cannot %s: %s; trying again", self._action, reason)
            log.debug("traceback of the failure", exc_info=error)
            self._logged_reason = reason
            self._logged_at = now
        return self._backoff.next_delay()

    def succeeded(self) -> None:
        """Record a success, which resets the delay."""
        if self._logged_reason:
            log.info("recovered from the last error, and can now %s", self._action)
        self._logged_reason = ""
        self._backoff.reset()
