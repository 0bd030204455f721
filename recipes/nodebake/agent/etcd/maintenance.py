"""Compact and defragment etcd's database.

Each member keeps the database in one file. When the file of one member reaches the quota, etcd raises the alarm NOSPACE
and refuses all writes until somebody clears the alarm. Compaction removes old revisions and leaves free pages in the
file, which later writes use. Only defragmentation makes the file smaller, and a member does not answer while it runs.

maintain() runs every minute on every machine with a member, repair() on an administrator's command. In both, only the
leader's machine defragments, and only one member at a time.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from .client import NO_SPACE, REPAIR_ETCD, Database, Etcd, EtcdError, Member, warning

log = logging.getLogger(__name__)

_WORK_S = 900.0  # timeout that is long enough for a compaction or defragmentation of 8 GiB on a slow disk
_CATCH_UP_S = 30.0  # clients that read a long list page by page need its revision for this time
# etcd reports the pages that a compaction frees only after two more commits, and a full database commits nothing by
# itself. A repeated request compacts nothing, but forces a commit. An open read can delay the report further.
_COMPACTION_REQUESTS = 6


def maintain(etcd: Etcd) -> None:
    """Warn if the database of this machine's member is nearly full. On the leader's machine also free space."""
    try:
        members = etcd.members()
        own_id = etcd.own_id()
        has_alarm = bool(etcd.no_space())
    except EtcdError as error:  # etcd is starting or has no majority, which `nodebake status` reports
        log.debug("skipping the maintenance of etcd's database: %s", error)
        return
    own_member = next((member for member in members if member.id == own_id), None)
    if own_member is None or own_member.database is None:
        return
    if has_alarm:
        log.error("etcd's database is full, and etcd refuses all writes. To free space, run here: %s", REPAIR_ETCD)
    elif own_member.database.is_nearly_full:
        log.warning("%s", warning(own_member.database))
    is_any_nearly_full = any(member.database and member.database.is_nearly_full for member in members)
    if own_member.leads and (has_alarm or is_any_nearly_full):
        try:
            _compact(etcd, wait_s=1 if has_alarm else _CATCH_UP_S)
            _defragment(etcd, lambda database: database.is_nearly_full and database.is_fragmented)
            _clear_alarm(etcd)
        except EtcdError as error:
            log.error("%s", error)


def repair(etcd: Etcd) -> None:
    """Free as much space as possible, and clear the alarm.

    Raises:
        EtcdError: A member does not answer, or a database is still full.
    """
    own_id = etcd.own_id()
    leader = _leader(etcd.members())
    if leader.id != own_id:
        log.info("making this machine's etcd member the leader, because only the leader's machine defragments")
        etcd.call("maintenance/transfer-leadership", {"targetID": own_id}, url=leader.url)
    _compact(etcd, wait_s=1)
    _defragment(etcd, lambda database: True)
    _clear_alarm(etcd)


def _compact(etcd: Etcd, *, wait_s: float) -> None:
    """Remove all revisions before the present one. Clients get `wait_s` seconds to finish reading them."""
    revision = _leader(etcd.members()).revision
    time.sleep(wait_s)
    log.debug("compacting up to revision %d", revision)
    # All members compact, but a request waits only for the member that receives it. A member that has not finished
    # reports too few free pages, and its defragmentation would keep the old revisions.
    for member in etcd.members():
        if member.database is None:
            continue
        for _ in range(_COMPACTION_REQUESTS):
            etcd.call("kv/compaction", {"revision": str(revision), "physical": True}, url=member.url, seconds=_WORK_S)


def _defragment(etcd: Etcd, is_needed: Callable[[Database], bool]) -> None:
    """Defragment the databases that need it, one at a time, and the leader's last."""
    leader_last = sorted(etcd.members(), key=lambda member: member.leads)
    for member_id in [member.id for member in leader_last]:
        members = etcd.members()  # the state may have changed during the last defragmentation
        member = next(candidate for candidate in members if candidate.id == member_id)
        if member.database is None or not is_needed(member.database):
            continue
        # A member that does not answer may be down, or may be defragmenting.
        unreachable = [other.name or other.url for other in members if other.database is None]
        if unreachable:
            raise EtcdError(
                f"cannot defragment the etcd database of {member.name} safely: "
                f"the member {', '.join(unreachable)} does not answer",
                f"Start etcd there, or remove that member (etcdctl member remove ID). Then run: {REPAIR_ETCD}",
            )
        if member.leads and len(members) > 1:
            successor = next(other for other in members if other.id != member_id)
            etcd.call("maintenance/transfer-leadership", {"targetID": successor.id}, url=member.url)
        # A warning: the member does not answer meanwhile, and nodebake-etcd.service keeps no lower level.
        log.warning("defragmenting the etcd database of %s, whose size is %s", member.name, member.database)
        etcd.call("maintenance/defragment", {}, url=member.url, seconds=_WORK_S)


def _clear_alarm(etcd: Etcd) -> None:
    alarmed_ids = etcd.no_space()
    if not alarmed_ids:
        return
    full = [member.name for member in etcd.members() if member.database and member.database.is_full]
    if full:
        raise EtcdError(
            f"cannot make etcd accept writes again: the database of {', '.join(full)} is still full",
            "Deleting still works. Delete unneeded objects (kubectl delete csr --all; "
            f"kubectl delete events --all-namespaces --all). Then run: {REPAIR_ETCD}",
        )
    for member_id in alarmed_ids:
        etcd.call("maintenance/alarm", {"action": "DEACTIVATE", "memberID": member_id, "alarm": NO_SPACE})
    log.warning("etcd accepts writes again")


def _leader(members: list[Member]) -> Member:
    for member in members:
        if member.leads:
            return member
    raise EtcdError(
        "cannot compact etcd's database: etcd has no leader",
        "Start etcd on a majority of its machines (sudo systemctl start etcd), then try again",
    )
