"""Test which backups are kept, and when `nodebake status` warns."""

import math
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nodebake.agent.etcd import backups, retention, uploads
from nodebake.agent.etcd.retention import Backup
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.protocol import paths

START = datetime(2027, 1, 1, tzinfo=UTC)
TIMER = timedelta(hours=6)
DAY = timedelta(days=1)
YEAR = 365 * DAY
CLOCK_STEPS = st.one_of(st.timedeltas(-TIMER, TIMER), st.timedeltas(-YEAR, YEAR), st.just(timedelta(0)))


class Machine:
    """A machine whose backups have one byte each.

    kept: the backups on its disk
    written: all its backups, in the order in which it wrote them
    """

    def __init__(self, budget: float = math.inf) -> None:
        self.budget = budget
        self.clock = START
        self.cluster_id = 0xA
        self.kept: set[Backup] = set()
        self.written: list[Backup] = []

    def back_up(self, clock_step: timedelta, *, is_before_update: bool = False) -> Backup:
        self.clock += clock_step
        backup = retention.next_backup(self.kept, self.clock, self.cluster_id, is_before_update=is_before_update)
        self.written.append(backup)
        self.kept = retention.retained(dict.fromkeys([*self.kept, backup], 1), self.budget)
        return backup

    def run(self, days: int) -> None:
        for _ in range(4 * days):
            self.back_up(TIMER)

    def ages(self) -> list[timedelta]:
        return sorted(self.clock - backup.time for backup in self.kept)


def test_six_hourly_daily_and_weekly_backups_are_kept() -> None:
    machine = Machine()
    machine.run(days=60)
    for _ in range(28):
        machine.back_up(TIMER)
        ages = machine.ages()
        for interval in (TIMER, DAY, 7 * DAY):
            assert ages[-1] >= 7 * interval
            assert all(older - age <= interval for age, older in pairwise(ages) if age < 7 * interval)
        assert len(ages) <= 22


def test_backups_from_before_an_update_and_a_restore_outlive_the_weekly_backups() -> None:
    machine = Machine()
    machine.run(days=1)
    before_update = machine.back_up(timedelta(minutes=1), is_before_update=True)
    before_restore = machine.back_up(TIMER)
    machine.cluster_id = 0xB
    machine.run(days=70)
    assert sorted(machine.kept)[:2] == [before_update, before_restore]
    for _ in range(4):
        machine.back_up(TIMER, is_before_update=True)
        machine.cluster_id += 1
    machine.run(days=1)
    assert machine.kept.isdisjoint([before_update, before_restore])


def test_many_manual_backups_do_not_displace_the_tiers() -> None:
    machine = Machine()
    machine.run(days=20)
    earlier = set(machine.kept)
    for _ in range(100):
        machine.back_up(timedelta(seconds=1))
    assert machine.kept >= earlier


def test_everything_is_kept_for_48_hours_and_displaces_no_tier_on_a_small_disk() -> None:
    large = Machine()
    small = Machine(budget=30)
    for machine in (large, small):
        machine.run(days=20)
        for _ in range(60):
            machine.back_up(timedelta(hours=1))
    assert large.kept >= set(large.written[-49:]) and not large.kept >= set(large.written[-60:])
    assert len(small.kept) == 30 and small.ages()[-1] > 14 * DAY
    assert retention.expired_copies(large.kept, small.kept) == set()


@pytest.mark.parametrize("jump", [-10 * YEAR, -10 * DAY, -TIMER, 60 * DAY, 10 * YEAR], ids=str)
def test_a_wrong_clock_does_not_change_which_backups_are_kept(jump: timedelta) -> None:
    def kept_positions(clock_steps: Iterable[timedelta]) -> set[int]:
        machine = Machine()
        for step in clock_steps:
            machine.run(days=10)
            machine.back_up(step)
        return {machine.written.index(backup) for backup in machine.kept}

    assert kept_positions([jump, -jump, TIMER]) == kept_positions([TIMER, TIMER, TIMER])


def test_a_small_disk_keeps_an_old_backup_and_that_of_the_update() -> None:
    machine = Machine(budget=8)
    machine.run(days=20)
    before_update = machine.back_up(TIMER, is_before_update=True)
    machine.run(days=20)
    for _ in range(28):
        machine.back_up(TIMER)
        assert before_update in machine.kept
        assert any(7 * DAY <= age < 14 * DAY for age in machine.ages())


@settings(max_examples=50)
@given(st.lists(st.tuples(CLOCK_STEPS, st.booleans(), st.integers(1, 3)), max_size=40), st.integers(0, 30))
def test_any_history_keeps_its_order_the_newest_backups_and_the_budget(
    history: list[tuple[timedelta, bool, int]], budget: int
) -> None:
    machine = Machine(budget)
    for clock_step, is_before_update, cluster_id in history:
        machine.cluster_id = cluster_id
        backup = machine.back_up(clock_step, is_before_update=is_before_update)
        assert retention.parse_name(backup.name) == backup
        assert machine.kept >= set(machine.written[-2:])
        assert len(machine.kept) <= max(budget, 2)
    for earlier, later in pairwise(machine.written):
        assert earlier < later and earlier.name < later.name
        assert later.period - earlier.period <= 1


