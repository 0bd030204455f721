"""Decide which copies of claims, and which restore points of namespaces, stay."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import Mock

from nodebake.agent.backup_store.index import Entry, RestorePoint
from nodebake.agent.backup_store.repository import Copy, Key, last_good
from nodebake.agent.backup_store.retention import expired, remaining
from nodebake.protocol.backups.claims import Kind

START = datetime(2027, 1, 4, tzinfo=UTC)
REPOSITORY = Key("key").of_claim(Mock(), "uid")
FIRST = Copy("first", "shop/data", START, 1, Kind.APPLICATION, "", False, None, "uid", "", REPOSITORY)
MONTHS = 4 * 100  # copies


def after(count: int, *earlier: Copy, rollback_generation: int = 0, hours: float = 6, **changes: Any) -> list[Copy]:
    """Return what remains after more copies, with the retention applied after every fourth."""
    copies = list(earlier)
    for number in range(1, count + 1):
        now = START + timedelta(hours=hours * number)
        copies.append(replace(FIRST, snapshot=str(number), time=now, **changes))
        if number % 4 == 0:
            deleted = expired(copies, rollback_generation, now)
            copies = [copy for copy in copies if copy not in deleted]
    return copies


def test_months_leave_recent_daily_and_weekly_copies() -> None:
    copies = after(MONTHS, FIRST)
    ages = [(copies[-1].time - copy.time) / timedelta(days=1) for copy in reversed(copies)]
    assert ages[:8] == [number / 4 for number in range(8)]
    assert {int(age) for age in ages} >= set(range(7))
    assert 42 < ages[-1] < 56 and len(copies) <= 20


def test_everything_stays_for_48_hours() -> None:
    assert len(after(47, FIRST, hours=1)) == 48
    assert FIRST not in after(52, FIRST, hours=1)


def test_the_last_good_copy_stays() -> None:
    assert last_good(after(MONTHS, FIRST, is_empty=True), FIRST.name) == FIRST
    assert FIRST in after(MONTHS, FIRST, uid="created again")
    assert FIRST in after(MONTHS, FIRST, kind=Kind.LIVE_FILES)
    assert FIRST in after(MONTHS, FIRST, name="shop/other")


def test_inconsistent_copies_give_way_to_consistent_ones_after_eight_weeks() -> None:
    live = replace(FIRST, kind=Kind.LIVE_FILES)
    assert live in after(4 * 50, live)
    assert live not in after(4 * 60, live)
    assert live in after(4 * 60, live, uid="created again")


def test_the_copies_of_a_retired_key_stay() -> None:
    retired = replace(FIRST, repository=replace(REPOSITORY, is_retired=True))
    assert retired in after(MONTHS, retired)


def test_copies_from_before_an_update_stay_while_it_can_be_rolled_back() -> None:
    before = replace(FIRST, before=5)
    assert [before in after(MONTHS, before, rollback_generation=number) for number in (0, 4, 5)] == [True, True, False]


def test_recreating_a_claim_keeps_a_bounded_number_of_copies() -> None:
    copies = [replace(FIRST, snapshot=str(number), uid=str(number)) for number in range(100)]
    assert expired(copies, 0, START + timedelta(days=3)) == copies[:-8]


def history(*claims_by_day: str) -> tuple[list[RestorePoint], list[Copy], datetime]:
    """Return daily restore points and their copies. Each letter of a day is a claim."""
    points = []
    copies = []
    for run, names in enumerate(claims_by_day):
        time = START + timedelta(days=run)
        entries = [Entry(f"shop/{name}", name, "", "", time.timestamp(), Mock()) for name in names]
        points.append(
            RestorePoint(run, "shop", time.timestamp(), objects=f"file {run}", entries=entries, is_whole=True)
        )
        copies += [replace(FIRST, name=entry.claim, uid=entry.uid, time=time, run=run) for entry in entries]
    return points, copies, START + timedelta(days=len(points))


def test_a_deleted_claim_keeps_its_copy_and_its_objects_but_not_its_neighbours() -> None:
    points, copies, now = history("ab", *["b"] * 100)
    first, *others = remaining(points, copies, 0, now)
    assert ([entry.claim for entry in first.entries], first.objects, first.is_whole) == (["shop/a"], "file 0", False)
    assert len(others) < 16 and others[-8:] == points[-8:]


def test_a_namespace_without_claims_keeps_its_objects_by_the_same_rules() -> None:
    points, copies, now = history(*[""] * 100)
    kept = remaining(points, copies, 0, now)
    assert kept[-8:] == points[-8:] and 42 < (now.timestamp() - kept[0].time) / 86400 < 57


def test_incomplete_restore_points_never_displace_the_last_whole_one() -> None:
    points, copies, now = history("ab", *["b"] * 100)
    points[1:] = [replace(point, is_whole=False) for point in points[1:]]
    assert remaining(points, copies, 0, now)[0] == points[0]
