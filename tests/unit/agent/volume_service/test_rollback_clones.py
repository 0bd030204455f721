"""The clones from before an update, on real ext4 and XFS disks, with real writers in real control groups."""

import io
import json
import logging
import os
import subprocess
import tarfile
import time
import uuid
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from nodebake.agent.host import generations
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.volume_service import (
    clone_finder,
    consistent_read,
    containers,
    replacement,
    rollback_clones,
    set_aside_expiry,
)
from nodebake.agent.volume_service.cloner import clone_space, cloning
from nodebake.agent.volume_service.rollback_clones import RollbackClones
from nodebake.agent.volumes import calls, scan, set_aside, swap
from nodebake.agent.volumes.directory import Directory, LocalVolume
from nodebake.protocol import paths
from nodebake.protocol.backups.claims import Kind
from nodebake.protocol.errors import AgentError
from nodebake.protocol.updates.generation_record import GenerationRecord
from tests.support.backup import local_volumes
from tests.support.updates.generations import target_after

pytestmark = [pytest.mark.slow, pytest.mark.needs("root")]

MIB = 1 << 20
SNAPSHOT = "0123abcd" * 8
IDLE = "import time; print(flush=True); time.sleep(600)"
# At any moment, the two files differ by at most one.
COUNTER = """
import itertools, os, time
files = [os.open(name, os.O_RDWR | os.O_CREAT) for name in ("first", "second")]
for number in itertools.count():
    for file in files:
        os.pwrite(file, b"%016d" % number, 0)
    if number == 0:
        print(flush=True)
    time.sleep(0.001)
"""
POD = {"metadata": {"namespace": "shop", "name": "db-0"}, "spec": {"containers": [{"name": "db"}]}}


class Node:
    """A machine with a disk, and the IDs of the copies that its backup target is known to have."""

    def __init__(self, system):
        self.system = system
        self.copies = {}
        self.expiry = set_aside_expiry.Expiry(system, "worker-1", set, lambda: self.copies)

    def volume(self, name="db", megabytes=0):
        path = f"/disk/claims/pvc-{uuid.uuid4()}_shop_{name}"
        write_atomic(self.system.path(f"{path}/rows"), b"old" + os.urandom(megabytes * MIB))
        set_aside.remember(self.system, path)
        return path

    def take(self, *volumes, read=None, rollback_generation=1):
        """Return the clones, and the readings if there is a reader."""
        views = [
            consistent_read.Volume(Path(path).name, Directory(self.system, path), "", False, 0) for path in volumes
        ]
        kept_clones = RollbackClones(self.system, rollback_generation, {view.name: view.directory for view in views})
        if read is None:
            consistent_read.keep_all(self.system, views, cloning.Pauses(20), kept_clones)
            return [kept_clones.results[view.name] for view in views]
        make_room = partial(rollback_clones.make_room, self.system, lambda: self.copies)
        readings = consistent_read.read_all(self.system, views, cloning.Pauses(20), read, kept_clones, make_room)
        return [kept_clones.results[view.name] for view in views], readings

    def take_output(self, path, chunks, subdirectory="", store=None):
        kept_clones = RollbackClones(self.system, 1, {"pv": Directory(self.system, path)})
        kept_clones.keep_output("pv", subdirectory, iter(chunks), store)
        return kept_clones.results["pv"]

    def find(self, path, result):
        question = calls.Question("shop/db", LocalVolume("pv", "", path, 0), result.name, result.fingerprint)
        return clone_finder._answer(self.system, question, set_aside_expiry.entries(self.system))

    def restore(self, path, result):
        replacement.replace_data(self.system, LocalVolume("pv", "", path, 0), "", None, earlier=result.name)

    def data(self, path, result):
        return Directory(self.system, path).work / result.name

    def names(self):
        return {entry.name for entry in set_aside.scan(self.system)}

    def after(self, plans):
        """Return the names that remain after these plans."""
        write_atomic(self.system.path(paths.GENERATION_RECORD), GenerationRecord(target=target_after(plans)).to_json())
        assert generations.record(self.system).target
        self.expiry.reconcile()
        return self.names()

    def leave_free(self, megabytes):
        """Fill the disk. It runs short at about 15 MiB."""
        disk = os.statvfs(self.system.path("/disk"))
        with self.system.path(f"/disk/{uuid.uuid4()}").open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, disk.f_bavail * disk.f_frsize - megabytes * MIB)


