"""Keep the target in a real etcd and on the disks of control planes, also across `nodebake recover`."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.etcd import finished
from nodebake.agent.host import generations
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.update.machine.target_record import synchronize
from nodebake.protocol import paths
from nodebake.protocol.generation import Lineage
from tests.support import samples
from tests.support.follower import VERSIONS
from tests.support.generations import build
from tests.support.layout import on_loopback
from tests.support.members import Members

pytestmark = pytest.mark.needs("age")


@pytest.fixture(scope="module")
def running(module_path: Path, binaries: Path) -> Iterator[Members]:
    members = Members(module_path, on_loopback(samples.single()), binaries)
    members.on()
    yield members
    members.off()


@pytest.fixture
def members(running: Members) -> Members:
    """One member without a target."""
    running.ready()
    running.client("only").delete("/nodebake/target")
    return running


def disk(folder: Path, number: int) -> System:
    """Return a control plane that was installed from the ISO of a generation."""
    system = System(folder / str(number))
    write_atomic(system.path(paths.GENERATION), Lineage(build(number).generation).to_json())
    write_atomic(system.path(paths.VERSIONS), json.dumps(VERSIONS))
    return system


def test_only_a_plan_replaces_the_founders_target(members: Members, tmp_path: Path) -> None:
    etcd = members.client("only")
    founder = disk(tmp_path, 1)
    later = disk(tmp_path, 3)
    first = synchronize(founder, etcd)
    assert first.build.number == 1
    assert synchronize(later, etcd) == generations.target(later) == first
    planned = first.moved_to(build(2), 1000)
    assert synchronize(founder, etcd, planned) == synchronize(later, etcd) == planned
    etcd.delete("/nodebake/target")
    assert synchronize(later, etcd) == finished.read_target(etcd)[0] == planned


def test_the_slower_of_two_writers_reads_again(
    members: Members, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    etcd = members.client("only")
    outdated = finished.read_target(etcd)
    first = synchronize(disk(tmp_path, 1), etcd)
    monkeypatch.setattr(finished, "read_target", Mock(side_effect=[outdated, finished.read_target(etcd)]))
    assert synchronize(disk(tmp_path, 2), etcd) == first


def test_a_restore_is_known_with_or_without_a_surviving_disk_until_the_next_plan(
    members: Members, tmp_path: Path
) -> None:
    etcd = members.client("only")
    survivor = disk(tmp_path, 1)
    first = synchronize(survivor, etcd)
    members.nodebake("only", "backup").check_returncode()
    synchronize(survivor, etcd, first.moved_to(build(2), 1000))
    backup = max(members.machines["only"].path(paths.ETCD_BACKUPS).glob("*.age"))
    result = members.nodebake("only", "recover", str(backup), f"--end-cluster={members.cluster('only')}", typed="y\n")
    assert result.returncode == 0, result.stdout + result.stderr
    members.ready()

    reinstalled = disk(tmp_path, 3)
    for system, number in ((reinstalled, 1), (survivor, 2), (reinstalled, 2)):
        target = synchronize(system, etcd)
        assert (target.build.number, target.is_restored) == (number, True)
        assert generations.target(system) == target
    assert not synchronize(reinstalled, etcd, target.moved_to(target.build, 2000)).is_restored
    assert not synchronize(survivor, etcd).is_restored
