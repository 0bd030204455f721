"""Exponential backoff with jitter, for every loop of the agent that retries."""

from __future__ import annotations

import logging
import random
import time

from ..host.log import describe

log = logging.getLogger(__name__)

_REPEAT_S = 300.0  # time after which a persistent failure is logged again
_JITTER = 0.2  # machines that fail together must not retry together


class Backoff:
    """Delays that grow exponentially. Each delay varies randomly by 20%.

    Args:
        initial: First delay in seconds.
        maximum: Seconds at which the delays stop growing.
        factor: Ratio of a delay to the one before.
    """

    def __init__(self, initial: float = 0.5, maximum: float = 15.0, factor: float = 2.0) -> None:
        self._initial = initial
        self._maximum = maximum
        self._factor = factor
        self._delay = initial

    def next_delay(self) -> float:
        """Return the seconds to wait before the next attempt."""
        delay = min(self._delay, self._maximum)
        self._delay = delay * self._factor
        return delay * random.uniform(1 - _JITTER, 1 + _JITTER)  # noqa: S311 - not a secret

    def reset(self) -> None:
        """Start again with the initial delay."""
        self._delay = self._initial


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
            log.info("recovered from the last error: can %s again", self._action)
        self._logged_reason = ""
        self._backoff.reset()
