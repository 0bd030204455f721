"""A node's limits on a real XFS. test_claim_limits.py runs these cases. Only the API server is a stand-in."""

import errno
import json
import os
import shutil
import subprocess
import time
import uuid
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.volume_service import containers, holds, replacement
from nodebake.agent.volume_service.limits import limiter, projects
from nodebake.agent.volumes import set_aside, swap
from nodebake.agent.volumes.directory import Directory, LocalVolume
from nodebake.agent.volumes.space_report import Usage
from nodebake.builder.addons.storage import objects
from nodebake.protocol.kubernetes.volume_sizes import LIMITED
from tests.support.backup.local_volumes import container, wait

MIB = 1 << 20
CLAIMS = "/srv/volumes/claims"
# Like a mail server, it creates each file in one directory, and renames it into another.
RENAMER = """
import itertools, os
print(flush=True)
for number in itertools.count():
    open(f"tmp/{number}", "w").close()
    if number:
        os.rename(f"tmp/{number - 1}", "last")
"""


class Node:
    """A machine, and the PersistentVolumes of its pods."""

    def __init__(self, system: System) -> None:
        self.system = system
        self.volumes: dict[str, LocalVolume] = {}
        self.manifests: dict[str, object] = {}
        self.limiter = limiter.Limiter(system, lambda: dict(self.volumes))

    def exchange(self, method: str, path: str) -> Mock:
        return Mock(checked=lambda: json.dumps(self.manifests[Path(path).name.partition("?")[0]]))

    def provision(self, name: str, size: str = "8Mi", *, is_old: bool = False) -> Path:
        uid = f"pvc-{uuid.uuid4()}"
        self.volumes[name] = LocalVolume(
            uid, "worker-1", f"{CLAIMS}/{uid}_shop_{name}", 1 if is_old else int(time.time())
        )
        self.resize(name, size, is_limited=not is_old)
        path = self.system.path(self.volumes[name].path)
        path.mkdir()
        return path

    def resize(self, name: str, size: str, *, is_limited: bool = True) -> None:
        metadata = {"annotations": {LIMITED: "true"}} if is_limited else {}
        self.manifests[self.volumes[name].name] = {"metadata": metadata, "spec": {"capacity": {"storage": size}}}

    def usage(self, name: str) -> Usage:
        self.limiter.reconcile()
        return next(usage for usage in self.limiter.usages if usage.claim == name)

    def restore(self, name: str, mebibytes: int, subdirectory: str = "") -> Path:
        """Replace the data with one file and a link, and return the old data."""

        def fill(new: Path) -> list[str]:
            new.mkdir(exist_ok=True)
            write(new / "restored", mebibytes)
            (new / "link").symlink_to("restored")
            return []

        return Path(replacement.replace_data(self.system, self.volumes[name], subdirectory, fill).replaced[0])


