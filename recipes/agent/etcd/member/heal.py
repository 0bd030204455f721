"""Run beside each etcd member, and make the repairs that need a member with data: nodebake heal-etcd CREDENTIALS"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from ..client import Credentials, EtcdError
from . import data, lineage, peers, repairs, roster
from .decide import Answer, Running

_PAUSE_S = 4
_PATIENCE_S = 15  # how long a member has no majority before it acts; members that are starting need less


def main(certificate: Path, key: Path, authority: Path) -> NoReturn:
    """Check the member again and again. The parameters are the member's peer credentials."""
    healer = _Healer(os.environ["NODE_NAME"], Credentials(certificate, key, authority))
    reported = ""
    while True:
        time.sleep(_PAUSE_S)
        try:
            message = healer.reconcile() or ""
        except (EtcdError, OSError) as error:
            message = f"cannot repair etcd's membership: {error}"
        if message and message != reported:
            print(message, flush=True)
        reported = message


class _Healer:
    def __init__(self, name: str, credentials: Credentials) -> None:
        self._roster = roster.read()
        self._credentials = credentials
        self._url = self._roster.members[name]
        self._etcd = peers.client(self._url, credentials)
        self._last_majority = time.monotonic()

    def reconcile(self) -> str | None:
        """Make at most one repair, and return a message about it. Raises EtcdError or OSError."""
        if not data.exists():
            self._last_majority = time.monotonic()
            return None
        if current := lineage.position(self._etcd):
            self._last_majority = time.monotonic()
            lineage.remember(current)
            data.BEGINNING.unlink(missing_ok=True)
        is_stuck = time.monotonic() - self._last_majority > _PATIENCE_S
        answers = peers.survey(self._roster.members.values(), self._credentials)
        cluster = answers[self._url]
        if not isinstance(cluster, Running):
            return None
        mine = lineage.remembered() or (self._first_position(cluster) if is_stuck else None)
        if mine and (reason := lineage.why_outdated(mine, answers, self._credentials)):
            data.stage_empty()
            data.stop_etcd()
            return f"joining again without data: {reason}"
        if current:
            return self._change_members(cluster, answers)
        survivors = repairs.survivors(cluster, answers) if is_stuck else []
        if survivors and peers.newest(survivors, self._credentials) == self._url:
            data.rescue()
            self._last_majority = time.monotonic()
            return "too many members have lost their data: the cluster continues with the data of this member"
        silent = sorted(url for url, answer in answers.items() if isinstance(answer, str))
        if is_stuck and silent and repairs.survivors(cluster, answers, silent):
            command = f"sudo nodebake confirm-empty {' '.join(silent)}"
            return f"etcd has no majority. Switch the other machines on. Only if their data is lost: {command}"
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
                    return f"{member.name} has copied the data, and votes now"
        if leads and status.get("errors"):  # the alarm of a replaced member would refuse writes forever
            for alarm in self._etcd.call("maintenance/alarm", {"action": "GET"}).get("alarms", ()):
                if int(alarm.get("memberID", 0)) not in {0, *(member.id for member in cluster.members)}:
                    self._etcd.call("maintenance/alarm", {"action": "DEACTIVATE", **alarm})
        wanted = roster.newest_members(self._etcd, self._roster).values()
        if leads and (surplus := repairs.surplus(cluster, wanted, answers)):
            self._etcd.call("cluster/member/remove", {"ID": str(surplus.id)})
            return f"removed the member {surplus.name or surplus.url}: it is not in the cluster file any more"
        return None
