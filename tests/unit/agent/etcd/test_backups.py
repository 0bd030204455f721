"""Test which backups are kept, and when `nodebake status` warns."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

import pytest

from recipes.agent.etcd import backups
from recipes.agent.host.system import System
from recipes.agent.protocol import paths


@pytest.fixture
def files(tmp_path: Path) -> list[Path]:
    """One backup of ten bytes for each day of January, and a file of the operator."""
    folder = System(tmp_path).path(paths.ETCD_BACKUPS)
    folder.mkdir(parents=True)
    for name in (*(f"etcd-202701{day:02}-000000.db.gz.age" for day in range(1, 32)), "etcd-mine.db.gz.age"):
        (folder / name).write_bytes(bytes(10))
    return sorted(folder.iterdir())


@pytest.mark.parametrize(("budget", "kept"), [(1000, 20), (55, 5), (0, 2)])
def test_the_oldest_backups_are_deleted(tmp_path: Path, files: list[Path], budget: int, kept: int) -> None:
    backups.prune(System(tmp_path), files[-2], budget=budget)
    assert [file for file in files if file.exists()] == files[-kept - 1 :]


def test_a_new_backup_stays_after_the_clock_was_set_back(tmp_path: Path, files: list[Path]) -> None:
    backups.prune(System(tmp_path), files[0], budget=0)
    assert files[0].exists()


@pytest.mark.parametrize(("hour", "count"), [(12, 0), (14, 1)])
def test_status_warns_after_two_missed_backups(tmp_path: Path, files: list[Path], hour: int, count: int) -> None:
    line, warnings = backups.state(System(tmp_path), datetime(2027, 1, 31, hour, tzinfo=UTC))
    assert line.endswith(files[-2].name) and len(warnings) == count
