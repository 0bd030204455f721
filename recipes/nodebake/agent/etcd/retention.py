"""Name the backups of etcd, and decide which backups are kept. All functions are pure.

The clock does not order backups, and gives them no age. Each backup has a period instead: a counter of the six-hour
intervals in which this machine has written backups. The counter advances by at most one with each backup. So a jump of
the clock, or months without power, make the other backups only one period older.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import chain, groupby, pairwise, zip_longest

_PERIOD = timedelta(hours=6)
_TIER_PERIODS = (28, 4, 1)  # weekly, daily and six-hourly
_KEPT_PER_TIER = 8
_RECENT_PERIODS = 8  # 48 hours, in which all backups are kept
_KEPT_PER_EVENT = 4  # for updates, and again for restores
_ALWAYS_KEPT = 2  # the newest backups, even if they exceed the budget
_TIME = "%Y%m%d-%H%M%S"
_NAME = re.compile(r"etcd-(\d+)-(\d{8}-\d{6})-([0-9a-f]+)(-before-update)?\.db\.gz\.age")


@dataclass(frozen=True, order=True)
class Backup:
    """The facts in the name of a backup. Of two backups of one machine, the greater backup was written later.

    Attributes:
        period: Number of the period on the machine that wrote the backup.
        time: That machine's clock, in UTC and whole seconds.
        cluster_id: ID of the etcd cluster. Each restore starts a cluster with a new ID.
        is_before_update: Whether `nodebake update` wrote the backup.
    """

    period: int
    time: datetime
    cluster_id: int
    is_before_update: bool

    @property
    def name(self) -> str:
        """The name of the file."""
        occasion = "-before-update" if self.is_before_update else ""
        return f"etcd-{self.period:06}-{self.time:{_TIME}}-{self.cluster_id:x}{occasion}.db.gz.age"

    def precedes(self, sequence: int) -> bool:
        """Return whether the backup lacks the last plan, given its ClusterTarget.sequence.

        The sequence is the time at which the plan was shown. So the plan's own backup has a later time.
        """
        return self.is_before_update or self.time.timestamp() < sequence


def parse_name(name: str) -> Backup | None:
    """Return the backup with this file name, or None if Nodebake does not write such a name."""
    match = _NAME.fullmatch(name)
    if match is None:
        return None
    try:
        time = datetime.strptime(match[2], _TIME).replace(tzinfo=UTC)
    except ValueError:
        return None
    backup = Backup(int(match[1]), time, int(match[3], 16), bool(match[4]))
    return backup if backup.name == name else None


def next_backup(existing: Iterable[Backup], now: datetime, cluster_id: int, *, is_before_update: bool) -> Backup:
    """Return a new backup, which is greater than all existing backups whatever the clock says."""
    time = now.replace(microsecond=0)
    newest = max(existing, default=None)
    if newest is None:
        period = 0
    elif time > newest.time and _interval(time) == _interval(newest.time):
        period = newest.period
    else:
        period = newest.period + 1
    return Backup(period, time, cluster_id, is_before_update)


def retained(sizes: Mapping[Backup, int], budget: float) -> set[Backup]:
    """Return the backups to keep.

    If the budget is too small, all tiers become shorter together. So recent backups never displace all older backups.
    The other backups of the last 48 hours get the room that is left.

    Args:
        sizes: Backup -> bytes, for all backups of one machine.
        budget: Bytes that the kept backups may have together. The two newest backups are kept even above the budget.
    """
    backups = sorted(sizes)
    kept = set(backups[-_ALWAYS_KEPT:])
    newest_first = [reversed(tier) for tier in _tiers(backups)]
    recent = [backup for backup in reversed(backups) if backups[-1].period - backup.period <= _RECENT_PERIODS]
    for backup in filter(None, chain(*zip_longest(*newest_first), recent)):
        if sum(sizes[other] for other in kept | {backup}) <= budget:
            kept.add(backup)
    return kept


def expired_copies(copies: Iterable[Backup], local: Collection[Backup]) -> set[Backup]:
    """Return the copies that a machine deletes from its directory at the backup target.

    Only backups of the machine's present etcd cluster expire. A new cluster has another ID, even from the same ISOs.
    The copies of local backups stay too.
    """
    if not local:
        return set()
    cluster_id = max(local).cluster_id
    present = {backup for backup in (*copies, *local) if backup.cluster_id == cluster_id}
    return present.difference(local, *(retained(dict.fromkeys(series, 0), math.inf) for series in _series(present)))


def _series(backups: Iterable[Backup]) -> list[list[Backup]]:
    """Split the backups wherever the period falls. Periods from before and after a reinstallation are not comparable.

    A wrong clock causes further splits, which only keep more backups.
    """
    series: list[list[Backup]] = []
    for backup in sorted(backups, key=lambda backup: (backup.time, backup)):
        if not series or backup.period < series[-1][-1].period:
            series.append([])
        series[-1].append(backup)
    return series


def _tiers(backups: Sequence[Backup]) -> list[Sequence[Backup]]:
    """Return the backups of each tier, the most valuable tier first. All lists of backups begin with the oldest."""
    before_update = [backup for backup in backups if backup.is_before_update]
    before_restore = [backup for backup, later in pairwise(backups) if backup.cluster_id != later.cluster_id]
    return [
        before_update[-_KEPT_PER_EVENT:],
        before_restore[-_KEPT_PER_EVENT:],
        *(_first_of_each(backups, periods)[-_KEPT_PER_TIER:] for periods in _TIER_PERIODS),
        backups[-_KEPT_PER_TIER:],
    ]


def _first_of_each(backups: Sequence[Backup], periods: int) -> list[Backup]:
    """Divide the history into spans of this many periods, and return the first backup of each span."""
    return [next(span) for _, span in groupby(backups, lambda backup: backup.period // periods)]


def _interval(time: datetime) -> int:
    return int(time.timestamp() // _PERIOD.total_seconds())
