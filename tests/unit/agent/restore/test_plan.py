"""Test what the restore of a site announces and refuses."""

import io
import re
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.backup_store.repository import Copy
from nodebake.agent.etcd import backup_target, uploads
from nodebake.agent.etcd.retention import Backup
from nodebake.agent.host.system import System
from nodebake.agent.restore import control_planes, plan, typed_target
from nodebake.agent.restore.bundles import Index
from nodebake.protocol import paths
from nodebake.protocol.backups.claims import Kind
from nodebake.protocol.errors import AgentError
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.generation_record import Finished, GenerationRecord
from nodebake.protocol.updates.rotation import Keys
from nodebake.protocol.updates.target import Build, ClusterTarget
from tests.support.updates.generations import FIRST, FORK, NEWEST

NOON = datetime(2027, 1, 1, 12, tzinfo=UTC)
BACKUPS = [uploads.Copy("c1", Backup(0, NOON + timedelta(hours=hours), 0xAB, False), 1) for hours in (-6, 0)]
UPDATED = ClusterTarget.first(Build(FIRST.generation)).moved_to(Build(NEWEST.generation), NOON.timestamp() - 60)
RECORD = GenerationRecord(NEWEST, UPDATED, Finished(NEWEST.generation, Keys(), {}))
INDEX = Index("uid", RECORD, {}, NEWEST.generation.number)


@pytest.mark.parametrize(
    ("index", "installed", "problem"),
    [
        (INDEX, FORK, "has forked"),
        (replace(INDEX, generation=0), FIRST, "has no bundle of generation"),
    ],
)
def test_a_generation_that_cannot_be_reached_is_refused(index: Index, installed: Head, problem: str) -> None:
    plan.check_generation(INDEX, FIRST)
    plan.check_generation(index, NEWEST)
    with pytest.raises(AgentError, match=problem):
        plan.check_generation(index, installed)


def test_the_newest_backup_is_the_default() -> None:
    assert plan.choose_backup(BACKUPS, "", NOON) == BACKUPS[1]
    assert plan.choose_backup(BACKUPS, BACKUPS[0].name, NOON) == BACKUPS[0]
    with pytest.raises(AgentError, match="has no typo"):
        plan.choose_backup(BACKUPS, "typo", NOON)


def test_a_backup_from_the_future_must_be_named() -> None:
    now = BACKUPS[0].backup.time
    with pytest.raises(AgentError, match="dated in the future"):
        plan.choose_backup(BACKUPS, "", now)
    assert plan.choose_backup(BACKUPS, BACKUPS[1].name, now) == BACKUPS[1]


def test_the_plan_names_the_generation_of_a_rollback_and_the_different_times() -> None:
    rollback = replace(
        UPDATED.moved_to(UPDATED.last_finished or UPDATED.build, NOON.timestamp() + 60), is_finished=True
    )
    index = replace(INDEX, record=replace(RECORD, target=rollback))
    time = NOON - timedelta(hours=3)
    copy = Copy("ab12", "shop/data", time, 1, Kind.LIVE_FILES, "", False, None, "", "w1", Mock(is_retired=False))
    text = "\n".join(plan.describe(index, BACKUPS[1], [copy], ["e0"], {f"/claims/pvc-{36 * 'a'}_shop_data": "w2"}))
    for expected in (
        f"machines: {FIRST.generation}",
        f"keys and accounts of generation {NEWEST.generation.number}",
        "older than the last update or rollback",
        "ENDS the etcd cluster e0",
        "That data is set aside:\n      shop/data on w2",
        "shop/data: ab12 of 2027-01-01 09:00 UTC, not consistent, 3 h before etcd's backup",
        "needs the Secrets of its own time",
    ):
        assert expected in text
    unfinished = "\n".join(plan.describe(INDEX, BACKUPS[1], None, [], {}))
    assert "had not finished" in unfinished and "older than" not in unfinished and "had not finished" not in text


@pytest.mark.parametrize(
    ("is_before_update", "before", "expected"),
    [
        (True, NEWEST.generation.number, ["hooks are applied again"]),
        (False, NEWEST.generation.number, ["hooks do not run again"]),
        (False, None, []),
        (False, NEWEST.generation.number + 1, []),
        (True, NEWEST.generation.number - 1, ["hooks are applied again", "hooks do not run again"]),
    ],
)
def test_the_plan_says_whether_the_hooks_of_an_update_run_again(
    is_before_update: bool, before: int | None, expected: list[str]
) -> None:
    """An update takes its copies, and then its backup of etcd, after the time of its plan."""
    backup = uploads.Copy("c1", Backup(0, NOON, 0xAB, is_before_update), 1)
    time = NOON - timedelta(seconds=30)
    copy = Copy("ab12", "shop/data", time, 1, Kind.APPLICATION, "", False, before, "", "w1", Mock(is_retired=False))
    text = "\n".join(plan.describe(INDEX, backup, [copy], [], {}))
    assert re.findall("hooks [a-z ]+ again", text) == expected


def test_a_member_with_the_sites_own_data_is_never_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    members = [Mock(cluster=""), Mock(cluster="e0")]
    monkeypatch.setattr(control_planes, "_member_states", lambda system: (members, ""))
    monkeypatch.setattr(control_planes, "running_cluster", lambda system: None)
    assert control_planes.clusters_to_end(Mock(), BACKUPS) == {"e0"}
    members.append(Mock(cluster="ab"))
    with pytest.raises(AgentError, match="nodebake recover"):
        control_planes.clusters_to_end(Mock(), BACKUPS)


def test_a_typed_target_overrides_that_of_the_iso(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    system = System(tmp_path)
    monkeypatch.setattr("sys.stdin", io.StringIO("/mnt/old\nuser\nS%cret\n\n"))
    typed_target.ask(system, "")
    system.path(paths.BACKUP_TARGET).parent.mkdir(parents=True)
    system.path(paths.TYPED_BACKUP_TARGET).rename(system.path(paths.BACKUP_TARGET))
    assert backup_target.mount_point(system) == "/mnt/old"

    typed_target.ask(system, "https://s3.example.internal/backups/site")
    settings = backup_target.settings(system)
    assert (settings["target"]["remote"], settings["s3"]["secret_access_key"]) == ("s3:backups/site", "S%cret")
    assert system.path(paths.TYPED_BACKUP_TARGET).stat().st_mode & 0o777 == 0o600
    assert "S%cret" not in capsys.readouterr().out
    with pytest.raises(AgentError, match="without a login"):
        typed_target.ask(system, "https://user:secret@s3.example.internal/backups")
