"""Describe the restore of a site, and refuse one that cannot work. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import datetime, timedelta

from nodebake.protocol.errors import AgentError
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.target import ClusterTarget

from ..backup_store.repository import Copy
from ..etcd import uploads
from ..etcd.retention import Backup
from ..host.log import printable
from . import interim
from .bundles import REMEDY, Index

_CLOCK_TOLERANCE = timedelta(hours=1)
_DIFFERENT_TIMES = (
    "Volumes and etcd were not saved at the same moment:",
    "  - Whatever was written after a copy or after etcd's backup is lost.",
    "  - A volume's copy needs the Secrets of its own time. If a password or key changed between the two times,",
    "    the application refuses it or cannot read its data, until you correct the Secret.",
    "  - A claim that is newer than etcd's backup, or that has no copy, waits for your decision.",
)


def check_generation(index: Index, installed: Head) -> None:
    """Raise AgentError unless a machine with this generation can reach the site's generation."""
    newest = index.record.newest
    if newest and not (newest.includes(installed.lineage) or installed.includes(newest.lineage)):
        raise AgentError(
            f"cannot restore the site: this machine's {installed.generation} has forked from its {newest.generation}",
            "Install this machine from an ISO that the site has had",
        )
    finished = index.record.finished
    if finished and finished.generation.number > max(index.generation, installed.generation.number):
        raise AgentError(
            f"cannot restore the site: the backup target has no bundle of {finished.generation}",
            f"Install the control planes from the ISOs of that generation. {REMEDY}",
        )


def choose_backup(backups: Sequence[uploads.Copy], name: str, now: datetime) -> uploads.Copy:
    """Return the backup of etcd with a name, or the newest one. `backups` begin with the oldest."""
    if chosen := [backup for backup in backups if name in ("", backup.name)]:
        if not name and chosen[-1].backup.time > now + _CLOCK_TOLERANCE:
            raise AgentError(
                f"cannot find the newest backup of etcd: {chosen[-1].name} is dated in the future, so a clock is or was"
                " wrong",
                "Check `date`. Then choose a backup from `sudo nodebake backup list`, and add: --copy NAME",
            )
        return chosen[-1]
    raise AgentError(
        f"cannot restore the site: the backup target has no {name or 'backup of etcd'}",
        "See what it has: sudo nodebake backup list",
    )


def describe(
    index: Index,
    backup: uploads.Copy | None,
    copies: Sequence[Copy] | None,
    ended: Collection[str],
    written: Mapping[str, str],
) -> Iterator[str]:
    """Yield the lines of the plan.

    Args:
        index: The site's state.
        backup: The backup of etcd, or None if etcd has the site's data already.
        copies: The copy for each claim, or None if this machine cannot read the repository yet.
        ended: The IDs of the etcd clusters that the machines have bootstrapped.
        written: The result of interim.find() for those clusters.
    """
    target = index.record.target
    yield "Plan to restore the site"
    yield from (f"  {line}" for line in _generation(index))
    if backup is None:
        yield "  etcd: has the site's data, and stays as it is"
    else:
        yield f"  etcd: the backup of {backup.backup.time:%Y-%m-%d %H:%M} UTC, {backup.name}"
        if target and backup.backup.precedes(target.sequence):
            yield "    It is older than the last update or rollback, whose objects and hooks are applied again."
    for cluster in ended:
        yield f"  ENDS the etcd cluster {cluster}, which the machines have started since their installation"
    yield from interim.describe(written)
    yield "  workers: if etcd was restored, those that do not report are admitted, as by `nodebake admit`"
    yield "  added images: those that the control planes lack"
    yield "  volumes whose data is gone: the newest copy that is not empty"
    if copies is None:
        yield "    The copies are listed once this machine has the site's generation, and can read them."
    for copy in copies or ():
        distance = f", {_distance(copy.time, backup.backup.time)} etcd's backup" if backup else ""
        yield f"    {printable(copy.name, 400)}: {copy.describe()}{distance}"
        if target and backup and _misses_hooks(copy, backup.backup, target):
            yield (
                f"      WARNING: etcd's backup has generation {copy.before} already, so its hooks do not run again."
                " If they have migrated this data, repeat that by hand, or choose the backup of etcd from before that"
                " update with --copy."
            )
    if not all(copy.is_consistent for copy in copies or ()):
        yield "    A copy that is not consistent waits for your decision, because a database in it may be corrupt."
    yield from _DIFFERENT_TIMES


def _misses_hooks(copy: Copy, backup: Backup, target: ClusterTarget) -> bool:
    """Return whether a copy is from before an update that the backup of etcd includes."""
    if copy.before is None or copy.before > target.build.number or copy.time >= backup.time:
        return False
    return copy.before < target.build.number or not backup.precedes(target.sequence)


def _generation(index: Index) -> Iterator[str]:
    target = index.record.target
    if target is None:
        return
    yield f"machines: {target.build.generation}. Control planes with an older ISO update themselves, and may restart"
    if target.is_rollback:
        yield f"  After a rollback, they keep the keys and accounts of generation {target.confirmed.number}."
    if not target.is_finished:
        yield "  Its rollout had not finished. You decide afterwards whether it continues."


def _distance(time: datetime, reference: datetime) -> str:
    minutes = round(abs(time - reference).total_seconds() / 60)
    length = f"{minutes} min" if minutes < 120 else f"{minutes // 60} h"
    return f"{length} {'after' if time > reference else 'before'}"
