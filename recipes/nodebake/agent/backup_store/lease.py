"""Lease the backup target, so that only one process of all control planes changes its index.

The ConfigMap nodebake-backup names the machine that writes. A command makes a scheduled run give way, because that run
may take hours, and continues later where it has stopped.
"""

from __future__ import annotations

import logging
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ..host.identity import identity
from ..host.system import System
from ..kube import masters
from ..kube.client import MERGE, Api, get_object, try_call
from ..kube.resources import CONFIG_MAPS
from . import target_status
from .target_status import TargetStatus

log = logging.getLogger(__name__)

USER = "nodebake:backup"  # the admission policy own-objects.yaml names it
_RENEWAL_S = 5
_TAKEOVER_S = 45
_POLL_S = 1
_PATIENCE_S = 1800  # an update must be able to continue without its copies


class TakenError(AgentError):
    """Another process works at the target."""


class Lease:
    """The permission of this process to change the target.

    Attributes:
        should_end: Set when the work should end soon.
    """

    def __init__(self, system: System, *, is_scheduled: bool) -> None:
        self._system = system
        self._is_scheduled = is_scheduled
        self._token = str(uuid.uuid4())
        self._renewed_at = 0.0
        self.should_end = threading.Event()

    def require(self) -> None:
        """Raise AgentError or OSError unless no other process can have taken over. Call this before each change."""
        if time.monotonic() - self._renewed_at > _TAKEOVER_S / 2:
            self.renew()

    def renew(self) -> None:
        """Renew the lease, or raise AgentError or OSError."""
        began = time.monotonic()
        with masters.connect(self._system, USER) as api:
            status = TargetStatus.read(api)
            if self.is_in(status):
                renewal = {"data": target_status.encoded({"renewed": time.time()})}
                status = TargetStatus.parse(api.call("PATCH", target_status.PATH, renewal, kind=MERGE))
        if not self.is_in(status):
            self._renewed_at = 0
            self.should_end.set()
            raise TakenError("another process has taken over the backup target")
        self._renewed_at = began
        if self._is_scheduled and status.wanted:
            self.should_end.set()

    def is_in(self, status: TargetStatus) -> bool:
        """Return whether the status names this process."""
        return status.token == self._token

    def wait_for(self, api: Api) -> None:
        """Acquire the lease when it is free, or its holder is silent. That is timed here, because clocks differ."""
        began = time.monotonic()
        silent_since = began
        earlier = None
        while True:
            stored = get_object(api, target_status.PATH)
            status = TargetStatus.parse(stored)
            has_renewed = earlier is not None and earlier.renewed != status.renewed
            if has_renewed:
                silent_since = time.monotonic()
            if not status.renewed or time.monotonic() - silent_since > _TAKEOVER_S:
                if self._try_to_acquire(api, stored):
                    return
            elif (self._is_scheduled and has_renewed) or time.monotonic() - began > _PATIENCE_S:
                remedy = "Try again later. To see the progress, run there: journalctl -u nodebake-copies"
                raise TakenError(f"cannot write to the backup target: {status.holder} is still working there", remedy)
            elif not self._is_scheduled:
                if earlier is None or earlier.holder != status.holder:
                    log.info("waiting until %s has finished its work at the backup target", status.holder)
                target_status.update(api, wanted=time.time())
            earlier = status
            time.sleep(_POLL_S)

    def _try_to_acquire(self, api: Api, stored: Json) -> bool:
        self._renewed_at = time.monotonic()
        fields = {"holder": identity(self._system).node, "token": self._token, "renewed": time.time(), "wanted": 0}
        data = {**stored.get("data", {}), **target_status.encoded(fields)}
        changed = {"metadata": stored.get("metadata", {"name": target_status.NAME}), "data": data}
        method, path = ("PUT", target_status.PATH) if stored else ("POST", CONFIG_MAPS)
        return bool(try_call(api, method, path, changed))


@contextmanager
def acquired(system: System, api: Api, *, is_scheduled: bool) -> Iterator[Lease]:
    """Acquire the lease, and keep it until the block ends.

    Raises:
        TakenError: A scheduled run does not wait for a working holder, and a command waits for half an hour.
    """
    if is_scheduled and abs(time.time() - TargetStatus.read(api).wanted) < _TAKEOVER_S:
        raise TakenError("a command is waiting for the backup target")
    lease = Lease(system, is_scheduled=is_scheduled)
    lease.wait_for(api)
    has_ended = threading.Event()

    def renew_regularly() -> None:
        while not has_ended.wait(_RENEWAL_S):
            with suppress(AgentError, OSError):  # require() tries again
                lease.renew()

    renewer = threading.Thread(target=renew_regularly, daemon=True)
    renewer.start()
    try:
        yield lease
    finally:
        has_ended.set()
        renewer.join()
        with suppress(AgentError, OSError):  # the lease also ends without renewals
            if lease.is_in(TargetStatus.read(api)):
                target_status.update(api, renewed=0)
