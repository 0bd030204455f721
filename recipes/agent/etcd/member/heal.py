"""Run beside each etcd member, and make the repairs that need a member with data: nodebake heal-etcd CREDENTIALS"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from ..client import Credentials, EtcdError
from . import data, lineage, peers, repairs, roster
from .decide import Answer, Running

log = logging.getLogger(__name__)

_PAUSE_S = 4
_GRACE_S = 15  # how long a member has no majority before it acts; members that are starting need less


def main(certificate: Path, key: Path, authority: Path) -> NoReturn:
    """Reconcile the membership every few seconds. The parameters are the member's peer credentials."""
    healer = _Healer(os.environ["NODE_NAME"], Credentials(certificate, key, authority))
    last_message = ""
    while True:
        time.sleep(_PAUSE_S)
        try:
            message = healer.reconcile() or ""
            level = logging.WARNING
        except (EtcdError, OSError) as error:
            message = f"cannot check or repair the membership of the etcd cluster: {error}; trying again"
            level = logging.ERROR
        if message and message != last_message:
            log.log(level, "%s", message)
        last_message = message


class _Healer:
    def __init__(self, name: str, credentials: Credentials) -> None:
        self._roster = roster.read()
        self._credentials = credentials
        self._url = self._roster.members[name]
        self._etcd = peers.client(self._url, credentials)
        self._last_majority = time.monotonic()

    def reconcile(self) -> str | None:
        """Make at most one repair, and return a message about it.

        Raises:
            EtcdError: etcd does not answer, or refuses a change.
            OSError: A peer does not answer, or a file cannot be written.
        """
        if not data.exists():
            self._last_majority = time.monotonic()
            return None
        if current := lineage.position(self._etcd):
            self._last_majority = time.monotonic()
            lineage.remember(current)
            data.BEGINNING.unlink(missing_ok=True)
        is_stuck = time.monotonic() - self._last_majority > _GRACE_S
        answers = peers.survey(self._roster.members.values(), self._credentials)
        cluster = answers[self._url]
        if not isinstance(cluster, Running):
            return None
        own_position = lineage.remembered() or (self._first_position(cluster) if is_stuck else None)
        if own_position and (reason := lineage.why_outdated(own_position, answers, self._credentials)):
            data.stage_empty()
            data.stop_etcd()
            return f"this etcd member sets its outdated data aside, and joins again without data: {reason}"
        if current:
            return self._change_members(cluster, answers)
        survivors = repairs.survivors(cluster, answers) if is_stuck else []
        if survivors and peers.newest(survivors, self._credentials) == self._url:
            data.rescue()
            self._last_majority = time.monotonic()
            return "most etcd members have lost their data: rebuilding the etcd cluster from the data of this member"
        unreachable = sorted(url for url, answer in answers.items() if isinstance(answer, str))
        if is_stuck and unreachable and repairs.survivors(cluster, answers, unreachable):
            command = f"sudo nodebake confirm-empty {' '.join(unreachable)}"
            return (
                "etcd has no majority, because other members do not answer. Switch the other etcd machines on. "
                f"Only if their data is lost for good, run on this machine: {command}"
            )
        return None

    def _first_position(self, cluster: Running) -> lineage.Position:
        """Return the position of a member that has never been part of a majority."""
        member = next((member.id for member in cluster.members if member.url == self._url), 0)
        return lineage.Position(int(cluster.cluster, 16), member, peers.revision(self._url, self._credentials))

    def _change_members(self, cluster: Running, answers: Mapping[str, Answer]) -> str | None:
        """Promote a learner, or remove a member. Only the leader's machine does this, so changes never overlap."""
        status = self._etcd.call("maintenance/status", {})
        leads = status.get("leader") == status["header"]["member_id"]
        for member in cluster.members:
            if leads and member.learner and member.started and isinstance(answers.get(member.url), Running):
                with suppress(EtcdError):  # etcd refuses until the learner has copied the data
                    self._etcd.call("cluster/member/promote", {"ID": str(member.id)})
                    return f"promoted the new etcd member {member.name} to a voting member: it has copied the data"
        if leads and status.get("errors"):  # the alarm of a replaced member would refuse writes forever
            for alarm in self._etcd.call("maintenance/alarm", {"action": "GET"}).get("alarms", ()):
                if int(alarm.get("memberID", 0)) not in {0, *(member.id for member in cluster.members)}:
                    self._etcd.call("maintenance/alarm", {"action": "DEACTIVATE", **alarm})
        wanted = roster.newest_members(self._etcd, self._roster).values()
        if leads and (surplus := repairs.surplus(cluster, wanted, answers)):
            self._etcd.call("cluster/member/remove", {"ID": str(surplus.id)})
            return f"removed the etcd member {surplus.name or surplus.url}: it is not in the cluster file any more"
        return None
