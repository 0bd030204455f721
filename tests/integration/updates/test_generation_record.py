"""Keep the generation record in a real etcd and on the disks of control planes, also across `nodebake recover`."""

import base64
import json
import zlib
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.etcd.client import NO_SPACE, EtcdError, encode
from nodebake.agent.host import generations
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.install import generation_record
from nodebake.agent.install.generation_record import ask_etcd, synchronize
from nodebake.protocol import paths
from nodebake.protocol.updates.generation import Lineage
from nodebake.protocol.updates.generation_record import Finished, GenerationRecord
from nodebake.protocol.updates.rotation import Keys
from nodebake.protocol.updates.target import ClusterTarget
from tests.support import samples
from tests.support.etcd.members import Members
from tests.support.machines.layout import on_loopback
from tests.support.updates.follower import VERSIONS
from tests.support.updates.generations import build, target_after

pytestmark = pytest.mark.needs("age")


@pytest.fixture(scope="module")
def running(module_path: Path, binaries: Path) -> Iterator[Members]:
    members = Members(module_path, on_loopback(samples.single()), binaries)
    members.on()
    yield members
    members.off()


@pytest.fixture
def members(running: Members, monkeypatch: pytest.MonkeyPatch) -> Members:
    """One member without a record, which all machines use."""
    running.ready()
    client = running.client("only")
    client.delete("/nodebake/record")
    monkeypatch.setattr(generation_record, "etcd", Mock(Etcd=lambda _: client, EtcdError=EtcdError, encode=encode))
    return running


def disk(folder: Path, number: int, role: str = "control-plane") -> System:
    """Return a machine that was installed from the ISO of a generation."""
    system = System(folder / f"{role}-{number}")
    ancestors = frozenset(build(earlier).generation.digest for earlier in range(1, number))
    write_atomic(system.path(paths.GENERATION), Lineage(build(number).generation, ancestors).to_json())
    write_atomic(system.path(paths.VERSIONS), json.dumps(VERSIONS))
    write_atomic(system.path(paths.NODE_JSON), json.dumps({"role": role}))
    return system


def target_of(system: System, confirmed: ClusterTarget | None = None) -> ClusterTarget:
    target = synchronize(system, confirmed).target
    assert target
    return target


def finish(system: System, number: int) -> Finished:
    finished = Finished(build(number).generation, Keys(), VERSIONS)
    synchronize(system, change=lambda record: record.merge(GenerationRecord(finished=finished)))
    return finished


def test_only_a_plan_replaces_the_founders_target(members: Members, tmp_path: Path) -> None:
    founder = disk(tmp_path, 1)
    later = disk(tmp_path, 3)
    first = target_of(founder)
    assert first.build.number == 1
    assert target_of(later) == generations.record(later).target == first
    planned = first.moved_to(build(2), 1000)
    assert target_of(founder, planned) == target_of(later) == planned
    members.client("only").delete("/nodebake/record")
    assert target_of(later) == ask_etcd(later).record.target == planned


def test_an_unchanged_record_is_not_written_again(members: Members, tmp_path: Path) -> None:
    systems = [disk(tmp_path, 1), disk(tmp_path, 2), disk(tmp_path, 2, "etcd")]
    finish(systems[1], 2)

    def versions() -> object:
        for system in systems:
            synchronize(system)
        return ask_etcd(systems[0]).revision, [
            system.path(paths.GENERATION_RECORD).stat().st_mtime_ns for system in systems
        ]

    assert versions() == versions()