@pytest.fixture
def files(tmp_path: Path) -> list[Path]:
    """Three backups of ten bytes. The clock was a year ahead at first, and is at START for the last backup."""
    folder = System(tmp_path).path(paths.ETCD_BACKUPS)
    folder.mkdir(parents=True)
    machine = Machine()
    files = [folder / machine.back_up(step).name for step in (YEAR, TIMER, -YEAR - TIMER)]
    for file in files:
        file.write_bytes(bytes(10))
    return files


@pytest.mark.parametrize(("budget", "kept"), [(30, 3), (29, 2), (0, 2)])
def test_only_backups_beyond_the_budget_are_deleted(tmp_path: Path, files: list[Path], budget: int, kept: int) -> None:
    names = ("etcd-mine.db.gz.age", "etcd-000001-20279999-000000-a.db.gz.age", "etcd-1-20270101-000000-a.db.gz.age")
    operators_files = [files[0].with_name(name) for name in names]
    for file in operators_files:
        file.write_bytes(bytes(10))
    backups.prune(System(tmp_path), budget=budget)
    assert set(files[0].parent.iterdir()) == {*files[-kept:], *operators_files}


@pytest.mark.parametrize(("hours", "count"), [(12, 0), (14, 1), (-14, 1)])
def test_status_warns_after_two_missed_backups(tmp_path: Path, files: list[Path], hours: int, count: int) -> None:
    line, warnings = backups.state(System(tmp_path), START + timedelta(hours=hours))
    assert line.endswith(files[-1].name) and len(warnings) == count


@pytest.mark.parametrize(("minutes", "count"), [(45, 0), (46, 1)])
def test_overdue_follows_the_interval(tmp_path: Path, files: list[Path], minutes: int, count: int) -> None:
    system = System(tmp_path)
    write_atomic(system.path(paths.BACKUP_INTERVAL), "15m\n")
    write_atomic(system.path(paths.UPLOAD_RESULT), f'{{"newest": "{files[-1].name}"}}')
    for state in (backups.state, uploads.state):
        assert len(state(system, START + timedelta(minutes=minutes))[1]) == count


def upload_for_days(machine: Machine, copies: set[Backup], days: int) -> set[Backup]:
    for _ in range(4 * days):
        copies = copies | {machine.back_up(TIMER)}
        copies -= retention.expired_copies(copies, machine.kept)
        assert machine.kept <= copies
    return copies


def test_the_target_keeps_all_tiers_even_if_the_machines_disk_is_small() -> None:
    large = Machine()
    assert upload_for_days(Machine(budget=2), set(), 70) == upload_for_days(large, set(), 70) == large.kept


@pytest.mark.parametrize("has_new_disk", [True, False])
def test_a_new_cluster_never_expires_the_copies_of_an_earlier_cluster(has_new_disk: bool) -> None:
    machine = Machine()
    earlier = upload_for_days(machine, set(), 10)
    assert retention.expired_copies(earlier, ()) == set()
    machine.cluster_id += 1
    if has_new_disk:
        machine.kept = set()
    assert earlier < upload_for_days(machine, earlier, 70)


def test_a_reinstalled_machine_keeps_its_new_copies_beside_the_old_copies() -> None:
    machine = Machine()
    earlier = upload_for_days(machine, set(), 70)
    machine.kept = set()
    assert upload_for_days(machine, earlier, 3) == earlier | machine.kept


def test_a_second_reinstallation_does_not_expire_the_most_recent_copies() -> None:
    machine = Machine()
    first = upload_for_days(machine, set(), 100)
    machine.kept = set()
    second = upload_for_days(machine, first, 20)
    machine.kept = set()
    assert upload_for_days(machine, second, 1) == second | machine.kept


def test_copies_still_expire_after_the_clock_was_set_back() -> None:
    machine = Machine()
    copies = upload_for_days(machine, set(), 20)
    machine.clock -= 10 * DAY
    assert upload_for_days(machine, copies, 80) == machine.kept


def test_status_warns_when_uploads_stop_without_an_error(tmp_path: Path) -> None:
    system = System(tmp_path)
    write_atomic(system.path(paths.BACKUP_TARGET), "")
    write_atomic(system.path(paths.UPLOAD_RESULT), f'{{"newest": "{Backup(0, START, 1, False).name}"}}')
    assert uploads.state(system, START + 2 * TIMER)[1] == []
    assert "has uploaded no etcd backup since 2027-01-01" in uploads.state(system, START + DAY)[1][0]
