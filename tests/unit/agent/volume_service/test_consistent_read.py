"""Consistent reads of volumes on real ext4 and XFS disks, with real writers in real control groups."""

import json
import logging
import mmap
import os
import random
import re
import signal
import stat
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from nodebake.agent.host.files import write_atomic
from nodebake.agent.volume_service import consistent_read, containers
from nodebake.agent.volume_service.cloner import clone_space, cloning, freezer
from nodebake.agent.volume_service.cloner.clone import Clone
from nodebake.agent.volumes import file_copy, scan
from nodebake.protocol import paths
from nodebake.protocol.backups.claims import Kind
from tests.support.backup.local_volumes import container, is_frozen, wait
from tests.support.backup.reading_node import COUNTER, IDLE, new_node

pytestmark = [pytest.mark.slow, pytest.mark.needs("root")]

IGNORE_INODES = ("--ignore-inode", "--ignore-ctime")


@pytest.fixture
def node(tmp_path, monkeypatch):
    with new_node(tmp_path, monkeypatch, "ext4") as node:
        yield node


@pytest.fixture(params=["ext4", "xfs"])
def any_node(request, tmp_path, monkeypatch):
    with new_node(tmp_path, monkeypatch, request.param) as node:
        yield node


def counters(*directories):
    names = ("first", "second", "third")
    return [int((Path(directory) / name).read_bytes()[:16]) for directory in directories for name in names]


def is_one_moment(numbers):
    return numbers == sorted(numbers, reverse=True) and numbers[0] - numbers[-1] <= 1


def pauses(caplog):
    return [float(seconds) for seconds in re.findall(r"paused shop/db-0 for ([\d.]+) s", caplog.text)]


@pytest.mark.parametrize("name", ["data", "."], ids=["directory", "mount point"])
def test_a_busy_volume_is_copied_as_of_one_moment(any_node, caplog, name):
    caplog.set_level(logging.INFO)
    with container(any_node.system, any_node.disk / name, COUNTER) as group:
        any_node.during_read = lambda _: wait(lambda: not is_frozen(group), 0)
        first = any_node.copy(name)
        second = any_node.copy(name, first)
    for reading in (first, second):
        assert reading.kind == Kind.PAUSED_FILES
        assert is_one_moment(counters(reading.result))
    assert counters(second.result) > counters(first.result)
    assert [view.restic_options for view in any_node.views] == [("--force",), IGNORE_INODES]
    assert len(pauses(caplog)) == 2
    assert not any_node.clones()


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_clone_leaves_a_mount_point_as_it_was(any_node, monkeypatch, is_killed):
    before = set(any_node.disk.rglob("*"))
    with monkeypatch.context() as patch, clone_space.reserved(any_node.volume(".").directory):
        if is_killed:
            patch.setattr(clone_space, "_delete", lambda _: None)
    clone_space.sweep(any_node.system)
    assert set(any_node.disk.rglob("*")) == before


def test_a_container_with_a_subpath_is_paused_and_others_are_not(node):
    (node.disk / "data/part").mkdir()
    (node.disk / "database").mkdir()
    with (
        container(node.system, node.disk / "data/part", IDLE) as writer,
        container(node.system, node.disk / "data", IDLE, "ro"),
        container(node.system, node.disk / "database", IDLE),
        container(node.system, node.disk, IDLE),
    ):
        assert containers.writing_to(node.system, [node.disk / "data"]) == [
            containers.Container("shop", "db-0", node.system.path("/sys/fs/cgroup") / writer.name)
        ]


def test_the_volumes_of_a_group_share_one_pause_and_a_quiet_one_is_not_cloned(node, caplog):
    caplog.set_level(logging.INFO)
    volumes = [node.volume(name) for name in ("data", "log", "pictures")]
    (node.disk / "pictures/cat").write_text("cat")
    with container(node.system, node.disk / "data", COUNTER), container(node.system, node.disk / "log", COUNTER):
        readings = consistent_read.read_all(node.system, volumes, cloning.Pauses(20), node.read)
    assert [reading.kind for reading in readings] == [Kind.PAUSED_FILES, Kind.PAUSED_FILES, Kind.IDLE_FILES]
    assert len(pauses(caplog)) == 1


