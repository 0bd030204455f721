"""Get the permission to write to the repository: check the guards, and wait for the other control planes.

The ConfigMap nodebake-backup has the IDs of the repositories, the machine that writes, and the facts for status. It is
in etcd, so it returns with a restore. Taking turns only avoids double work: restic's own locks protect the data.
"""

from __future__ import annotations

import json
import logging
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import UTC, datetime

from nodebake.protocol.errors import AgentError

from ..etcd import backup_target, target_owner
from ..host.identity import identity
from ..host.system import System
from ..kube import masters
from ..kube.client import MERGE, Api, ApiError, get_object, try_call
from ..kube.resources import CONFIG_MAPS, NAMESPACE
from . import proofs, repository, survey
from .repository import Repository, RepositoryError
from .survey import RECORD, RECORD_NAME, Record, Result

log = logging.getLogger(__name__)

USER = "nodebake:backup"  # the admission policy own-objects.yaml names it
_RENEWAL_S = 10
_TAKEOVER_S = 45
_POLL_S = 2
_PATIENCE_S = 1800  # an update must be able to continue without its copies
_WRITER_S = 3600  # for so long after a machine has used the target, the problems of other machines do not count
_START_OVER = "To begin new backups at this target instead, run: sudo nodebake backup start-over"


@contextmanager
def writing(system: System) -> Iterator[tuple[Api, Repository]]:
    """Wait for this machine's turn, and yield a client and the repository of the current key.

    Raises:
        AgentError: The target is missing, or a guard refuses it.
        OSError: The API server does not answer.
    """
    with masters.connect(system, USER) as api, _turn(system, api):
        current = _opened(system, api)
        try:
            yield api, current
        except RepositoryError as error:
            note(api, problem=f"{identity(system).node} {error}")
            raise
        note(api, written=time.time())  # the machines that have waited must not take the target for missing


def start_over(system: System) -> str:
    """Set the target's backups aside, and forget their repositories. Return the new name of their directory."""
    with masters.connect(system, USER) as api, _turn(system, api):
        proofs.withdraw(api)
        with backup_target.attached(system) as target:
            name = target_owner.set_aside(target, datetime.now(UTC))
        note(api, repositories={}, problem="", damage="", checked=0)
        for claim in survey.read(api, True):
            survey.record(api, claim, Result())
    return name


def note(api: Api, **fields: object) -> None:
    """Change fields of the record."""
    api.call("PATCH", RECORD, {"data": _encoded(fields)}, kind=MERGE)


def _opened(system: System, api: Api) -> Repository:
    """Return the result of _guarded(), and record for status whether the target works."""
    node = identity(system).node
    record = Record.read(api)
    try:
        current = _guarded(system, api, record.repositories)
        current.run("unlock")  # only the locks of processes that have ended, or that were silent for 30 minutes
    except AgentError as error:
        if record.writer not in ("", node) and abs(time.time() - record.written) < _WRITER_S:
            remedy = f"{record.writer} can use the target, so run the command there"
            raise AgentError(error.problem, remedy) from error  # a mounted disk may be on one machine only
        note(api, problem=f"{node} {error}")
        raise
    note(api, problem="", writer=node, written=time.time())
    return current


def _guarded(system: System, api: Api, known_ids: Mapping[str, str]) -> Repository:
    """Return the repository of the current key. Create it only if the cluster has never had it."""
    *retired, current = repository.of_keys(system)
    present = repository.names_at_target(system)
    if (known_ids and present.isdisjoint(known_ids)) or current.name in known_ids.keys() - present:
        problem = "cannot find the cluster's repository at the backup target"
        raise AgentError(problem, f"Attach the target that has the repository. {_START_OVER}")
    with backup_target.attached(system) as target:
        target_owner.require_own(target, api.call("GET", f"/api/v1/namespaces/{NAMESPACE}")["metadata"]["uid"])
    if unknown := present - {known.name for known in (*retired, current)}:
        problem = f"cannot write to the backup target: this machine lacks the key of the repository {min(unknown)}"
        raise AgentError(problem, "Update the cluster with the newest bundle")
    if current.name not in present:
        log.info("creating the repository %s at the backup target", current.name)
        current.run("init")
    found_id = json.loads(current.run("cat", "config", "--no-lock"))["id"]
    if current.name not in known_ids:
        note(api, repositories={**known_ids, current.name: found_id}, damage="")
    elif found_id != known_ids[current.name]:
        problem = f"cannot write to the backup target: {current.name} is not the repository that the cluster has used"
        raise AgentError(problem, f"Attach the target that has the repository. {_START_OVER}")
    return current


@contextmanager
def _turn(system: System, api: Api) -> Iterator[None]:
    node = identity(system).node
    awaited = ""
    deadline = time.monotonic() + _PATIENCE_S
    while holder := _try_to_take_turn(api, node):
        if time.monotonic() > deadline:
            remedy = "Try again later. To see the progress, run there: journalctl -u nodebake-copies"
            raise AgentError(f"cannot write to the backup target: {holder} is still working there", remedy)
        if holder != awaited:
            log.info("waiting until %s has finished its work at the backup target", holder)
        awaited = holder
        time.sleep(_POLL_S)
    has_ended = threading.Event()
    renewer = threading.Thread(target=_renew, args=(system, has_ended), daemon=True)
    renewer.start()
    try:
        yield
    finally:
        has_ended.set()
        renewer.join()
        with suppress(ApiError, OSError):  # the turn also ends without renewals
            note(api, renewed=0)


def _try_to_take_turn(api: Api, node: str) -> str:
    """Return "" if this process may write now, or else the name of the machine that writes."""
    stored = get_object(api, RECORD)
    record = Record.parse(stored)
    if abs(time.time() - record.renewed) < _TAKEOVER_S:
        return record.holder
    data = {**stored.get("data", {}), **_encoded({"holder": node, "renewed": time.time()})}
    changed = {"metadata": stored.get("metadata", {"name": RECORD_NAME}), "data": data}
    method, path = ("PUT", RECORD) if stored else ("POST", CONFIG_MAPS)
    return "" if try_call(api, method, path, changed) else "another control plane"


def _renew(system: System, has_ended: threading.Event) -> None:
    while not has_ended.wait(_RENEWAL_S):
        with suppress(ApiError, OSError), masters.connect(system, USER) as api:
            note(api, renewed=time.time())


def _encoded(fields: Mapping[str, object]) -> dict[str, str]:
    return {name: json.dumps(value) for name, value in fields.items()}
