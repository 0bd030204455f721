"""Take turns at the backup target, so that only one process of all control planes changes its index.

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
from .survey import RECORD, RECORD_NAME, Record, encoded, note

log = logging.getLogger(__name__)

USER = "nodebake:backup"  # the admission policy own-objects.yaml names it
_RENEWAL_S = 5
_TAKEOVER_S = 45
_POLL_S = 1
_PATIENCE_S = 1800  # an update must be able to continue without its copies


class TakenError(AgentError):
    """Another process works at the target."""


class Turn:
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
        """Prolong the turn, or raise AgentError or OSError."""
        began = time.monotonic()
        with masters.connect(self._system, USER) as api:
            record = Record.read(api)
            if self.is_in(record):
                renewal = {"data": encoded({"renewed": time.time()})}
                record = Record.parse(api.call("PATCH", RECORD, renewal, kind=MERGE))
        if not self.is_in(record):
            self._renewed_at = 0
            self.should_end.set()
            raise TakenError("another process has taken over the backup target")
        self._renewed_at = began
        if self._is_scheduled and record.wanted:
            self.should_end.set()

    def is_in(self, record: Record) -> bool:
        """Return whether the record names this process."""
        return record.token == self._token

    def wait_for(self, api: Api) -> None:
        """Take the turn when it is free, or when its holder is silent. That is timed here, because clocks differ."""
        began = time.monotonic()
        silent_since = began
        earlier = None
        while True:
            stored = get_object(api, RECORD)
            record = Record.parse(stored)
            has_renewed = earlier is not None and earlier.renewed != record.renewed
            if has_renewed:
                silent_since = time.monotonic()
            if not record.renewed or time.monotonic() - silent_since > _TAKEOVER_S:
                if self._try_to_take(api, stored):
                    return
            elif (self._is_scheduled and has_renewed) or time.monotonic() - began > _PATIENCE_S:
                remedy = "Try again later. To see the progress, run there: journalctl -u nodebake-copies"
                raise TakenError(f"cannot write to the backup target: {record.holder} is still working there", remedy)
            elif not self._is_scheduled:
                if earlier is None or earlier.holder != record.holder:
                    log.info("waiting until %s has finished its work at the backup target", record.holder)
                note(api, wanted=time.time())
            earlier = record
            time.sleep(_POLL_S)

    def _try_to_take(self, api: Api, stored: Json) -> bool:
        self._renewed_at = time.monotonic()
        fields = {"holder": identity(self._system).node, "token": self._token, "renewed": time.time(), "wanted": 0}
        data = {**stored.get("data", {}), **encoded(fields)}
        changed = {"metadata": stored.get("metadata", {"name": RECORD_NAME}), "data": data}
        method, path = ("PUT", RECORD) if stored else ("POST", CONFIG_MAPS)
        return bool(try_call(api, method, path, changed))


@contextmanager
def taken(system: System, api: Api, *, is_scheduled: bool) -> Iterator[Turn]:
    """Take the turn, and keep it until the block ends.

    Raises:
        TakenError: A scheduled run does not wait for a working holder, and a command waits for half an hour.
    """
    if is_scheduled and abs(time.time() - Record.read(api).wanted) < _TAKEOVER_S:
        raise TakenError("a command is waiting for the backup target")
    turn = Turn(system, is_scheduled=is_scheduled)
    turn.wait_for(api)
    has_ended = threading.Event()

    def keep() -> None:
        while not has_ended.wait(_RENEWAL_S):
            with suppress(AgentError, OSError):  # require() tries again
                turn.renew()

    keeper = threading.Thread(target=keep, daemon=True)
    keeper.start()
    try:
        yield turn
    finally:
        has_ended.set()
        keeper.join()
        with suppress(AgentError, OSError):  # the turn also ends without renewals
            if turn.is_in(Record.read(api)):
                note(api, renewed=0)