def test_a_quiet_volume_is_read_live_and_an_unchanged_one_not_at_all(node, monkeypatch):
    monkeypatch.setattr(scan, "QUIET_S", 0)
    (node.disk / "data/note").write_text("note")
    with container(node.system, node.disk / "data", IDLE):
        first = node.copy()
        second = node.copy(parent=first)
    assert (first.kind, first.is_empty) == (Kind.IDLE_FILES, False)
    assert [view.path for view in node.views] == [node.disk / "data"]
    assert (second.result, second.fingerprint) == ("", first.fingerprint)
    assert scan.fingerprint((node.disk / "data").rename(node.disk / "deleted")) == first.fingerprint


def test_a_job_that_writes_during_the_read_causes_a_clone(node):
    note = node.disk / "data/note"
    note.write_text("0")
    node.during_read = lambda _: note.write_text(str(len(node.views)))
    reading = node.copy()
    assert reading.kind == Kind.PAUSED_FILES
    assert Path(reading.result, "note").read_text() == "1"


def test_a_write_to_a_dirty_mapped_page_is_noticed(any_node):
    (any_node.disk / "data/table").write_bytes(bytes(4096))
    with (any_node.disk / "data/table").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[0] = 1
        reading = any_node.copy()
        for value in (2, 3):  # after a live read, and after a clone
            mapped[0] = value
            with container(any_node.system, any_node.disk / "data", IDLE):
                reading = any_node.copy(parent=reading)
            assert Path(reading.result, "table").read_bytes()[0] == value


def test_a_clone_makes_the_next_write_through_mmap_visible(any_node):
    (any_node.disk / "data/table").write_bytes(bytes(4096))
    with ExitStack() as stack:
        mapped = stack.enter_context(
            mmap.mmap(stack.enter_context((any_node.disk / "data/table").open("r+b")).fileno(), 0)
        )
        clone = new_clone(any_node, stack)
        for value in (1, 2):
            mapped[0] = value
            settle(clone)
            assert (clone.path / "table").read_bytes()[0] == value


def rewrite(data):
    times = (data / "a/file").stat()
    (data / "a/file").write_text("new")
    os.utime(data / "a/file", ns=(times.st_atime_ns, times.st_mtime_ns))


def swap(data):
    (data / "a").rename(data / "c")
    (data / "b").rename(data / "a")


@pytest.mark.parametrize("change", [rewrite, swap])
def test_restic_compares_inodes_if_a_file_has_kept_its_size_and_mtime(node, change):
    for name in "ab":
        write_atomic(node.disk / "data" / name / "file", name * 3)
        os.utime(node.disk / "data" / name / "file", (1, 1))
    first = node.copy()
    change(node.disk / "data")
    node.copy(parent=first)
    assert node.views[-1].restic_options == ()


def test_an_unknown_writer_never_gives_a_wrong_copy(node, monkeypatch):
    monkeypatch.setattr(containers, "writing_to", lambda *_: [])
    with container(node.system, node.disk / "data", COUNTER):
        reading = node.copy()
    if reading.kind == Kind.LIVE_FILES:
        assert "not one of the claim's containers" in reading.doubt
    else:  # a busy machine may have kept the writer waiting
        assert is_one_moment(counters(reading.result))


def test_without_a_pause_the_live_files_are_read_and_trusted_only_after_a_full_read(node, caplog):
    caplog.set_level(logging.INFO)
    with container(node.system, node.disk / "data", COUNTER):
        node.during_read = lambda _: (node.disk / "data/note").write_text(str(len(node.views)))
        first = node.copy(pause_s=0)
        second = node.copy(parent=first, pause_s=0)
    assert (second.kind, second.fingerprint) == (Kind.LIVE_FILES, "")
    assert "nodebake.local/backup-pause" in second.doubt
    assert "backup command" in second.doubt
    node.during_read = lambda _: None
    with container(node.system, node.disk / "data", IDLE):
        assert node.copy(parent=second, pause_s=0).kind == Kind.IDLE_FILES
    assert [view.restic_options for view in node.views] == [("--force",), (), (), ("--force",)]
    assert not pauses(caplog)


