"""Tell damage from an outage, and delete from a bucket with object lock. The programs are real. No API server runs."""

import os
import shlex
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.backup_store import maintenance, repair, repository_files
from nodebake.agent.backup_store.index import Contents
from nodebake.agent.backup_store.repository import Repository
from nodebake.agent.etcd import backup_target, target_owner
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.builder.model.cluster import BackupTarget
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from tests.lab.harness.outside import Host
from tests.support.backup import backup_programs, s3
from tests.support.backup.copy_site import mounted, new_key

pytestmark = [pytest.mark.long, pytest.mark.needs("root", "ip", "nft", "age", "curl")]

UID = "01234567-0123-0123-0123-0123456789ab"


@pytest.fixture(scope="module")
def programs(module_path: Path) -> dict[str, str]:
    return backup_programs.unpack(module_path)


@pytest.fixture(scope="module")
def locked_server(module_path: Path) -> Iterator[tuple[s3.Server, list[str]]]:
    with closing(Host()) as host, closing(s3.Server(module_path / "server", "127.0.0.1", host.command())) as server:
        server.lock_objects()
        yield server, host.command("env", f"SSL_CERT_FILE={server.ca}")


@contextmanager
def with_one_copy(folder: Path, location: BackupTarget, programs: dict[str, str], *prefix: str) -> Iterator[Repository]:
    system = System(folder / "machine")
    write_atomic(system.path(paths.NODE_JSON), f'{{"cluster": "site-{os.urandom(4).hex()}", "node": "control-1"}}')
    write_atomic(system.path(paths.ETCD_BACKUP_KEY), new_key())
    backup_programs.configure(system, location, programs, *prefix)
    with backup_target.attached(system) as target:
        contents = Contents(target, Mock())
        repository = contents.keys[-1].of_claim(target, UID)
        repair.prepare(contents, repository, is_unfinished=False)
        repository.save([b"first"], "data", {})
        yield repository


@pytest.fixture
def on_disk(programs: dict[str, str], tmp_path: Path) -> Iterator[Repository]:
    with mounted(tmp_path / "mount") as location, with_one_copy(tmp_path, location, programs) as repository:
        yield repository


@pytest.fixture
def in_bucket(programs: dict[str, str], locked_server, tmp_path: Path) -> Iterator[Repository]:
    server, prefix = locked_server
    (tmp_path / "password").write_text(s3.PASSWORD)
    location = BackupTarget(None, server.url, "us-east-1", s3.USER, tmp_path / "password")
    with with_one_copy(tmp_path, location, programs, *prefix) as repository:
        yield repository


def contents_of(repository: Repository) -> Contents:
    return Contents(repository.target, Mock())


def directory_of(repository: Repository) -> Path:
    return Path(repository.target.restic_variables(repository.name)["RESTIC_REPOSITORY"])


def assert_begins_again(repository: Repository) -> None:
    """The check finds the damage, and the next copy gets a new repository. The old files are kept."""
    old_files = {name.removeprefix(repository.name) for name in repository.target.find(f"{repository.name}/**")}
    repair.check(contents_of(repository), repository, "1/28")
    assert repository.name in contents_of(repository).index.damaged
    repair.prepare(contents_of(repository), repository, is_unfinished=False)
    repository.save([b"second"], "data", {})
    with repository.dump("latest", "data") as stream:
        assert stream.read() == b"second"
    [renamed] = contents_of(repository).unreadable
    assert {name.removeprefix(renamed) for name in repository.target.find(f"{renamed}/**")} == old_files


@pytest.mark.parametrize(
    ("pattern", "size"), [("config", 0), ("config", 10), ("config", 100), ("keys/*", 0), ("keys/*", None)]
)
def test_a_repository_with_a_damaged_config_or_key_is_replaced(on_disk: Repository, pattern: str, size) -> None:
    [file] = directory_of(on_disk).glob(pattern)
    if size is None:
        file.unlink()
    else:
        os.truncate(file, size)
    assert_begins_again(on_disk)


