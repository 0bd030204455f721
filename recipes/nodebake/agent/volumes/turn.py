"""Take turns at the backup target, so that only one process of all control planes changes its index.

The ConfigMap nodebake-backup names the machine that writes. A command makes a scheduled run give way, because that run
may take hours, and continues later where it has stopped.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from nodebake.protocol.errors import AgentError

from ..host.identity import identity
from ..host.system import System
from ..kube import masters
from ..kube.client import Api, ApiError, get_object, try_call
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


@contextmanager
def taken(system: System, api: Api, *, is_scheduled: bool) -> Iterator[threading.Event]:
    """Take the turn, and yield an event that is set when the caller should end its work.

    Raises:
        TakenError: A scheduled run does not wait for its turn, and a command waits for half an hour.
    """
    node = identity(system).node
    if is_scheduled and abs(time.time() - Record.read(api).wanted) < _TAKEOVER_S:
        raise TakenError("a command is waiting for the backup target")
    awaited = ""
    deadline = time.monotonic() + _PATIENCE_S
    while holder := _try_to_take_turn(api, node):
        if is_scheduled or time.monotonic() > deadline:
            remedy = "Try again later. To see the progress, run there: journalctl -u nodebake-copies"
            raise TakenError(f"cannot write to the backup target: {holder} is still working there", remedy)
        if holder != awaited:
            log.info("waiting until %s has finished its work at the backup target", holder)
        awaited = holder
        note(api, wanted=time.time())
        time.sleep(_POLL_S)
    should_end = threading.Event()
    has_ended = threading.Event()
    renewer = threading.Thread(target=_renew, args=(system, is_scheduled, should_end, has_ended), daemon=True)
    renewer.start()
    try:
        yield should_end
    finally:
        has_ended.set()
        renewer.join()
        with suppress(ApiError, OSError):  # the turn also ends without renewals
            if Record.read(api).holder == node:
                note(api, renewed=0)


def _try_to_take_turn(api: Api, node: str) -> str:
    """Return "" if this process may write now, or else the name of the machine that writes."""
    stored = get_object(api, RECORD)
    record = Record.parse(stored)
    if abs(time.time() - record.renewed) < _TAKEOVER_S:
        return record.holder
    data = {**stored.get("data", {}), **encoded({"holder": node, "renewed": time.time(), "wanted": 0})}
    changed = {"metadata": stored.get("metadata", {"name": RECORD_NAME}), "data": data}
    method, path = ("PUT", RECORD) if stored else ("POST", CONFIG_MAPS)
    return "" if try_call(api, method, path, changed) else "another control plane"


def _renew(system: System, is_scheduled: bool, should_end: threading.Event, has_ended: threading.Event) -> None:
    while not has_ended.wait(_RENEWAL_S):
        with suppress(AgentError, OSError), masters.connect(system, USER) as api:
            record = Record.read(api)
            if record.holder != identity(system).node:  # the API server was out of reach for too long
                should_end.set()
                return
            if is_scheduled and record.wanted:
                should_end.set()
            note(api, renewed=time.time())
