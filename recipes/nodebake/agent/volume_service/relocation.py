"""The node's part in moving a provisioned volume to another node. restore/machine/ gives the orders."""

from __future__ import annotations

import hashlib
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from nodebake.protocol.errors import AgentError

from ..host import files
from ..host.system import System, run_checked
from ..volumes import calls, scan, set_aside, swap, tar_stream
from ..volumes.directory import Directory, LocalVolume
from .caller import Caller
from .holds import LOCK_S, NEW, finish_swap
from .replacement import wait_until_unmounted

_KEPT_MODE = 0o1777  # tar_stream.unpack() drops the setuid and setgid bits of files


def vacate(system: System, volume: LocalVolume) -> calls.Replaced:
    """Carry out calls.Vacate."""
    directory = Directory(system, volume.path)
    if not set_aside.claim_of(volume.path) or directory.is_mount:
        raise AgentError(f"{volume.path} is a mount point, or was not provisioned")
    set_aside.remember(system, volume.path)
    with directory.locked(patience_s=LOCK_S):
        finish_swap(directory, volume.bound_at)
        swap.forget(directory)  # first, because Release would trust the record
        directory.hide()
        run_checked("rm", "--recursive", "--force", "--one-file-system", str(directory.work / NEW))
        if not directory.content.exists():
            return calls.Replaced()
        wait_until_unmounted(system, directory, volume.name)
        aside = directory.content.rename(directory.work / swap.unused_name(directory, ""))
        files.fsync(directory.work)
    return calls.Replaced([str(aside)])


@contextmanager
def held_data(system: System, path: str) -> Iterator[Path]:
    """Keep a held volume from being released, and yield its data."""
    directory = Directory(system, path)
    with directory.locked(patience_s=LOCK_S):
        if directory.path.exists() or not directory.content.exists():
            raise AgentError(f"the volume {path} is not held")
        yield directory.content


def measure(system: System, volume: LocalVolume) -> calls.Summary:
    """Carry out calls.Measure. Pods may delete files meanwhile."""
    return calls.Summary(size=scan.scan(_data_of(Directory(system, volume.path))).size)


def digest(system: System, caller: Caller, volume: LocalVolume) -> calls.Summary:
    """Carry out calls.Digest."""
    directory = Directory(system, volume.path)
    with caller.interruptible(), directory.locked(patience_s=LOCK_S):
        wait_until_unmounted(system, directory, volume.name)
        with scan.opened(_data_of(directory)) as top:
            total = _digest_of("", os.fstat(top), b"")  # a sum needs no sorted names
            for path, parent, name, status in scan.walk(top, ""):
                if stat.S_ISREG(status.st_mode):
                    total += _digest_of(path, status, _content_digest(caller, parent, name))
                elif stat.S_ISLNK(status.st_mode):
                    total += _digest_of(path, status, os.fsencode(os.readlink(name, dir_fd=parent)))
                elif stat.S_ISDIR(status.st_mode):
                    total += _digest_of(path, status, b"")
                caller.advance()
    return calls.Summary(digest=f"{total:x}")


def _data_of(directory: Directory) -> Path:
    return directory.path if directory.path.exists() else directory.content


def _digest_of(path: str, status: os.stat_result, content: bytes) -> int:
    facts = (path, stat.S_IFMT(status.st_mode), status.st_mode & _KEPT_MODE, status.st_uid, status.st_gid, content)
    return int.from_bytes(hashlib.sha256(ascii(facts).encode()).digest())


def _content_digest(caller: Caller, parent: int, name: str) -> bytes:
    descriptor = scan.open_entry(parent, name, stat.S_IFREG)
    if descriptor is None:
        raise AgentError("a process still changes the volume")
    content = hashlib.sha256()
    with os.fdopen(descriptor, "rb") as file:
        while chunk := file.read(tar_stream.CHUNK_BYTES):
            content.update(chunk)
            caller.advance()
    return content.digest()