def test_without_a_pause_volumes_that_are_read_at_different_moments_are_not_consistent(node):
    def write_to_the_other_volume(view):
        other = "log" if view.volume.name == "pv-data" else "data"
        (node.disk / other / "note").write_text(str(len(node.views)))

    volumes = [node.volume("data"), node.volume("log")]
    node.during_read = write_to_the_other_volume
    with container(node.system, node.disk / "data", IDLE):
        readings = consistent_read.read_all(node.system, volumes, cloning.Pauses(0), node.read)
    assert [(reading.kind, reading.fingerprint) for reading in readings] == [(Kind.LIVE_FILES, "")] * 2


def test_a_second_pause_waits_until_the_probes_have_succeeded(node, monkeypatch):
    probe = {"exec": {}, "failureThreshold": 30, "periodSeconds": 2, "timeoutSeconds": 1}
    node.pod["spec"]["containers"][0]["livenessProbe"] = probe
    began_at = []
    paused = freezer.paused
    monkeypatch.setattr(freezer, "paused", lambda *words: began_at.append(time.monotonic()) or paused(*words))
    volumes = [node.volume("data"), node.volume("log")]
    node.during_read = lambda _: (node.disk / "log/note").touch()  # so the quiet volume needs a clone too
    with container(node.system, node.disk / "data", IDLE):
        (node.disk / "data/note").touch()
        readings = consistent_read.read_all(node.system, volumes, cloning.Pauses(20), node.read)
    assert [reading.kind for reading in readings] == [Kind.PAUSED_FILES] * 2
    assert began_at[1] - began_at[0] > 3


def test_a_strict_probe_prevents_the_pause(node):
    probe = {"exec": {}, "failureThreshold": 1, "periodSeconds": 10, "timeoutSeconds": 1}
    node.pod["spec"]["containers"][0]["livenessProbe"] = probe
    node.during_read = lambda _: (node.disk / "data/note").touch()
    with container(node.system, node.disk / "data", COUNTER):
        assert "failureThreshold in the probes of shop/db-0" in node.copy().doubt


def test_a_slow_trial_prevents_the_pause(node, monkeypatch, caplog):
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(file_copy, "update_data", lambda *_: time.sleep(0.04))
    monkeypatch.setattr(cloning, "_HOPELESS", 1)
    node.during_read = lambda _: (node.disk / "data/note").touch()
    with container(node.system, node.disk / "data", COUNTER):
        doubt = node.copy(pause_s=0.1).doubt
    assert "0.1 s are allowed" in doubt
    assert "trying again" not in caplog.text


def fill(disk, free_share):
    space = os.statvfs(disk)
    with (disk / "filler").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, int((space.f_bavail - free_share * space.f_blocks) * space.f_frsize))


def test_a_clone_keeps_its_distance_from_the_kubelets_threshold(node, monkeypatch):
    write_atomic(node.system.path("/etc/kubernetes/kubelet.yaml"), "evictionHard:\n  nodefs.available: 10%\n")
    node.system.path(paths.KUBELET_DATA).parent.mkdir(parents=True)
    node.system.path(paths.KUBELET_DATA).symlink_to(node.disk)
    monkeypatch.setattr(file_copy, "update_data", lambda *_: pytest.fail("the clone has begun"))
    node.during_read = lambda _: (node.disk / "data/note").touch()
    with container(node.system, node.disk / "data", COUNTER):
        fill(node.disk, 0.17)
        reading = node.copy()
    assert "no room" in reading.doubt
    assert "XFS" in reading.doubt
    assert not node.clones()


@pytest.mark.parametrize("cause", ["full disk", "pod"])
def test_a_damaged_clone_is_not_taken_for_a_copy(node, cause):
    def damage(view):
        (node.disk / "note").write_text(str(len(node.views)))
        if len(node.views) == 1 and cause == "pod":
            (node.disk / "lost+found/nodebake/clone/data/first").unlink()
        elif len(node.views) == 1:
            fill(node.disk, 0.01)
            wait(lambda: not (view.path / "first").stat().st_size)

    node.during_read = damage
    with container(node.system, node.disk, COUNTER):
        reading = node.copy(".")
    assert reading.kind == Kind.LIVE_FILES
    assert "the clone was lost" in reading.doubt


def test_a_lost_volume_fails_alone(node):
    volumes = [node.volume("data"), node.volume("log")]
    (node.disk / "data").rmdir()
    lost, other = consistent_read.read_all(node.system, volumes, cloning.Pauses(5), node.read)
    assert "the volume's data is gone" in str(lost)
    assert other.is_empty


