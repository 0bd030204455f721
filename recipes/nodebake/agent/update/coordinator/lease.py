"""Keep the lead during a step of any length, and stop the step if the lead is lost.

Each write of the rollout renews the lease, and fails if anybody else has written since. No clocks are compared.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context

from ...kube.client import ApiError, before_request

log = logging.getLogger(__name__)

TAKEOVER_S = 30  # without a write, until another control plane takes over
_VALID_S = 10  # after a write, the leader may begin requests. With their timeout, they end before a takeover
_CHECK_S = 5.0


class LeaseLost(Exception):
    """The rollout has changed during a step. This is not an AgentError, so that no part of the step tolerates it."""


class Lease:
    """The leader's permission to act.

    Args:
        renew: Writes the rollout and calls extend(), or returns False if the step has to end. Raises ApiError or
            OSError. It runs only within held(), and in one thread at a time.
    """

    def __init__(self, renew: Callable[[], bool]) -> None:
        self._renew = renew
        self._lock = threading.Lock()
        self._valid_until = -math.inf
        self._is_lost = False

    def extend(self, sent_at: float) -> None:
        """Record a successful write of the rollout, which began at this monotonic time."""
        self._valid_until = sent_at + _VALID_S

    @contextmanager
    def held(self) -> Iterator[None]:
        """Renew the lease in the background, and check() it before each request of this thread to the API server.

        Raises:
            LeaseLost: The block's results are outdated.
        """
        self._is_lost = False
        has_ended = threading.Event()
        renewer = threading.Thread(target=self._keep, args=(has_ended,), daemon=True)
        renewer.start()
        token = before_request.set(self.check)
        try:
            yield
        finally:
            before_request.reset(token)
            has_ended.set()
            renewer.join()
        if self._is_lost:
            raise LeaseLost

    def check(self) -> None:
        """Renew the lease if it has expired. Return only if the leader may act now.

        Raises:
            LeaseLost: An administrator has changed the rollout, another control plane leads, or the step hangs.
            OSError: The API server has not confirmed the lease. A later call tries again.
        """
        with self._lock:
            if not self._is_lost and time.monotonic() > self._valid_until:
                try:
                    self._is_lost = not Context().run(self._renew)  # the renewal's own request needs no lease
                except ApiError as error:  # the caller would take the status for the answer to its own request
                    raise ConnectionError(f"cannot renew the leader's lease: {error}") from error
            if self._is_lost:
                raise LeaseLost
            if time.monotonic() > self._valid_until:
                raise ConnectionError(f"cannot renew the leader's lease within {_VALID_S} s")

    def _keep(self, has_ended: threading.Event) -> None:
        while not has_ended.wait(_CHECK_S):
            try:
                self.check()
            except LeaseLost:
                return
            except OSError as error:
                log.debug("the leader's lease has expired: %s", error)
