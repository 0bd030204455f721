"""Decide which copies of claims, and which saved objects, are kept. All functions are pure.

Everything stays for 48 hours. The other rules count copies, and give them no age. So a site that was without power
for months still has its last copies.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterator, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from .index import RestorePoint
from .repository import Copy

_RECENT = timedelta(hours=48)
_KEPT_PER_TIER = 8
_TIERS = ("%Y-%m-%d", "%G-%V")  # days and weeks
_KEPT_CLAIMS = 4  # of the same name


def expired(copies: Sequence[Copy], rollback_generation: int, now: datetime) -> list[Copy]:
    """Return the copies that no claim needs.

    Args:
        copies: The copies, the oldest first.
        rollback_generation: The number of the generation to which a rollback returns, or 0 if there is none.
        now: The present time.
    """
    # Empty and inconsistent copies have series of their own, so they never displace a good copy.
    series: dict[tuple[str, bool, bool], list[Copy]] = defaultdict(list)
    for copy in copies:
        if not copy.repository.is_retired:
            series[copy.name, copy.is_empty, copy.is_consistent].append(copy)
    dispensable: set[Copy] = set()
    for (name, is_empty, _), members in series.items():
        kept = {members[position] for position in _retained([copy.time for copy in members], now)}
        # An application fills a new claim with initial files, so its copies are not empty.
        last_of_each_claim = {copy.uid: copy for copy in members}
        kept.update(list(last_of_each_claim.values())[-_KEPT_CLAIMS:])
        dispensable.update(set(members) - kept, _superseded(members, series.get((name, is_empty, True), []), now))
    return [copy for copy in copies if copy in dispensable and (copy.before or 0) <= rollback_generation]


def remaining(
    points: Sequence[RestorePoint],
    copies: Sequence[Copy],
    rollback_generation: int,
    now: datetime,
    damaged: Container[str] = (),
) -> list[RestorePoint]:
    """Return what stays of one namespace's restore points.

    A namespace keeps whole restore points by the same rules as a claim. Any other restore point keeps its objects for
    as long as it has a copy that its claim needs.

    Args:
        points: The restore points, the oldest first.
        copies: Their copies whose snapshots exist.
        rollback_generation: See expired().
        now: The present time.
        damaged: The names of the damaged repositories, whose older copies may be the only usable ones.
    """
    whole = {point.run for point in points if (point.before or 0) > rollback_generation}
    whole |= {point.run for point in points if _time_of(point) > now - _RECENT}
    last_whole = max((point.run for point in points if point.is_whole), default=0)
    # Incomplete restore points are all that a namespace has for as long as one of its claims cannot be copied.
    for series in ([m for m in points if m.is_whole], [m for m in points if m.run > last_whole and m.objects]):
        whole |= {series[position].run for position in _retained(list(map(_time_of, series)), now)}
    needed = {(copy.run, copy.name) for copy in set(copies) - set(expired(copies, rollback_generation, now))}
    kept = []
    for point in points:
        entries = [
            entry for entry in point.entries if (point.run, entry.claim) in needed or entry.repository in damaged
        ]
        if point.run in whole or (entries and entries == point.entries):
            kept.append(point)
        elif entries:
            kept.append(replace(point, entries=entries, is_whole=False))
    return kept


def _retained(times: Sequence[datetime], now: datetime) -> Iterator[int]:
    """Yield the positions in a series that stay."""
    positions = range(len(times))
    yield from (position for position in positions if times[position] > now - _RECENT)
    yield from positions[-_KEPT_PER_TIER:]
    for period in _TIERS:
        last_of_each = {times[position].strftime(period): position for position in positions}
        yield from list(last_of_each.values())[-_KEPT_PER_TIER:]


def _superseded(members: Sequence[Copy], consistent: Sequence[Copy], now: datetime) -> Iterator[Copy]:
    """Yield the inconsistent copies of the claims that have had consistent ones for longer than any tier reaches."""
    horizon = now - timedelta(weeks=_KEPT_PER_TIER)
    newest = {copy.uid: copy.time for copy in consistent}
    for copy in members:
        if not copy.is_consistent and copy.time < horizon < newest.get(copy.uid, horizon):
            yield copy


def _time_of(point: RestorePoint) -> datetime:
    return datetime.fromtimestamp(point.time, UTC)
