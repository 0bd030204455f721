"""File operations that leave either the old or the new state after an interruption."""

from __future__ import annotations

import os
import shutil
import stat
import subprocess
from contextlib import suppress
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.errors import UpdateError

from .system import System

# Each of these folders may be a file system of its own.
_WRITTEN = ("/etc", "/opt", "/usr/local", "/var/lib/nodebake", paths.BLOBS, paths.GENERATIONS)
_RESERVE_BYTES = 1 << 30  # disk space that has to stay free


def check_space_for_update(system: System, folder: str, size: int) -> None:
    """Raise UpdateError unless a folder has space for `size` bytes and a reserve."""
    missing_bytes = size + _RESERVE_BYTES - shutil.disk_usage(system.path(folder)).free
    if missing_bytes > 0:
        raise UpdateError(
            f"cannot prepare the update: not enough disk space in {folder}",
            f"Free at least {(missing_bytes >> 20) + 1} MiB on that machine",
        )


def sync(system: System) -> None:
    """Write all changes of an installation to the disk.

    os.sync() would also wait for the volumes of pods, forever if a network file system hangs.
    """
    file_systems = {folder.stat().st_dev: folder for folder in map(system.path, _WRITTEN) if folder.exists()}
    subprocess.run(["sync", "--file-system", *file_systems.values()], check=False)


def write_atomic(destination: Path, content: str | bytes, *, mode: int | None = None) -> None:
    """Replace a file, so that readers and a power failure leave either the old or the new content.

    Args:
        destination: The file. Its folder is created if necessary.
        content: The new content. Text is encoded as UTF-8.
        mode: Permissions of the new file, which apply before any content is written. Default: set by the umask.
    """
    destination.parent.mkdir(parents=True, exist_ok=True)
    partial = temporary(destination)
    partial.unlink(missing_ok=True)  # a leftover would keep its own permissions
    descriptor = os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666 if mode is None else mode)
    with os.fdopen(descriptor, "wb") as file:
        if mode is not None:
            os.fchmod(descriptor, mode)  # the umask may have removed permissions
        file.write(content.encode() if isinstance(content, str) else content)
    rename_durably(partial, destination)


def rename_durably(source: Path, destination: Path) -> None:
    """Replace the destination by a complete file on the same file system, and wait until the change is on the disk."""
    fsync(source)
    source.replace(destination)
    fsync(destination.parent)


def temporary(destination: Path) -> Path:
    """Return where a file is written before it replaces the destination."""
    return destination.with_name(f".{destination.name}.new")


def is_same(source: Path, destination: Path) -> bool:
    """Return whether two files have the same type, owner, mode and content."""
    try:
        wanted = source.lstat()
        present = destination.lstat()
    except OSError:
        return False
    if stat.S_IFMT(wanted.st_mode) != stat.S_IFMT(present.st_mode) or wanted.st_uid != present.st_uid:
        return False
    if source.is_symlink():
        return source.readlink() == destination.readlink()
    is_alike = (wanted.st_mode, wanted.st_gid, wanted.st_size) == (present.st_mode, present.st_gid, present.st_size)
    return is_alike and source.read_bytes() == destination.read_bytes()


def copy(source: Path, destination: Path) -> None:
    """Copy a file or link with its owner and mode. Create its folder if necessary."""
    destination.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    destination.unlink(missing_ok=True)
    status = source.lstat()
    if source.is_symlink():
        destination.symlink_to(source.readlink())
    else:
        destination.touch(0o600, exist_ok=False)
        destination.write_bytes(source.read_bytes())
    if os.geteuid() == 0:
        os.chown(destination, status.st_uid, status.st_gid, follow_symlinks=False)
    if not source.is_symlink():
        destination.chmod(stat.S_IMODE(status.st_mode))


def remove(path: Path) -> None:
    """Remove a file, and what an interrupted run has left of it. A folder or a file may have replaced it already."""
    for name in (path, temporary(path)):
        with suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
            name.unlink()


def set_link(link: Path, destination: str) -> None:
    """Create or replace a symbolic link atomically."""
    if not links_to(link, destination):
        link.parent.mkdir(parents=True, exist_ok=True)
        temporary(link).unlink(missing_ok=True)
        temporary(link).symlink_to(destination)
        temporary(link).replace(link)


def links_to(link: Path, destination: str) -> bool:
    """Return whether a path is a symbolic link with exactly this destination."""
    return link.is_symlink() and str(link.readlink()) == destination


def fsync(path: Path) -> None:
    """Write a file, or the list of a folder's files, to the disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
