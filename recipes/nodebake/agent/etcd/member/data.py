"""The data folder of this machine's member. A power failure leaves either the old or the new data.

Only start-etcd moves the folder, while etcd is stopped. Other programs stage new data and stop etcd, and systemd then
runs start-etcd again.
"""

from __future__ import annotations

import fcntl
import json
import logging
import os
import secrets
import select
import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from pathlib import Path

from nodebake.protocol import linux, paths
from nodebake.protocol.typed_json import Reader, UnreadableRecord
from nodebake.protocol.updates.approvals import RESTORE_STEP

from ...host.files import fsync, write_atomic
from ..client import revision_of, run_tool
from .state import MemberRecord, token

log = logging.getLogger(__name__)

FOLDER = Path(paths.ETCD_MEMBER_DATA)
DATABASE = "snap/db"  # within a data folder
_RECORD = "record.json"  # within a data folder
_ROOT = Path(paths.ETCD_DATA)
_STAGED = _ROOT / "staged"
_PROCESS = _ROOT / "process"  # locked while etcd runs
_ENDING = _ROOT / "ending"  # locked while `nodebake recover` runs
_STOP_S = 10
_RECORD_FILE = Reader(
    MemberRecord,
    f"the file {_RECORD} in etcd's data directory",
    "The member keeps its data, and writes the file again when it has reached its cluster",
    required=("origin",),
)
_ENDING_FILE = Reader(dict[str, bool], str(_ENDING), "Wait until `nodebake recover` has ended")


def has_log(folder: Path = FOLDER) -> bool:
    """Return whether a data folder has a write-ahead log, by the same test as etcd."""
    return any((folder / "wal").glob("*.wal"))


def read_record(folder: Path = FOLDER) -> MemberRecord:
    """Return the record of a data folder. An unreadable record counts as lost, because etcd has to start.

    Nobody takes a member with a lost record for a new member: has_log() shows its data.
    """
    try:
        return _RECORD_FILE.read(folder / _RECORD) or MemberRecord()
    except UnreadableRecord as error:
        log.warning("%s", error)
        return MemberRecord()


def change_record(change: Callable[[MemberRecord], MemberRecord]) -> None:
    """Apply a change to the record, and give the folder its disk number if it has none."""
    with _locked():
        _write_record(FOLDER, change(read_record()))


def swap_record(expected: MemberRecord, record: MemberRecord) -> bool:
    """Store a record that was decided from `expected`. Return False if another program has changed it since."""
    with _locked():
        if read_record() != expected or is_staged():
            return False
        _write_record(FOLDER, record)
        return True


def _write_record(folder: Path, record: MemberRecord) -> None:
    folder.mkdir(mode=0o700, exist_ok=True)
    record = replace(record, number=record.number or new_number())
    # root writes a file that the user etcd reads. Other users cannot open the folder.
    write_atomic(folder / _RECORD, json.dumps(asdict(record)), mode=0o644)
    fsync(folder.parent)


def new_number() -> str:
    """Generate a disk number."""
    return secrets.token_hex(16)