@contextmanager
def new_node(tmp_path, monkeypatch, kind):
    with local_volumes.disk(tmp_path / "disk", kind):
        monkeypatch.setattr(containers, "pods_of", lambda *_: [POD])
        monkeypatch.setattr(cloning, "_RECOVERY_S", 0)
        yield Node(System(tmp_path))


@pytest.fixture
def node(tmp_path, monkeypatch):
    with new_node(tmp_path, monkeypatch, "ext4") as node:
        yield node


@pytest.fixture(params=["ext4", "xfs"])
def any_node(request, tmp_path, monkeypatch):
    with new_node(tmp_path, monkeypatch, request.param) as node:
        yield node


def archive(name, data):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        member = tarfile.TarInfo(name)
        member.size = len(data)
        tar.addfile(member, io.BytesIO(data))
    whole = buffer.getvalue()
    return [whole[start : start + MIB] for start in range(0, len(whole), MIB)]


def test_one_pause_serves_the_clones_and_the_copies_of_a_pod(any_node, caplog):
    caplog.set_level(logging.INFO)
    node = any_node
    volumes = [node.volume(), node.volume("quiet")]
    read = {}

    def copy(view):
        read[view.volume.name] = {path.name: path.read_bytes() for path in view.path.iterdir()}
        return SNAPSHOT

    with local_volumes.container(node.system, node.system.path(volumes[0]), COUNTER):
        results, readings = node.take(*volumes, read=copy)
    assert caplog.text.count("paused shop/db-0") == 1
    assert [reading.kind for reading in readings] == [Kind.PAUSED_FILES] * 2
    for path, result in zip(volumes, results, strict=True):
        assert {file.name: file.read_bytes() for file in node.data(path, result).iterdir()} == read[Path(path).name]
    first, second = (int(read[Path(volumes[0]).name][name]) for name in ("first", "second"))
    assert first - second in (0, 1)
    assert {(entry.rollback_generation, entry.copy) for entry in set_aside.scan(node.system)} == {(1, "0123abcd")}


def test_a_quiet_volume_is_cloned_without_a_pause(node, monkeypatch, caplog):
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(scan, "QUIET_S", 0)
    monkeypatch.setattr(cloning, "_LONGEST_WRITE_S", 0)
    path = node.volume()
    with local_volumes.container(node.system, node.system.path(path), IDLE):
        time.sleep(0.1)
        [result] = node.take(path)
    assert (node.data(path, result) / "rows").read_text() == "old"
    assert "paused" not in caplog.text


@pytest.mark.parametrize("kind", ["provisioned", "declared", "mount point"])
def test_a_clone_returns_by_a_rename_and_the_new_data_is_set_aside(any_node, kind):
    node = any_node
    path = {"provisioned": node.volume(), "declared": "/disk/data", "mount point": "/disk"}[kind]
    top = node.system.path(path)
    if kind != "provisioned":
        write_atomic(node.system.path(paths.DECLARED_VOLUMES), f"RequiresMountsFor={path}\n")
        write_atomic(top / "rows", "old")
        node.system.path("/disk/lost+found").mkdir(exist_ok=True)
    os.chown(top, 999, 998)
    top.chmod(0o2750)
    [result] = node.take(path)
    clone_space.sweep(node.system)
    answer = node.find(path, result)
    assert (answer.clone.name, answer.has_changed) == (result.name, False)

    (top / "rows").write_text("new")
    top.chmod(0o777)
    assert node.find(path, result).has_changed
    inode = (node.data(path, result) / "rows").stat().st_ino
    node.restore(path, result)
    assert ((top / "rows").read_text(), (top / "rows").stat().st_ino) == ("old", inode)
    assert (top.stat().st_uid, top.stat().st_gid, top.stat().st_mode & 0o7777) == (999, 998, 0o2750)
    [replaced] = set_aside.scan(node.system)
    assert (node.data(path, replaced) / "rows").read_text() == "new"
    assert node.find(path, result) == calls.FoundClone(None, True)


