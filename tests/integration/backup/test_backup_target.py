"""Upload backups with the payload's rclone, to SeaweedFS and to a mounted path."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.etcd import backup_target, backups, database, retention, target_owner, uploads, watchdog
from nodebake.agent.etcd.retention import Backup
from nodebake.agent.host import generations
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.builder.model.cluster import BackupTarget
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.updates.generation import Generation
from nodebake.protocol.updates.generation_record import GenerationRecord
from nodebake.protocol.updates.target import Build, ClusterTarget
from tests.lab.harness.outside import Host
from tests.support.backup import backup_programs, s3, s3_proxy

pytestmark = [pytest.mark.long, pytest.mark.needs("root", "ip", "nft")]


class Machine:
    """The disk of a control plane. Its backups are six hours apart, so the second is the first to expire."""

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
            self.clock += timedelta(hours=6)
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
        if time := uploads.last_time(self.system):
            assert time <= last_time


@pytest.fixture(scope="module")
def programs(module_path: Path) -> dict[str, str]:
    return backup_programs.unpack(module_path)


@pytest.fixture
def rclone(programs: dict[str, str]) -> str:
    return programs["rclone"]


@pytest.fixture
def mount(tmp_path: Path) -> Iterator[Path]:
    """A mount point, and beside it the two disks `a` and `b`, which attach() binds to it."""
    for disk in "ab":
        subprocess.run(["mount", "--mkdir", "-t", "tmpfs", "-o", "size=1m", "tmpfs", tmp_path / disk], check=True)
    (tmp_path / "mount").mkdir()
    yield tmp_path / "mount"
    for folder in filter(Path.is_mount, tmp_path.iterdir()):
        subprocess.run(["umount", folder], check=True)


def attach(mount: Path, disk: str | None) -> None:
    if mount.is_mount():
        subprocess.run(["umount", "--lazy", mount], check=True)
    if disk:
        subprocess.run(["mount", "--bind", mount.with_name(disk), mount], check=True)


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
    with backup_target.attached(machine.system) as attached:
        [fetched] = attached.download_present(["objects/missing", "installation"], tmp_path / "fetched")
        assert fetched.read_text() == "first\n"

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
    assert earlier_copies == machine.local() and len(first_copies - earlier_copies) == 1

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


def test_a_path_must_be_mounted_and_a_full_disk_deletes_nothing(rclone: str, mount: Path, tmp_path: Path) -> None:
    machine = Machine(tmp_path / "machine", BackupTarget(str(mount)), rclone)
    newest = machine.back_up(10)
    machine.fail_to_upload("is not mounted")
    attach(mount, "a")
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


@pytest.mark.parametrize("next_disk", [None, "b"])
def test_work_stays_on_its_disk_after_an_unmount(
    next_disk: str | None, programs: dict[str, str], mount: Path, tmp_path: Path
) -> None:
    machine = Machine(tmp_path / "machine", BackupTarget(str(mount)), programs["rclone"])
    attach(mount, "a")
    with backup_target.attached(machine.system) as target:
        attach(mount, next_disk)
        target.write("folder/file", "text")
        variables = target.restic_variables("direct") | {"RESTIC_PASSWORD": "word"}
        subprocess.run([programs["restic"], "--no-cache", "init"], env=variables, check=True)
        assert target.space().total == 1 << 20
    assert not list(mount.iterdir())
    assert {path.name for path in (tmp_path / "a/ha").iterdir()} == {"folder", "direct"}
    with pytest.raises(AgentError):
        target.write("late", "text")


def test_each_of_two_disks_gets_all_backups(rclone: str, mount: Path, tmp_path: Path) -> None:
    machine = Machine(tmp_path / "machine", BackupTarget(str(mount)), rclone)
    for disk in "aba":
        attach(mount, disk)
        if machine.local():
            line, [warning] = uploads.state(machine.system, machine.clock)
            assert line == "nothing uploaded since this disk was attached" and "disk lacks" in warning
        machine.back_up(2)
        machine.upload()
        assert machine.copies() == machine.local()

    attach(mount, "b")
    (mount / "ha/installation").write_text("another\n")
    before = machine.copies()
    with pytest.raises(AgentError, match="earlier installation"):
        uploads.upload(machine.system)
    assert machine.copies() == before and uploads.last_time(machine.system) == max(before).time


def test_a_target_that_hangs_blocks_no_later_upload(
    rclone: str, mount: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = Machine(tmp_path / "machine", BackupTarget(str(mount)), rclone)
    attach(mount, "a")
    machine.back_up(1)
    monkeypatch.setattr(watchdog, "_STALL_S", 4)
    os.mkfifo(tmp_path / "silent")
    machine.configure(BackupTarget(str(mount)), "sh", "-c", f'exec "$@" < {tmp_path}/silent', "sh", rclone)
    machine.fail_to_upload("no progress for 4 s")
    machine.configure(BackupTarget(str(mount)), rclone)
    machine.upload()

    (tmp_path / "large").write_bytes(bytes(900_000))
    machine.rclone("copyto", "--bwlimit=150k", "--buffer-size=0", str(tmp_path / "large"), "target:slow")


def test_after_an_update_the_timer_lets_the_claims_go_first(
    rclone: str, mount: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def confirm_plan() -> int:
        sequence = int(machine.clock.timestamp()) + 1
        target = replace(ClusterTarget.first(Build(Generation(2))), sequence=sequence)
        generations.remember(machine.system, GenerationRecord(target=target))
        return sequence

    machine = Machine(tmp_path / "machine", BackupTarget(str(mount)), rclone)
    monkeypatch.setattr(uploads, "datetime", Mock(now=lambda _: machine.clock))
    monkeypatch.setattr(backups, "create", lambda _: machine.back_up(1))
    attach(mount, "a")
    machine.back_up(1)
    machine.upload()
    before = machine.local()
    plan = confirm_plan()
    machine.back_up(1)
    assert uploads.upload(machine.system, may_wait=True) == max(before) and machine.copies() == before

    for _ in range(2):
        uploads.complete_pair(machine.system, plan, Mock())
        assert len(machine.copies()) == 3
    machine.back_up(1)
    assert uploads.upload(machine.system, may_wait=True) == max(machine.local())

    confirm_plan()  # whose claims never arrive
    machine.back_up(3)
    assert uploads.upload(machine.system, may_wait=True) == max(machine.local())


def test_a_bucket_with_sse_kms_takes_intact_uploads_and_refuses_damaged_ones(
    programs: dict[str, str], network: Host, server: s3.Server, tmp_path: Path
) -> None:
    damage = tmp_path / "damage"
    (tmp_path / "password").write_text(s3.PASSWORD)
    bucket = BackupTarget(None, "http://127.0.0.1:8000/backups/site", "us-east-1", s3.USER, tmp_path / "password")
    machine = Machine(tmp_path / "machine", bucket, *network.command(programs["rclone"]))
    command = network.command(sys.executable, "-P", s3_proxy.__file__, server.url, server.ca, "8000", damage)
    with subprocess.Popen(command, stdout=subprocess.PIPE) as proxy:
        try:
            assert proxy.stdout.readline()
            newest = machine.back_up(2)
            machine.upload()
            copy = uploads.download(machine.system, f"control-1/{newest.name}", tmp_path)
            assert copy.read_bytes() == newest.read_bytes()

            damage.touch()
            machine.back_up(1)
            machine.fail_to_upload("BadDigest")
            assert max(machine.local()) not in machine.copies()
            damage.unlink()

            name = machine.set_aside(machine.clock)
            assert newest.name in machine.rclone("lsf", f"target:{name}/control-1")
        finally:
            proxy.kill()
