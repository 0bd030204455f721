"""Compact and defragment etcd's database."""

from __future__ import annotations

import time
from collections.abc import Callable

from .client import _NO_SPACE, REPAIR_ETCD, Database, Etcd, EtcdError, Member, warning

_WORK_S = 900.0  # timeout that is long enough for a compaction or defragmentation of 8 GiB on a slow disk
_CATCH_UP_S = 30.0  # clients that read a long list page by page need its revision for this time


def maintain(etcd: Etcd, say: Callable[[str], None]) -> None:
    """Warn if the database of this machine's member is crowded. On the leader's machine also make room."""
    try:
        members = etcd.members()
        own_id = etcd.own_id()
        full = bool(etcd.no_space())
    except EtcdError:
        return  # etcd is starting or has no majority, which `nodebake status` reports
    mine = next((member for member in members if member.id == own_id and member.database), None)
    if mine is None or mine.database is None:
        return
    if full:
        say(f"etcd's database is full, and etcd refuses all writes. To make room: {REPAIR_ETCD}")
    elif mine.database.is_nearly_full:
        say(warning(mine.database))
    if mine.leads and (full or any(member.database and member.database.is_nearly_full for member in members)):
        try:
            _make_room(
                etcd, say, lambda usage: usage.is_nearly_full and usage.wasteful, wait_s=1 if full else _CATCH_UP_S
            )
        except EtcdError as error:
            say(str(error))


def repair(etcd: Etcd, say: Callable[[str], None]) -> None:
    """Make as much room as possible, and clear the alarm. Raises EtcdError."""
    own_id = etcd.own_id()
    leader = _leader(etcd.members())
    if leader.id != own_id:
        say("making this machine's member the leader")
        etcd.call("maintenance/transfer-leadership", {"targetID": own_id}, url=leader.url)
    _make_room(etcd, say, lambda usage: True, wait_s=1)
    for member in etcd.members():
        say(f"{member.name}: {member.database or 'does not answer'}")


def _make_room(etcd: Etcd, say: Callable[[str], None], needed: Callable[[Database], bool], *, wait_s: float) -> None:
    """Compact, defragment the members that need it, the leader last, and clear the alarm.

    needed: returns whether a database needs defragmentation
    wait_s: seconds to wait before the compaction, so that clients can finish reading the revisions that it removes
    """
    revision = _leader(etcd.members()).revision
    time.sleep(wait_s)
    etcd.call("kv/compaction", {"revision": str(revision), "physical": True}, seconds=_WORK_S)
    for identifier in [member.id for member in sorted(etcd.members(), key=lambda member: member.leads)]:
        members = etcd.members()
        member = next(candidate for candidate in members if candidate.id == identifier)
        if member.database is None or not needed(member.database):
            continue
        # A member that does not answer may be down, or may be defragmenting.
        if missing := [candidate.name or candidate.url for candidate in members if candidate.database is None]:
            raise EtcdError(
                f"cannot defragment the database of {member.name}: {', '.join(missing)} does not answer. Start etcd"
                " there, or remove that member (etcdctl member remove ID), then try again"
            )
        if member.leads and len(members) > 1:
            other = next(candidate for candidate in members if candidate.id != identifier)
            etcd.call("maintenance/transfer-leadership", {"targetID": other.id}, url=member.url)
        say(f"defragmenting the database of {member.name}: {member.database}")
        etcd.call("maintenance/defragment", {}, url=member.url, seconds=_WORK_S)
    alarms = etcd.no_space()
    if not alarms:
        return
    if full := [member.name for member in etcd.members() if member.database and member.database.full]:
        raise EtcdError(
            f"the database of {', '.join(full)} is still full: delete objects that nobody needs (kubectl delete csr"
            f" --all; kubectl delete events --all-namespaces --all), then: {REPAIR_ETCD}"
        )
    for identifier in alarms:
        etcd.call("maintenance/alarm", {"action": "DEACTIVATE", "memberID": identifier, "alarm": _NO_SPACE})
    say("etcd accepts writes again")


def _leader(members: list[Member]) -> Member:
    for member in members:
        if member.leads:
            return member
    raise EtcdError("etcd has no leader: start etcd on more machines (systemctl start etcd), then try again")