def new_clone(node, stack, name="data"):
    directory = node.volume(name).directory
    return Clone(directory.path, directory.excluded, stack.enter_context(clone_space.reserved(directory)), stack)


def settle(clone):
    while True:
        scan.wait_for_tick(time.time_ns())
        clone.update(0, lambda: None)
        if not clone.changes:
            return


def described(top):
    """Return all that a restore keeps. Hard links have the same first name."""
    first_names = {}
    facts = {}
    for path in sorted([top, *top.rglob("*")]):
        status = path.stat(follow_symlinks=path == top)
        name = str(path.relative_to(top))
        facts[name] = [status.st_mode, status.st_uid, status.st_gid, status.st_mtime_ns]
        facts[name].append(first_names.setdefault(status.st_ino, name))
        if stat.S_ISLNK(status.st_mode):
            facts[name].append(path.readlink())
        else:
            facts[name].append({key: os.getxattr(path, key) for key in os.listxattr(path)})
        if stat.S_ISREG(status.st_mode):
            facts[name].append(path.read_bytes())
    return facts


def test_a_clone_follows_every_kind_of_change(any_node):
    steps = [
        "mkdir -p a/b c; echo 1 >a/b/f; echo 2 >c/g; ln c/g a/h; ln -s /etc s; echo 3 >$(printf '\\377\\001')",
        "chown -h 7:8 s a a/b/f .; chmod 2750 a; chmod 4711 a/b/f; head -c 300000 /dev/urandom >big",
        "echo more >>c/g; fallocate --punch-hole -o 8192 -l 200000 big; ln big big2",
        "rm a/h s; mv a/b s; echo 4 >a/b; mv c d; ln -s d c; truncate -s 100 big",
        "rm -r s big2; truncate -s 1M big; echo 5 >>d/g",
    ]
    data = any_node.disk / "data"
    with ExitStack() as stack:
        clone = new_clone(any_node, stack)
        for number, step in enumerate(steps):
            subprocess.run(["sh", "-ec", step], cwd=data, check=True)
            for name in os.listxattr(data / "a"):
                os.removexattr(data / "a", name)
            os.setxattr(data / "a", f"user.step{number}", b"value")
            settle(clone)
            assert described(clone.path) == described(data), step


def test_a_clone_follows_random_changes_inside_a_file(any_node, monkeypatch):
    monkeypatch.setattr(file_copy, "_PIECE_BYTES", 1 << 20)
    choice = random.Random(1)  # noqa: S311
    identities = set()
    with ExitStack() as stack:
        clone = new_clone(any_node, stack)
        file = stack.enter_context((any_node.disk / "data/table").open("w+b", buffering=0))
        for _ in range(25):
            for _ in range(choice.randrange(1, 6)):
                offset = choice.randrange(20 << 20)
                length = choice.choice([1, 5000, 3 << 20])
                action = choice.choice(["write", "write", "truncate", "--punch-hole", "--zero-range", "--keep-size"])
                if action == "write":
                    os.pwrite(file.fileno(), choice.randbytes(length), offset)
                elif action == "truncate":
                    file.truncate(offset)
                else:
                    subprocess.run(["fallocate", action, f"-o{offset}", f"-l{length}", file.name], check=True)
            settle(clone)
            is_equal = (clone.path / "table").read_bytes() == Path(file.name).read_bytes()
            assert is_equal
            identities.add(os.fstat(stack.enter_context((clone.path / "table").open()).fileno()).st_ino)
    assert len(identities) == 1, "a new clone of a fragmented file would take seconds"


def test_an_interrupted_update_is_repeated(node):
    (node.disk / "data/big").write_bytes(os.urandom(1 << 20))
    scan.wait_for_tick(time.time_ns())
    calls = iter(range(3))
    with ExitStack() as stack:
        clone = new_clone(node, stack)
        with pytest.raises(TimeoutError):
            clone.update(0, lambda: None if next(calls, None) is not None else raise_timeout())
        settle(clone)
        assert described(clone.path) == described(node.disk / "data")


def raise_timeout():
    raise TimeoutError