def test_a_short_outage_is_no_damage(on_disk: Repository, programs: dict[str, str], tmp_path: Path) -> None:
    """The files are away only while the first restic runs, as on a share that was disconnected."""
    directory = directory_of(on_disk)
    away = tmp_path / "mount/away"
    script = f"""#!/bin/sh
        mkdir {tmp_path}/once 2>/dev/null && mv {directory} {away} && trap 'mv {away} {directory}' EXIT
        {shlex.quote(programs["restic"])} "$@"
    """
    write_atomic(on_disk.target.system.path(f"{paths.PROGRAMS}/restic"), script, mode=0o755)
    repair.check(contents_of(on_disk), on_disk, "1/1")
    assert (tmp_path / "once").exists() and not contents_of(on_disk).index.damaged
    (tmp_path / "once").rmdir()
    with pytest.raises(AgentError, match="restic repair failed"):
        repair.prepare(contents_of(on_disk), on_disk, is_unfinished=True)
    assert not contents_of(on_disk).unreadable and len(on_disk.snapshots()) == 1


def test_a_bucket_that_is_down_or_refuses_the_key_is_not_damaged(in_bucket: Repository, locked_server) -> None:
    def assert_fails() -> None:
        with pytest.raises(AgentError, match="cannot"):
            repair.check(contents, in_bucket, "1/1")
        with pytest.raises(AgentError, match="cannot"):
            repair.prepare(contents, in_bucket, is_unfinished=True)
        contents.change.assert_not_called()

    server, _ = locked_server
    contents = contents_of(in_bucket)
    contents.change = Mock()
    configuration = in_bucket.target.system.path(paths.BACKUP_TARGET)
    right = configuration.read_text()
    configuration.write_text(right.replace(s3.PASSWORD, "wrong"))
    assert_fails()
    configuration.write_text(right)
    server.set_reachable(False)
    try:
        assert_fails()
    finally:
        server.set_reachable(True)
    assert in_bucket.check("1/1") is None and not contents_of(in_bucket).unreadable


def test_data_that_is_stored_twice_is_noticed(on_disk: Repository, tmp_path: Path) -> None:
    assert not on_disk.has_duplicates()
    [index] = directory_of(on_disk).glob("index/*")
    hidden = index.move_into(tmp_path)
    (tmp_path / "same").write_bytes(b"first")
    on_disk.run("backup", str(tmp_path / "same"))
    hidden.move(index)
    assert on_disk.has_duplicates()


def test_a_bucket_with_object_lock_allows_each_deletion_and_rename(
    in_bucket: Repository, locked_server, tmp_path
) -> None:
    server, _ = locked_server
    target = in_bucket.target
    in_bucket.save([os.urandom(1 << 20)], "data", {})
    in_bucket.run("forget", "latest")
    with repository_files.opened(target, in_bucket.name, is_writable=True) as storage:  # as for a node
        storage.add("locks/node", [b"lock"])
        assert storage.size("config") and storage.listing("locks") == {"locks/node": 4}
        storage.remove("locks/node")
        assert storage.listing("locks") == {}
    maintenance.prune(contents_of(in_bucket), in_bucket)
    assert sum(target.sizes(f"{in_bucket.name}/**").values()) < 1 << 20

    (tmp_path / "empty").touch()
    target.upload(tmp_path / "empty", f"{in_bucket.name}/config")
    assert_begins_again(in_bucket)

    versions = server.versions()
    maintenance.of_cluster(contents_of(in_bucket), [], is_thorough=False)  # the claim has been deleted
    assert target.find(f"{in_bucket.name}/**") == []
    assert any(name.endswith(f"{in_bucket.name}/config") for name in versions) and versions <= server.versions()

    target.write("installation", "first")
    target.write("expired", "backup")
    target.delete(["expired"])
    assert target.read("expired") == "" and not target.find("expired")
    files = target.find("**")
    name = target_owner.set_aside(target, datetime.now(UTC))
    assert target.find("**") == []
    assert sorted(target.rclone("list", "lsf", "--recursive", "--files-only", f"target:{name}/").split()) == sorted(
        files
    )
