"""Answer the other etcd machines, and carry out the steps of a member that runs: nodebake heal-etcd CREDENTIALS"""

from __future__ import annotations

import json
import logging
import os
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NoReturn

from nodebake.protocol import paths, versions
from nodebake.protocol.machine.daemons import ETCD_STATE_PORT

from ...host.files import write_atomic
from ..client import Credentials, Etcd, EtcdError
from ..database import ABOUT_KEY
from . import data, observe, peers
from .decide import KeepRunning, Promote, Remove, SetAside, StoreRecord, Wait, decide, no_majority
from .state import MemberState, Quorum, answering

log = logging.getLogger(__name__)

_PAUSE_S = 4
_SHORT_PAUSE_S = 1  # while the member has no majority, or after a change
_GRACE_S = 20  # until a missing majority is reported; members that are starting need less


def main(certificate: Path, key: Path, authority: Path) -> NoReturn:
    """Reconcile the member every few seconds. The parameters are the member's peer credentials."""
    name = os.environ["NODE_NAME"]
    credentials = Credentials(certificate, key, authority)
    handlers: dict[bytes, Callable[[], object]] = {
        peers.STATE: partial(observe.state, name, credentials),
        peers.CANDIDATES: partial(observe.candidates, name),
    }
    peers.Listener((os.environ["NODE_IP"], ETCD_STATE_PORT), credentials, handlers)
    healer = _Healer(name, credentials)
    while True:
        try:
            pause = healer.reconcile()
        except (EtcdError, OSError) as error:
            healer.warn(f"cannot check or repair the membership of the etcd cluster: {error}; trying again")
            pause = _PAUSE_S
        time.sleep(pause)


class _Healer:
    def __init__(self, name: str, credentials: Credentials) -> None:
        self._name = name
        self._credentials = credentials
        self._last_majority = time.monotonic()
        self._problem = ""
        self._last_warning = ""

    def reconcile(self) -> float:
        """Carry out at most one step, and return the seconds until the next call.

        Raises:
            EtcdError: etcd does not answer, or refuses a change.
            OSError: A file cannot be written.
        """
        local = observe.state(self._name, self._credentials)
        if local.quorum or not local.has_data or local.record.conflict:
            self._last_majority = time.monotonic()
        is_stuck = time.monotonic() - self._last_majority > _GRACE_S
        if not local.is_running and not is_stuck:
            self._set_problem("")
            return _SHORT_PAUSE_S
        answers = peers.ask_all(local, self._credentials)
        step = decide(local, answers)
        conflict = step.conflict if isinstance(step, KeepRunning) else ""
        is_alone = is_stuck and not any(peer.quorum for peer in answering(answers))
        self._set_problem(conflict or (no_majority(local, answers) if is_alone else ""))
        if not local.is_running:  # start-etcd carries out the step
            return _PAUSE_S
        etcd = peers.client(local.url, self._credentials)
        match step:
            case StoreRecord(record):
                try:
                    data.swap_record(local.record, record)
                finally:
                    if record.conflict:  # also if the disk is full
                        self._stop(record.conflict)
            case Wait(reason) | SetAside(reason):  # start-etcd decides again, from data that no longer changes
                self._stop(reason)
            case Promote(member):
                with suppress(EtcdError):
                    etcd.call("cluster/member/promote", {"ID": str(member.id)})
                    log.info("promoted the new etcd member %s to a voting member: it has copied the data", member.name)
            case Remove(voter, member, reason):
                peers.client(voter, self._credentials).call("cluster/member/remove", {"ID": str(member.id)})
                log.warning("removed the etcd member %s: %s", member.name or member.url, reason)
        if local.quorum and local.cluster != local.remembered:
            write_atomic(Path(paths.ETCD_JOINED_CLUSTER), local.cluster)
        if local.quorum and local.quorum.is_leader and isinstance(step, KeepRunning):
            _clear_alarms_of_removed_members(etcd, local.quorum)
            _describe_cluster(etcd, local)
        return _PAUSE_S if local.quorum and isinstance(step, KeepRunning) else _SHORT_PAUSE_S

    def warn(self, message: str) -> None:
        """Log a warning, unless it repeats the last one."""
        if message != self._last_warning:
            log.warning("%s", message)
        self._last_warning = message

    def _stop(self, reason: str) -> None:
        log.warning("stopping etcd: %s", reason)
        data.stop_etcd()

    def _set_problem(self, problem: str) -> None:
        """Make the machine unhealthy, or healthy again. `nodebake status` reads the file."""
        if problem != self._problem:
            if problem:
                log.error("%s", problem)
            write_atomic(Path(paths.ETCD_PROBLEM), problem, mode=0o644)
            self._problem = problem


def _clear_alarms_of_removed_members(etcd: Etcd, quorum: Quorum) -> None:
    """Clear the alarms that would otherwise make etcd refuse writes forever."""
    if etcd.call("maintenance/status", {}).get("errors"):
        for alarm in etcd.call("maintenance/alarm", {"action": "GET"}).get("alarms", ()):
            if int(alarm.get("memberID", 0)) not in {0, *(member.id for member in quorum.members)}:
                etcd.call("maintenance/alarm", {"action": "DEACTIVATE", **alarm})


def _describe_cluster(etcd: Etcd, local: MemberState) -> None:
    """Store the facts that `nodebake recover` reads from a copy of the database."""
    about = json.dumps({"cluster": local.cluster, "kubernetes": versions.installed()["kubernetes"]})
    if etcd.read_prefix(ABOUT_KEY.decode()) != {"": about}:
        etcd.put(ABOUT_KEY.decode(), about)