def write(file: Path, mebibytes: int) -> None:
    with file.open("r+b" if file.exists() else "wb") as opened:
        for _ in range(8 * mebibytes):  # XFS needs room for one write before it releases the blocks of a clone
            opened.write(b"x" * (MIB // 8))
        os.fsync(opened.fileno())


def assert_full(file: Path, mebibytes: int) -> None:
    with pytest.raises(OSError) as failure:
        write(file, mebibytes)
    assert failure.value.errno == errno.ENOSPC


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    image = tmp_path / "image"
    subprocess.run(["mkfs.xfs", "-q", "-d", f"file,name={image},size=400m"], check=True)
    node = Node(System(tmp_path))
    subprocess.run(["mount", "--mkdir", "-o", "loop,prjquota", image, node.system.path("/srv")], check=True)
    node.system.path(CLAIMS).mkdir(parents=True)
    write_atomic(node.system.path("/etc/tmpfiles.d/nodebake-worker.conf"), f"d {CLAIMS} 0700 root root -\n")
    monkeypatch.setattr(limiter, "connect_as_node", lambda _: nullcontext(node))
    monkeypatch.setattr(limiter, "_CHECK_S", 0)
    monkeypatch.setattr(limiter, "_ASK_S", 0)
    monkeypatch.setattr(containers, "pods_of", lambda *_: [])
    yield node
    subprocess.run(["umount", node.system.path("/srv")], check=True)
    image.unlink()


def test_a_full_claim_stops_only_itself_until_it_is_enlarged(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limiter, "_ASK_S", 3600)
    full = node.provision("full")
    neighbour = node.provision("neighbour")
    assert node.usage("full") == Usage("full", 0, 8 * MIB)
    assert shutil.disk_usage(full).total == 8 * MIB
    (full / "deep").mkdir()
    write(full / "deep/first", 7)
    assert node.usage("full").percent == 87
    assert_full(full / "second", 2)
    write(neighbour / "file", 6)
    assert holds.inspect(node.system, node.volumes["full"]).usable_bytes > 100 * MIB
    node.resize("full", "16Mi")
    assert node.usage("full").limit == 16 * MIB
    write(full / "second", 8)


def test_a_new_claim_gets_its_limit_although_its_pod_was_faster(node: Node) -> None:
    path = node.provision("db")
    write(path / "file", 12)
    assert node.usage("db").limit == 8 * MIB
    assert_full(path / "more", 1)


def test_an_old_claim_gets_a_limit_when_it_is_large_enough(node: Node) -> None:
    path = node.provision("old", is_old=True)
    (path / "tmp").mkdir()
    write(path / "file", 20)
    (path / "link").symlink_to("file")
    os.lchown(path / "link", 70, 71)
    assert node.usage("old").limit == 0
    node.resize("old", "16Mi")
    assert node.usage("old").limit == 0
    node.resize("old", "32Mi")
    assert node.usage("old") == Usage("old", 20 * MIB, 32 * MIB)
    link = (path / "link").rename(path / "tmp/link")
    assert (link.readlink(), link.lstat().st_uid, link.lstat().st_gid) == (Path("file"), 70, 71)
    assert_full(path / "tmp/more", 13)


def test_a_running_pod_can_rename_files_while_its_claim_gets_a_limit(node: Node) -> None:
    path = node.provision("mail", is_old=True)
    for name in (*range(100), "tmp"):
        (path / str(name)).mkdir()

    def newest() -> int:
        return max((int(file.name) for file in (path / "tmp").iterdir()), default=0)

    with container(node.system, path, RENAMER) as group:
        node.resize("mail", "16Mi")
        assert node.usage("mail").limit == 16 * MIB
        last = newest()
        wait(lambda: newest() > last + 10)
        assert (group / "cgroup.procs").read_text()


def test_clones_and_replaced_data_do_not_count(node: Node) -> None:
    path = node.provision("db")
    node.usage("db")
    write(path / "file", 6)
    volume = node.volumes["db"]
    holds.hold(node.system, volume)
    [clone] = replacement.set_clone_aside(node.system, volume).replaced
    holds.release(node.system, volume)
    write(path / "file", 6)  # each block is shared with the clone
    assert node.usage("db").used < 7 * MIB
    replaced = node.restore("db", 5)
    assert node.usage("db") == Usage("db", 5 * MIB, 8 * MIB)
    (path / "link").rename(path / "renamed")
    node.resize("db", "10Mi")
    for earlier in (replaced, Path(clone)):
        replacement.replace_data(node.system, volume, "", None, earlier=earlier.name)
        usage = node.usage("db")
        assert (usage.used // MIB, usage.limit) == (6, 10 * MIB)
        assert_full(path / "more", 5)


def test_restored_data_that_exceeds_its_claim_has_no_limit_until_it_is_enlarged(node: Node) -> None:
    path = node.provision("db")
    write(path / "file", 1)
    node.usage("db")
    node.restore("db", 12)
    assert node.usage("db").limit == 0
    write(path / "more", 4)
    (path / "restored").unlink()
    assert node.usage("db").limit == 0
    node.resize("db", "9Mi")
    assert node.usage("db").limit == 9 * MIB


def test_a_part_of_a_full_claim_is_restored(node: Node) -> None:
    path = node.provision("db")
    node.usage("db")
    (path / "a/data").mkdir(parents=True)
    assert_full(path / "a/data/file", 9)
    replaced = node.restore("db", 3, "a/data")
    assert node.usage("db") == Usage("db", 3 * MIB, 8 * MIB)
    replacement.replace_data(node.system, node.volumes["db"], "", None, earlier=replaced.name)
    assert (path / "a/data/file").exists() and node.usage("db").used > 6 * MIB


def test_the_data_of_a_deleted_claim_returns_to_a_smaller_one(node: Node) -> None:
    path = node.provision("db", "16Mi")
    node.usage("db")
    assert_full(path / "file", 17)
    inode = (path / "file").stat().st_ino
    subprocess.run(["sh", "-c", objects._TEARDOWN], env={**os.environ, "VOL_DIR": str(path)}, check=True)
    path = node.provision("db")
    assert node.usage("db") == Usage("db", 0, 8 * MIB)
    [entry] = set_aside.scan(node.system)
    replacement.replace_data(node.system, node.volumes["db"], "", None, earlier=entry.name, origin=entry.volume)
    assert (path / "file").stat().st_ino == inode and node.usage("db").limit == 0
    write(path / "more", 4)


def test_version_0_5_can_restore_a_part_after_a_rollback(node: Node) -> None:
    """That version runs the same Swap.finish(), and knows no projects."""
    path = node.provision("db")
    node.usage("db")
    (path / "a/data").mkdir(parents=True)
    directory = Directory(node.system, node.volumes["db"].path)
    directory.hold()
    (directory.work / "new").mkdir()
    record = swap.Swap.begin(directory, "new", "a/data")
    with pytest.raises(OSError, match="cross-device"):
        record.finish(directory)
    projects.dissolve_all(node.system)
    record.finish(directory)
    holds.release_directory(directory, 1)
    write(path / "file", 7)
    write(path / "a/data/file", 7)
    (path / "file").unlink()
    assert node.usage("db") == Usage("db", 7 * MIB, 8 * MIB)  # after the next update


def test_a_project_of_the_administrator_is_left_alone(node: Node) -> None:
    subprocess.run(["xfs_io", "-c", "chproj 7", "-c", "chattr +P", node.system.path(CLAIMS)], check=True)
    node.provision("db")
    node.limiter.reconcile()
    assert not node.limiter.usages