@pytest.mark.parametrize("any_node", ["xfs"], indirect=True)
def test_a_large_file_is_shared_in_pieces_and_may_shrink_meanwhile(any_node, monkeypatch):
    monkeypatch.setattr(file_copy, "_PIECE_BYTES", 1 << 16)
    big = any_node.disk / "data/big"
    big.write_bytes(os.urandom(1_000_000))
    calls = iter(range(100))
    with ExitStack() as stack:
        clone = new_clone(any_node, stack)
        clone.update(0, lambda: next(calls) == 5 and os.truncate(big, 200_001))
        assert big.stat().st_size == 200_001
        settle(clone)
        assert described(clone.path) == described(any_node.disk / "data")


def test_holes_take_no_space(any_node):
    with (any_node.disk / "data/sparse").open("wb") as file:
        for offset in (1 << 20, 60 << 30):
            os.pwrite(file.fileno(), b"data", offset)
    with ExitStack() as stack:
        clone = new_clone(any_node, stack)
        assert clone.update(0, lambda: None).size < 1 << 20
        assert (clone.path / "sparse").stat().st_size == (60 << 30) + 4
        assert (clone.path / "sparse").stat().st_blocks < 2048


@pytest.mark.parametrize("swapped", ["a", "lost+found/nodebake/clone/data/a", "lost+found"])
def test_a_link_in_place_of_a_directory_leads_nowhere(node, tmp_path, swapped):
    outside = tmp_path / "outside"
    write_atomic(outside / "secret", "secret")
    write_atomic(outside / "nodebake/clone/file", "precious")
    write_atomic(node.disk / "a/secret", "own")
    before = described(outside)
    with ExitStack() as stack:
        clone = new_clone(node, stack, ".")
        settle(clone)
        (node.disk / "a/secret").write_text("new")
        (node.disk / swapped).rename(node.disk / "moved" if swapped == "a" else node.disk / f"{swapped}.moved")
        (node.disk / swapped).symlink_to(outside)
        if swapped != "lost+found":  # otherwise the clone would contain itself
            with pytest.raises(NotADirectoryError) if "clone" in swapped else ExitStack():
                settle(clone)
        assert not any(path.read_text() == "secret" for path in clone.path.rglob("secret") if "a" not in path.parts)
    clone_space.sweep(node.system)
    assert described(outside) == before


def test_an_entry_that_has_become_a_link_or_a_device_is_not_opened(node):
    (node.disk / "data/link").symlink_to("/etc")
    os.mknod(node.disk / "data/device", stat.S_IFCHR, os.makedev(1, 3))
    with scan.opened(node.disk / "data") as top:
        assert scan.open_entry(top, "link", stat.S_IFDIR) is None
        assert scan.open_entry(top, "device", stat.S_IFREG) is None


def test_a_pause_ends_by_itself(node):
    with container(node.system, node.disk / "data", IDLE) as group, freezer.paused(node.system, [group], 1) as pause:
        assert is_frozen(group)
        wait(lambda: not is_frozen(group))
        with pytest.raises(freezer.TimeIsUp):
            wait(pause.check)


KILLED = """
import sys, time
from pathlib import Path
from nodebake.agent.host.system import System
from nodebake.agent.volume_service.cloner import clone_space
from nodebake.agent.volume_service.cloner import freezer
from nodebake.agent.volumes.directory import Directory
system = System(Path(sys.argv[1]))
with clone_space.reserved(Directory(system, "/disk/data")), freezer.paused(system, [Path(sys.argv[2])], 300):
    print(flush=True)
    time.sleep(300)
"""


def test_a_killed_process_leaves_no_pause_and_no_clone(node):
    node.volume()
    with container(node.system, node.disk / "data", IDLE) as group:
        command = [sys.executable, "-c", KILLED, node.system.root, group]
        with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as process:
            process.stdout.readline()
            clone_space.sweep(node.system)
            was_at_work = is_frozen(group) and node.clones()
            os.killpg(process.pid, signal.SIGKILL)
        assert was_at_work
        wait(lambda: not is_frozen(group))
    clone_space.sweep(node.system)
    assert not node.clones()


def test_a_tool_in_the_machines_own_mount_namespace_is_no_writer(node):
    bundle = node.system.path(containers.BUNDLES) / "tool"
    bundle.mkdir(parents=True)
    (bundle / "init.pid").write_text(str(os.getpid()))
    (bundle / "config.json").write_text(json.dumps({"annotations": dict.fromkeys(containers._POD, "tool")}))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(containers, "_cgroup", lambda *_: Path())
        assert containers.writing_to(node.system, [Path("/dev")]) == []