def stage(record: MemberRecord, name: str, database: Path | None, *, is_snapshot: bool) -> None:
    """Let the member start the next time as the only member of a new cluster.

    The cluster's revision begins above those of all replaced clusters, so that clients notice their outdated caches.
    It is also at least the time in microseconds, because clients may have seen revisions that no disk has any more.

    Args:
        record: The record of the new cluster's member.
        name: Name of this machine.
        database: The cluster's data, or None for an empty cluster.
        is_snapshot: The database is a snapshot, which ends with a hash.

    Raises:
        EtcdError: The database is damaged. Nothing is staged then.
    """
    [url] = record.origin.founders
    for leftover in _ROOT.glob("restoring-*"):
        shutil.rmtree(leftover)
    with tempfile.TemporaryDirectory(prefix="restoring-", dir=_ROOT) as temporary:
        if database:
            last = revision_of(database)
            first = max(time.time_ns() // 1000, max([last, *record.origin.replaces.values()]) + RESTORE_STEP)
            record = replace(record, origin=replace(record.origin, first_revision=first))
            run_tool(
                "etcdutl",
                "snapshot",
                "restore",
                database,
                f"--data-dir={temporary}",
                f"--name={name}",
                f"--initial-cluster={name}={url}",
                f"--initial-advertise-peer-urls={url}",
                f"--initial-cluster-token={token(record.origin.founders)}",
                f"--bump-revision={first - last}",
                "--mark-compacted",
                f"--skip-hash-check={str(not is_snapshot).lower()}",
            )
        _write_record(Path(temporary, "member"), record)
        owner = _ROOT.stat()
        for path in Path(temporary).rglob("*"):
            os.chown(path, owner.st_uid, owner.st_gid)
            fsync(path)
        with _locked():
            shutil.rmtree(_STAGED, ignore_errors=True)
            Path(temporary, "member").rename(_STAGED)
    fsync(_ROOT)


def is_staged() -> bool:
    """Return whether new data waits for the next start of etcd."""
    return _STAGED.exists()


def activate_staged() -> None:
    """Put staged data in place, if there is any. The earlier data is set aside."""
    with _locked():
        if is_staged():
            _move_away(is_copy=False)
            _STAGED.rename(FOLDER)
            fsync(_ROOT)


def set_aside(expected: MemberRecord, *, is_copy: bool) -> None:
    """Move the data folder away, unless its record has changed since the decision.

    Args:
        expected: The record from which the step was decided.
        is_copy: The cluster of the data lives on. Only the last such copy is kept, or a crashing member fills the disk.
    """
    with _locked():
        if read_record() == expected:
            _move_away(is_copy=is_copy)
            _write_record(FOLDER, MemberRecord(contacts=tuple({*expected.members, *expected.contacts})))


def _move_away(*, is_copy: bool) -> None:
    if not has_log() and not (FOLDER / DATABASE).exists():
        shutil.rmtree(FOLDER, ignore_errors=True)
        return
    suffix = "copy" if is_copy else secrets.token_hex(4)
    destination = _ROOT / f"before-{read_record().origin.cluster}-{suffix}"
    shutil.rmtree(destination, ignore_errors=True)
    FOLDER.rename(destination)
    log.warning("moved the earlier data of this machine's etcd member to %s. Delete it when etcd works", destination)


def set_aside_folders() -> list[Path]:
    """Return the data folders that were set aside on this machine."""
    return sorted(_ROOT.glob("before-*"))


@contextmanager
def _locked() -> Iterator[None]:
    descriptor = os.open(_ROOT, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def claim() -> None:
    """Record that this process is about to become etcd. The lock lasts until etcd ends."""
    os.set_inheritable(_publish(_PROCESS, f"{os.getpid():10}"), True)  # a constant size works on a full disk too


def is_running() -> bool:
    """Return whether etcd runs."""
    return bool(_published(_PROCESS))


def stop_etcd() -> None:
    """End etcd, if it runs. Unlike systemctl, this works for the user etcd too."""
    if pid := _published(_PROCESS):
        with suppress(ProcessLookupError), linux.open_process(int(pid)) as process:
            for number in (signal.SIGTERM, signal.SIGKILL):
                linux.send_signal(process, number)
                select.select([process], [], [], _STOP_S)


@contextmanager
def announce_ending(clusters: Mapping[str, bool]) -> Iterator[None]:
    """Keep the members of these clusters stopped. They start again by themselves if this process dies."""
    descriptor = _publish(_ENDING, json.dumps(clusters))
    try:
        yield
    finally:
        os.close(descriptor)


def ending() -> dict[str, bool]:
    """Return the clusters that `nodebake recover` is replacing at this moment. See MemberState.ending."""
    return _ENDING_FILE.parse(_published(_ENDING) or "{}")


def _publish(path: Path, text: str) -> int:
    """Write a text that is valid until the returned descriptor is closed."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o644)  # the user etcd owns the folder
    os.fchmod(descriptor, 0o644)
    os.ftruncate(descriptor, os.write(descriptor, text.encode()))
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    return descriptor


def _published(path: Path) -> str:
    with suppress(FileNotFoundError), path.open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return file.read()
    return ""
