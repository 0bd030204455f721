"""Test when the cache remembers the digest of a file from one run to the next, and when it reads the file again."""

import hashlib
import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from io import BufferedReader
from pathlib import Path

import pytest

from nodebake.builder.sources import cache
from nodebake.builder.sources.cache import Cache
from nodebake.builder.util import hashing
from nodebake.builder.util.filecopy import CHUNK

DATA = bytes(CHUNK)
SHA256 = hashlib.sha256(DATA).hexdigest()


@dataclass
class Host:
    """A build host with one cached file, and a clock that the test sets."""

    root: Path
    patch: pytest.MonkeyPatch
    reads: int = 0

    @property
    def file(self) -> Path:
        return Cache(self.root).path(SHA256)

    def set_age(self, seconds: float) -> None:
        changed = self.file.stat().st_ctime
        self.patch.setattr(time, "time", lambda: changed + seconds)

    def run(self) -> str:
        """Return the file's digest as a new process does."""
        self.patch.setattr(hashing, "_digests", {})
        return Cache(self.root).digest_of(self.file)


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    host = Host(tmp_path / "cache", monkeypatch)
    host.file.parent.mkdir(parents=True)
    host.file.write_bytes(DATA)
    host.file.chmod(0o644)
    host.set_age(60)
    with host.file.open("rb") as file:
        if not hashing.shows_changes(file.fileno()):
            pytest.skip("the temporary directory is not on ext4, XFS, Btrfs or tmpfs")
    file_digest = hashlib.file_digest

    def counting(file: BufferedReader, algorithm: str) -> object:
        host.reads += 1
        return file_digest(file, algorithm)

    monkeypatch.setattr(hashlib, "file_digest", counting)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return host


def test_an_unchanged_file_is_read_once(host: Host) -> None:
    assert [host.run(), host.run()] == [SHA256, SHA256]
    assert Cache(host.root).find(SHA256) == host.file
    assert host.reads == 1


def test_a_change_that_keeps_size_and_modification_time_is_rejected(host: Host) -> None:
    host.run()
    before = host.file.stat()
    host.file.write_bytes(b"x" + DATA[1:])
    os.utime(host.file, ns=(before.st_atime_ns, before.st_mtime_ns))
    while host.file.stat().st_ctime_ns == before.st_ctime_ns:  # the kernel's clock ticks every few milliseconds
        os.utime(host.file, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert host.run() != SHA256
    assert Cache(host.root).find(SHA256) is None


def forge_note(host: Host) -> None:
    [note] = (host.root / "digests").iterdir()
    note.write_text(note.read_text().replace(SHA256, "ab" * 32))


def reboot(host: Host) -> None:
    (host.root / "boot_id").write_text("another boot")
    host.patch.setattr(cache, "_BOOT_ID", host.root / "boot_id")


def wait_a_day(host: Host) -> None:
    host.set_age(60 + 86400)


def lose_key(host: Host) -> None:
    host.patch.setenv("XDG_STATE_HOME", str(host.root.parent / "other"))


@pytest.mark.parametrize("event", [forge_note, reboot, wait_a_day, lose_key])
def test_an_event_ends_the_note(host: Host, event: Callable[[Host], None]) -> None:
    host.run()
    event(host)
    assert [host.run(), host.run()] == [SHA256, SHA256]
    assert host.reads == 2


def just_written(host: Host) -> None:
    host.set_age(1)


def writable_by_group(host: Host) -> None:
    host.file.chmod(0o664)


def of_another_user(host: Host) -> None:
    if os.geteuid() == 0:
        os.chown(host.file, 4711, -1)
    else:
        host.patch.setattr(os, "geteuid", lambda: 4711)


def without_room_for_notes(host: Host) -> None:
    (host.root / "digests").write_text("not a directory")


@pytest.mark.parametrize("condition", [just_written, writable_by_group, of_another_user, without_room_for_notes])
def test_some_files_are_read_in_each_run(host: Host, condition: Callable[[Host], None]) -> None:
    condition(host)
    assert [host.run(), host.run()] == [SHA256, SHA256]
    assert host.reads == 2


def test_the_times_of_other_file_systems_are_not_trusted(monkeypatch: pytest.MonkeyPatch) -> None:
    later = time.time() + 60
    monkeypatch.setattr(time, "time", lambda: later)
    with Path("/proc/uptime").open("rb") as file:  # its content changes, and its times do not
        assert not hashing.shows_changes(file.fileno())
