"""Upload backups with the payload's rclone, to SeaweedFS and to a mounted path."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from nodebake.agent.etcd import backup_target, backups, database, retention, target_owner, uploads
from nodebake.agent.etcd.retention import Backup
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.builder.model.cluster import BackupTarget
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from tests.lab.outside import Host
from tests.support import backup_programs, s3

pytestmark = [pytest.mark.long, pytest.mark.needs("root", "ip", "nft")]


class Machine:
    """The disk of a control plane. Its backups are a minute apart, so retention keeps the first and the last eight."""

    def __init__(self, root: Path, target: BackupTarget, *rclone: str) -> None:
        self.system = System(root)
        self.clock = datetime(2027, 1, 1, tzinfo=UTC)
        write_atomic(self.system.path(paths.NODE_JSON), json.dumps({"cluster": "ha", "node": "control-1"}))
        self.system.path(paths.ETCD_BACKUPS).mkdir(parents=True)
        self.configure(target, *rclone)

    def configure(self, target: BackupTarget, *rclone: str) -> None:
        backup_programs.configure(self.system, target, {"rclone": rclone[-1]}, *rclone[:-1])

    def back_up(self, count: int, cluster_id: int = 0xA, installation: str = "first") -> Path:
        for _ in range(count):
            self.clock += timedelta(minutes=1)
            backup = retention.next_backup(self.local(), self.clock, cluster_id, is_before_update=False)
            file = self.system.path(paths.ETCD_BACKUPS) / backup.name
            write_atomic(file, os.urandom(10_000))
            backups._write_description(file, database.Contents(), installation)
            backups.prune(self.system, budget=1e9)
        return file

    def local(self) -> set[Backup]:
        return set(backups.listed(self.system))

    def copies(self) -> set[Backup]:
        return {copy.backup for copy in uploads.listed(self.system)}

    def rclone(self, *arguments: str) -> str:
        with backup_target.attached(self.system) as target:
            return target.rclone("test", *arguments)

    def set_aside(self, now: datetime) -> str:
        with backup_target.attached(self.system) as target:
            return target_owner.set_aside(target, now)

    def upload(self) -> None:
        uploads.upload(self.system)
        assert uploads.state(self.system, self.clock) == (f"the newest upload is {max(self.local()).name}", [])

    def fail_to_upload(self, reason: str) -> None:
        last_time = uploads.last_time(self.system)
        with pytest.raises(AgentError, match=reason) as caught:
            uploads.upload(self.system)
        _, [warning] = uploads.state(self.system, self.clock)
        assert caught.value.problem in warning and s3.PASSWORD not in warning
        assert uploads.last_time(self.system) == last_time


@pytest.fixture(scope="module")
def rclone(module_path: Path) -> str:
    return backup_programs.unpack(module_path)["rclone"]


@pytest.fixture
def network() -> Iterator[Host]:
    with closing(Host()) as host:
        yield host


@pytest.fixture
def server(network: Host, tmp_path: Path) -> Iterator[s3.Server]:
    with closing(s3.Server(tmp_path / "server", "127.0.0.1", network.command())) as started:
        yield started


def test_a_bucket_loses_nothing_to_faults_or_to_a_new_cluster(
    rclone: str, network: Host, server: s3.Server, tmp_path: Path
) -> None:
    (tmp_path / "right").write_text(s3.PASSWORD)
    (tmp_path / "wrong").write_text(f"{s3.PASSWORD}x")
    target = BackupTarget(None, server.url, "us-east-1", s3.USER, tmp_path / "right")
    trusting = network.command("env", f"SSL_CERT_FILE={server.ca}", rclone)
    machine = Machine(tmp_path / "machine", target, *trusting)
    machine.back_up(9)
    machine.upload()
    first_copies = machine.local()

    newest = machine.back_up(2)
    server.set_reachable(False)
    machine.fail_to_upload("connection refused")
    server.set_reachable(True)
    machine.configure(replace(target, password_file=tmp_path / "wrong"), *trusting)
    machine.fail_to_upload("SignatureDoesNotMatch")
    machine.configure(replace(target, url=server.url.replace("backups", "other")), *trusting)
    machine.fail_to_upload("AccessDenied|directory not found")
    machine.configure(target, *network.command(rclone))
    machine.fail_to_upload("unknown authority")
    machine.configure(target, *trusting)
    assert machine.copies() == first_copies

    machine.upload()
    earlier_copies = machine.copies()
    assert earlier_copies == machine.local() and len(first_copies - earlier_copies) == 2

    content = newest.read_bytes()
    shutil.rmtree(newest.parent)
    assert uploads.upload(machine.system) is None
    machine.back_up(2, cluster_id=0xB, installation="second")
    machine.fail_to_upload("earlier installation, from which the site can be restored")
    assert machine.copies() == earlier_copies
    of_empty_cluster = machine.local()
    machine.back_up(2, cluster_id=0xC)
    machine.upload()
    assert machine.copies() == earlier_copies | (machine.local() - of_empty_cluster)
    assert uploads.download(machine.system, f"control-1/{newest.name}", tmp_path).read_bytes() == content
    with pytest.raises(AgentError, match="nodebake backup list"):
        uploads.download(machine.system, "../other", tmp_path)

    all_copies = machine.copies()
    name = machine.set_aside(machine.clock)
    assert len(machine.rclone("lsf", f"target:{name}/control-1").split()) == len(all_copies)
    machine.back_up(1, cluster_id=0xD, installation="third")
    machine.upload()
    assert machine.copies() == {max(machine.local())}


def test_an_interrupted_start_over_keeps_the_earlier_backups_together(
    rclone: str, network: Host, server: s3.Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "password").write_text(s3.PASSWORD)
    target = BackupTarget(None, server.url, "us-east-1", s3.USER, tmp_path / "password")
    machine = Machine(tmp_path / "machine", target, *network.command("env", f"SSL_CERT_FILE={server.ca}", rclone))
    newest = machine.back_up(3)
    machine.upload()
    before = machine.rclone("lsf", "--recursive", "--files-only", "target:").split()
    run = backup_target.Target.rclone

    def move_one_file(target: backup_target.Target, action: str, *arguments: str) -> str:
        if arguments[0] != "move":
            return run(target, action, *arguments)
        run(target, action, "move", f"--include={newest.name}", *arguments[-2:])
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(backup_target.Target, "rclone", move_one_file)
        machine.set_aside(machine.clock)
    machine.fail_to_upload("start-over` has not finished")
    name = machine.set_aside(machine.clock + timedelta(hours=1))
    after = machine.rclone("lsf", "--recursive", "--files-only", "target:").split()
    assert sorted(after) == sorted(path.replace("ha", name, 1) for path in before)
    assert machine.rclone("cat", f"target:{name}/installation") == "first\n"
    machine.upload()


def test_a_path_must_be_mounted_and_a_full_disk_deletes_nothing(rclone: str, tmp_path: Path) -> None:
    mount = tmp_path / "mount"
    mount.mkdir()
    machine = Machine(tmp_path / "machine", BackupTarget(str(mount)), rclone)
    newest = machine.back_up(9)
    machine.fail_to_upload("is not mounted")
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", mount], check=True)
    try:
        machine.upload()
        copy = mount / "ha/control-1" / newest.name
        content = newest.read_bytes()
        for damaged in (copy, newest):
            damaged.write_bytes(content[:100])
            machine.upload()
            assert copy.read_bytes() == content

        first_copies = machine.copies()
        neighbour = shutil.copytree(copy.parent, mount / "ha/control-2")
        (mount / "filler").write_bytes(bytes(shutil.disk_usage(mount).free))
        machine.back_up(1)
        machine.fail_to_upload("remaining disk space")
        assert all(copy.with_name(backup.name).exists() for backup in first_copies)
        (mount / "filler").unlink()
        machine.upload()
        assert {retention.parse_name(file.name) for file in copy.parent.iterdir()} == machine.local()
        assert {retention.parse_name(file.name) for file in neighbour.iterdir()} == first_copies
    finally:
        subprocess.run(["umount", mount], check=True)