def test_an_interrupted_swap_still_offers_its_clone(node, monkeypatch):
    path = node.volume()
    [result] = node.take(path)
    node.system.path(f"{path}/rows").write_text("new")
    finish = swap.Swap.finish

    def interrupt(self, directory):
        replaced = finish(self, directory)
        if self.source == result.name:
            raise KeyboardInterrupt
        return replaced

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(swap.Swap, "finish", interrupt)
        node.restore(path, result)
    assert node.find(path, result).clone.name == result.name
    node.restore(path, result)
    assert node.system.path(f"{path}/rows").read_text() == "old"


def test_a_clone_that_a_pod_has_changed_is_not_offered(node):
    write_atomic(node.system.path("/disk/rows"), "old")
    set_aside.remember(node.system, "/disk")
    [result] = node.take("/disk")
    assert node.find("/disk", result).clone
    subprocess.run(["find", node.system.path("/disk"), "-name", "rows", "-delete"], check=True)
    assert node.find("/disk", result).clone is None


def test_a_volume_that_a_restore_holds_is_not_called_gone(node):
    path = node.volume()
    directory = Directory(node.system, path)
    swap.record_whole(directory, 0)
    directory.hold()
    [error] = node.take(path)
    assert error.problem == "a restore of the volume is not finished"


def test_an_update_adds_no_directory_to_a_mount_point(tmp_path, monkeypatch):
    with new_node(tmp_path, monkeypatch, "xfs") as node:
        write_atomic(node.system.path("/disk/rows"), "old")
        [error] = node.take("/disk")
        assert "create it at the top of the volume" in error.remedy
        assert [path.name for path in node.system.path("/disk").iterdir()] == ["rows"]


def test_a_clone_stays_although_its_copy_fails(node):
    def fail(_):
        raise AgentError("the target is full")

    [result], [reading] = node.take(node.volume(), read=fail)
    assert str(reading) == "the target is full"
    [entry] = set_aside.scan(node.system)
    assert (entry.name, entry.copy) == (result.name, "")


def test_the_only_copy_needs_room_for_all_data_even_on_xfs(any_node):
    node = any_node
    first, second = node.volume("first", 12), node.volume("second", 12)
    node.leave_free(33)
    assert isinstance(node.take(first)[0], calls.CloneResult)
    [error] = node.take(second)
    assert "no room for a clone" in error.problem
    assert len(node.names()) == 1 and not list(node.system.path("/disk").rglob("clone"))


def test_a_quiet_volume_without_room_for_a_clone_is_still_copied(node):
    path = node.volume(megabytes=12)
    node.leave_free(20)
    [error], [reading] = node.take(path, read=lambda _: SNAPSHOT)
    assert "no room for a clone" in error.problem
    assert (reading.kind, reading.result) == (Kind.IDLE_FILES, SNAPSHOT)


def test_a_clone_that_the_target_has_makes_room_for_the_next_copy(node):
    path = node.volume(megabytes=12)
    [earlier], _ = node.take(path, read=lambda _: SNAPSHOT)
    node.leave_free(20)
    [error], _ = node.take(path, read=lambda _: "f" * 64, rollback_generation=2)
    assert isinstance(error, AgentError) and node.names() == {earlier.name}
    node.copies["0123abcd"] = ""
    [later], _ = node.take(path, read=lambda _: "f" * 64, rollback_generation=2)
    assert node.names() == {later.name}


