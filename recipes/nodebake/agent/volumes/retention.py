"""Decide which copies of claims are kept. All functions are pure.

The rules count copies, and give them no age. So a site that was without power for months loses none.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

from .repository import Copy

_KEPT_PER_TIER = 8
_TIERS = ("%Y-%m-%d", "%G-%V")  # days and weeks
_KEPT_CLAIMS = 4  # of the same name


def expired(copies: Sequence[Copy], way_back: int) -> list[Copy]:
    """Return the copies to delete.

    Args:
        copies: All copies of a repository, the oldest first.
        way_back: The number of the generation to which a rollback returns, or 0 if there is none.
    """
    # Empty copies have their own series, so they never displace a copy with data.
    series: dict[tuple[str, bool], list[Copy]] = defaultdict(list)
    for copy in copies:
        series[copy.name, copy.is_empty].append(copy)
    kept = {copy.id for members in series.values() for copy in _retained(members)}
    return [copy for copy in copies if copy.id not in kept and (copy.before or 0) <= way_back]


def _retained(series: Sequence[Copy]) -> Iterator[Copy]:
    yield from series[-_KEPT_PER_TIER:]
    for period in _TIERS:
        last_of_each = {copy.time.strftime(period): copy for copy in series}
        yield from list(last_of_each.values())[-_KEPT_PER_TIER:]
    yield from [copy for copy in series if copy.is_consistent][-1:]
    # An application fills a new claim with initial files, so its copies are not empty.
    last_of_each_claim = {copy.uid: copy for copy in series}
    yield from list(last_of_each_claim.values())[-_KEPT_CLAIMS:]
