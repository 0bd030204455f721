"""Write files atomically: a file has either its old content or all of its new content."""

import errno
import os
import shutil
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

from nodebake.builder.util.errors import BakeError

WORTH_SYNCING_ALL = 16  # files; above this, one os.sync() is faster, though it also writes other programs' data
_NEARLY_NOTHING = 1 << 20  # bytes

_unsynced: list[Path] = []  # written, but not yet synced


def check_space(folder: Path) -> None:
    """Raise BakeError if a directory's disk is full. Call it after a failure: many programs report another cause."""
    if shutil.disk_usage(folder).free < _NEARLY_NOTHING:
        raise _disk_is_full(folder)


def _disk_is_full(where: Path | str) -> BakeError:
    remedy = "free some disk space, then run doit again"
    return BakeError("cannot write here: the disk is full", where=where, remedy=remedy)


@contextmanager
def full_disk_errors(where: Path | None = None) -> Iterator[None]:
    """Convert the OSError of a full disk into a BakeError about `where`, or else about the OSError's file."""
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        if place := where or error.filename:
            raise _disk_is_full(place) from error
        remedy = "free some disk space for build/, the download cache and temporary files, then run doit again"
        raise BakeError("cannot write a file: the disk is full", remedy=remedy) from error


@contextmanager
def disk_errors(where: Path) -> Iterator[None]:
    """Convert errors of writing below a folder into errors for the user. Any other OSError passes unchanged.

    Raises:
        BakeError: The disk is full or read-only, or access to the folder is denied.
    """
    try:
        with full_disk_errors(where):
            yield
    except OSError as error:
        failed_path = Path(os.fsdecode(error.filename)) if error.filename is not None else where
        # Elsewhere, the error is about a source file that cannot be read.
        is_target = where.is_relative_to(failed_path) or failed_path.is_relative_to(where)
        if error.errno == errno.EROFS or (error.errno in (errno.EACCES, errno.EPERM) and is_target):
            raise BakeError(
                f"cannot write here: {error.strerror}",
                where=where,
                remedy="correct the owner or the permissions of the directory, then run doit again",
            ) from error
        raise


@contextmanager
def atomic_write(target: Path, *, mode: int = 0o600, defer_sync: bool = False) -> Iterator[IO[bytes]]:
    """Open a temporary file beside `target`. When the block ends, sync the file and rename it to `target`.

    If the block fails, the temporary file is removed.

    The names of temporary files are unique, so two builds can run at the same time. They begin with ".". A killed build
    leaves its temporary files behind, and the next build removes them when it begins. Searching for them here would
    take longer with every file in the folder.

    Args:
        target: The file to write. Its folder is created if it is missing.
        mode: Permissions of the new file.
        defer_sync: Add the file to pending_syncs(). Syncing many together takes hardly longer than syncing one.

    Raises:
        BakeError: The disk is full or read-only, or access is denied.
    """
    folder = target.parent
    with disk_errors(folder):
        if not folder.is_dir():
            folder.mkdir(parents=True, exist_ok=True)
        descriptor, name = tempfile.mkstemp(prefix=f".{target.name}.", dir=folder)
        temporary = Path(name)
        try:
            with os.fdopen(descriptor, "r+b") as out:
                os.fchmod(descriptor, mode)
                yield out
                out.flush()
                if not defer_sync:
                    os.fsync(out.fileno())
            temporary.replace(target)
        except BaseException:
            temporary.unlink(missing_ok=True)
            raise
        if defer_sync:
            _unsynced.append(target)
        else:
            fsync(folder)


def pending_syncs() -> list[Path]:
    """Return the files that atomic_write() has not synced, and clear the list.

    Pass the files to sync(), or to defer_syncs() in the process that syncs them.
    """
    pending = [*_unsynced]
    _unsynced.clear()
    return pending


def defer_syncs(targets: Iterable[Path]) -> None:
    _unsynced.extend(targets)


def sync(targets: Sequence[Path]) -> None:
    """Sync the files from pending_syncs(), and their folders."""
    if len(targets) > WORTH_SYNCING_ALL:
        os.sync()
    else:
        for path in dict.fromkeys([*targets, *(target.parent for target in targets)]):
            with suppress(FileNotFoundError):
                fsync(path)


def fsync(path: Path) -> None:
    """Write a file or a folder to the disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def write(target: Path, data: bytes, *, mode: int = 0o644) -> None:
    """Write a small file atomically."""
    with atomic_write(target, mode=mode) as out:
        out.write(data)
