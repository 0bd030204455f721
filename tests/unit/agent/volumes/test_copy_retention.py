"""Decide which copies of claims stay."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

from nodebake.agent.host.system import System
from nodebake.agent.volumes.repository import Copy, Kind, Repository, last_good
from nodebake.agent.volumes.retention import expired

START = datetime(2027, 1, 4, tzinfo=UTC)
FIRST = Copy("first", "shop/data", START, 1, Kind.APPLICATION, "", False, None, "uid", "", Repository(System(), "key"))
YEAR = 4 * 365  # copies


def after(count: int, *earlier: Copy, way_back: int = 0, **changes: Any) -> list[Copy]:
    """Return what remains after more copies, six hours apart, with the retention applied each day."""
    copies = list(earlier)
    for number in range(1, count + 1):
        copies.append(replace(FIRST, id=str(number), time=START + timedelta(hours=6 * number), **changes))
        if number % 4 == 0:
            deleted = {copy.id for copy in expired(copies, way_back)}
            copies = [copy for copy in copies if copy.id not in deleted]
    return copies


def test_a_year_leaves_recent_daily_and_weekly_copies() -> None:
    copies = after(YEAR, FIRST)
    ages = [(copies[-1].time - copy.time) / timedelta(days=1) for copy in reversed(copies)]
    assert ages[:8] == [number / 4 for number in range(8)]
    assert {int(age) for age in ages} >= set(range(7))
    assert 42 < ages[-1] < 56 and len(copies) <= 20


def test_the_last_copy_with_data_stays() -> None:
    assert last_good(after(YEAR, FIRST, is_empty=True), FIRST.name) == FIRST
    assert FIRST in after(YEAR, FIRST, uid="created again")
    assert FIRST in after(YEAR, FIRST, kind=Kind.LIVE_FILES)
    assert FIRST in after(YEAR, FIRST, name="shop/other")


def test_copies_from_before_an_update_stay_while_it_can_be_rolled_back() -> None:
    before = replace(FIRST, before=5)
    assert [before in after(YEAR, before, way_back=number) for number in (0, 3, 4, 5)] == [True, True, True, False]


def test_recreating_a_claim_keeps_a_bounded_number_of_copies() -> None:
    copies = [replace(FIRST, id=str(number), uid=str(number)) for number in range(100)]
    assert expired(copies, 0) == copies[:-8]