def test_the_slower_of_two_writers_reads_again(
    members: Members, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    founder = disk(tmp_path, 1)
    outdated = ask_etcd(founder)
    first = target_of(founder)
    monkeypatch.setattr(generation_record, "ask_etcd", Mock(side_effect=[outdated, ask_etcd(founder)]))
    assert target_of(disk(tmp_path, 2)) == first


def test_an_etcd_machine_neither_sets_nor_removes_the_target(members: Members, tmp_path: Path) -> None:
    member = disk(tmp_path, 2, "etcd")
    generations.remember_target(member, target_after("2"))  # as from a content service
    assert synchronize(member) == ask_etcd(member).record == GenerationRecord(generations.highest(member))
    first = target_of(disk(tmp_path, 1))
    assert first.build.number == 1
    write_atomic(member.path(paths.GENERATION), disk(tmp_path, 3).path(paths.GENERATION).read_bytes())
    synchronize(member)
    assert ask_etcd(member).record == GenerationRecord(generations.highest(member), first)


def test_a_finished_round_returns_only_from_a_disk_that_has_had_it(members: Members, tmp_path: Path) -> None:
    survivor = disk(tmp_path, 2)
    from_old_iso = disk(tmp_path, 1)
    finished = finish(survivor, 2)
    assert synchronize(from_old_iso).finished == finished
    write_atomic(survivor.path(paths.GENERATION), disk(tmp_path, 3).path(paths.GENERATION).read_bytes())
    synchronize(survivor)  # in the next round
    members.client("only").delete("/nodebake/record")
    assert synchronize(from_old_iso).finished is None, "no machine that is left could repair it"
    synchronize(survivor)
    assert synchronize(from_old_iso).finished == finished


@pytest.mark.parametrize("value", [b"not compressed", zlib.compress(b'{"format": "later"}')], ids=["damaged", "later"])
def test_an_unreadable_record_does_not_let_an_old_iso_serve(members: Members, tmp_path: Path, value: bytes) -> None:
    survivor = disk(tmp_path, 2)
    finished = finish(survivor, 2)
    entry = {"key": encode("/nodebake/record"), "value": base64.b64encode(value).decode()}
    members.client("only").call("kv/put", entry)
    with pytest.raises(EtcdError, match="etcdctl del /nodebake/record"):
        synchronize(disk(tmp_path, 1))
    members.ctl("only", "del /nodebake/record")
    assert synchronize(survivor).finished == finished


def test_a_full_database_stops_only_changes(members: Members, tmp_path: Path) -> None:
    founder = disk(tmp_path, 1)
    first = target_of(founder)
    later = disk(tmp_path, 2)
    client = members.client("only")
    alarm = {"alarm": NO_SPACE, "memberID": client.call("maintenance/status", {})["header"]["member_id"]}
    client.call("maintenance/alarm", {"action": "ACTIVATE", **alarm})
    try:
        assert synchronize(later).newest == generations.highest(later)
        assert generations.record(later) == GenerationRecord(generations.highest(founder), first)
        with pytest.raises(EtcdError, match="space"):
            finish(later, 2)
        generations.remember_target(later, first.found_in("another etcd cluster"))
        assert target_of(later).is_restored
    finally:
        client.call("maintenance/alarm", {"action": "DEACTIVATE", **alarm})


def test_a_restore_is_known_with_or_without_a_surviving_disk_until_the_next_plan(
    members: Members, tmp_path: Path
) -> None:
    survivor = disk(tmp_path, 1)
    first = target_of(survivor)
    members.nodebake("only", "backup").check_returncode()
    synchronize(survivor, first.moved_to(build(2), 1000))
    backup = max(members.machines["only"].path(paths.ETCD_BACKUPS).glob("*.age"))
    result = members.nodebake("only", "recover", str(backup), f"--end-cluster={members.cluster('only')}", typed="y\n")
    assert result.returncode == 0, result.stdout + result.stderr
    members.ready()

    reinstalled = disk(tmp_path, 3)
    for system, number in ((reinstalled, 1), (survivor, 2), (reinstalled, 2)):
        target = target_of(system)
        assert (target.build.number, target.is_restored) == (number, True)
        assert generations.record(system).target == target
    assert not target_of(reinstalled, target.moved_to(target.build, 2000)).is_restored
    assert not target_of(survivor).is_restored