def test_a_short_disk_loses_only_clones_that_the_target_has(node):
    names = {}
    for name, snapshot in {"copied": SNAPSHOT, "held": SNAPSHOT, "unproven": "f" * 64, "only": ""}.items():
        path = node.volume(name)
        [result], _ = node.take(path, read=lambda _, snapshot=snapshot: snapshot)
        names[name] = result.name
        if name == "held":
            Directory(node.system, path).hold()
    node.copies["0123abcd"] = ""
    node.expiry.reconcile()
    assert len(set_aside.scan(node.system)) == 4
    node.leave_free(5)
    node.expiry.reconcile()
    assert sorted(entry.claim for entry in set_aside.scan(node.system)) == ["shop/held", "shop/only", "shop/unproven"]
    assert set_aside_expiry.problems(node.system)


def test_a_clone_stays_while_its_update_can_be_rolled_back(node):
    [result] = node.take(node.volume())
    for plans in ("", "2?", "2", "2? 3?", "2 1?", "2 1"):
        assert node.after(plans) == {result.name}, plans
    assert not node.after("2 3?")


def test_a_clone_outlives_a_later_attempt_that_has_not_begun(node):
    path = node.volume()
    [first] = node.take(path)
    node.after("2 1")
    [second], _ = node.take(path, read=lambda _: SNAPSHOT)
    assert node.after("2 1") == {first.name, second.name}
    assert node.after("2 1 3?") == {second.name}


@pytest.mark.parametrize("has_target", [False, True])
def test_the_output_of_a_command_returns_to_its_directory(node, has_target):
    path = node.volume()
    data = node.system.path(f"{path}/pg/in, here")
    write_atomic(data / "table", "new")
    os.chown(data, 999, 999)
    chunks = archive("table", b"old" * MIB)
    stored = []
    store = (lambda data: stored.extend(data) or SNAPSHOT) if has_target else None
    result = node.take_output(path, chunks, "pg/in, here", store)
    assert stored == (chunks if has_target else [])
    [entry] = set_aside.scan(node.system)
    assert (entry.rollback_generation, entry.copy) == (1, "0123abcd" if has_target else "")
    node.restore(path, result)
    assert (data / "table").read_bytes() == b"old" * MIB and data.stat().st_uid == 999
    assert node.system.path(f"{path}/rows").exists()


def test_a_command_whose_directory_is_missing_leaves_the_clone_to_the_files(node):
    kept_clones = RollbackClones(node.system, 1, {"pv": Directory(node.system, node.volume())})
    assert kept_clones.keep_output("pv", "missing", iter(()), lambda _: SNAPSHOT) == SNAPSHOT
    assert kept_clones.wants("pv")


def test_the_output_of_a_command_neither_fills_the_disk_nor_stays_in_part(node):
    path = node.volume()
    chunks = archive("table", os.urandom(30 * MIB))

    def failing():
        yield from chunks
        raise AgentError("the command has failed")

    with pytest.raises(AgentError, match="the command has failed"):
        node.take_output(path, failing())
    write_atomic(
        node.system.path("/etc/kubernetes/kubelet.yaml"), json.dumps({"evictionHard": {"nodefs.available": "10%"}})
    )
    node.system.path(paths.KUBELET_DATA).parent.mkdir(parents=True, exist_ok=True)
    node.system.path(paths.KUBELET_DATA).symlink_to(node.system.path("/disk"))
    subprocess.run(["sync", "--file-system", node.system.path("/disk")], check=True)
    node.leave_free(55)
    stored = []
    error = node.take_output(path, chunks, store=lambda data: stored.extend(data) or SNAPSHOT)
    assert "no room for a clone" in error.problem and stored == chunks
    assert not list(Directory(node.system, path).work.iterdir())
