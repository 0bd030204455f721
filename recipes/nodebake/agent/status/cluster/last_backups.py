"""Answer whether the backup target has a recent, whole copy of etcd and of each application.

The answer comes from what the runs have recorded in the API server, so it never waits for the target.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime

from nodebake.protocol.backups import claims, intervals
from nodebake.protocol.types import Json

from ...backup_store.bound_claims import Claim
from ...backup_store.target_status import TargetStatus
from ...etcd import backup_target, backups, uploads
from ...host.identity import identity
from ...host.log import abbreviate
from ...host.system import System
from . import copies
from .overview import Kind, Problem

_SAVE_ETCD = "To write and upload one: sudo nodebake backup && sudo nodebake backup upload"
_COPY_NOW = "The next run begins within five minutes. To copy now: sudo nodebake backup volumes"


def time_of(seconds: float) -> datetime | None:
    """Return a time from the backup target's status, or None for 0."""
    return datetime.fromtimestamp(seconds, UTC) if seconds else None


def etcd_time(system: System, status: TargetStatus) -> datetime | None:
    """Return the time of the newest backup of etcd at the target. An upload may be newer than the target's status."""
    return max(filter(None, (time_of(status.etcd_backup), uploads.newest_time(system))), default=None)


def of_etcd(system: System, status: TargetStatus, now: datetime) -> Iterator[Problem]:
    """Yield a problem if this machine's upload has failed, and if the target has no recent backup from any machine."""
    node = identity(system).node
    has_other_writer = status.writer not in ("", node) and not status.problem
    if not (has_other_writer and backup_target.mount_point(system)):  # a disk may be on one control plane only
        for warning in uploads.state(system, now)[1]:
            yield Problem(Kind.BACKUP, [], f"{node}: {warning}")
    newest = etcd_time(system, status)
    if newest is None:
        yield Problem(Kind.BACKUP, [], f"the backup target has no backup of etcd. {_SAVE_ETCD}")
    elif abs(now - newest) > backups.max_age(system):
        text = f"the backup target has no backup of etcd since {newest:%Y-%m-%d %H:%M} UTC. {_SAVE_ETCD}"
        yield Problem(Kind.BACKUP, [], text)


def of_applications(
    system: System, status: TargetStatus, all_claims: Sequence[Claim], namespaces: Sequence[Json], now: datetime
) -> list[Problem]:
    """Return the problems of the claims and of these Namespaces. A known fault explains a missing or old copy."""
    problems = [*copies.faults(system, status, all_claims), *copies.doubts(all_claims)]
    explained = {name for problem in problems for name in problem.names}
    waiting = [claim.name for claim in all_claims if claim.is_covered and not claim.result.copied]
    waiting = [name for name in waiting if name not in explained]
    explained = {name.partition("/")[0] for name in (*explained, *waiting)}
    overdue = []
    default = backup_target.interval(system)
    for namespace in namespaces:
        name = namespace["metadata"]["name"]
        if name in explained:
            continue
        interval = default
        with suppress(ValueError):  # the next run reports the mistake
            interval = claims.interval(namespace, default)
        last = time_of(status.moments.get(name, 0))
        if last is None:
            waiting.append(name)
        elif abs(now - last) > intervals.max_age(interval):
            overdue.append(name)
    if waiting:
        text = f"the backup target has no whole copy of {abbreviate(waiting)} yet. {_COPY_NOW}"
        problems.append(Problem(Kind.BACKUP, waiting, text))
    if overdue:
        text = f"the backup target has no recent whole copy of {abbreviate(overdue)}. {copies.RETRY}"
        problems.append(Problem(Kind.BACKUP, overdue, text))
    return problems
