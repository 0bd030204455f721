"""Provide the place for a volume's clone, and take it back when the disk runs short or the clone's process has died."""

from __future__ import annotations

import logging
import os
import stat
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from nodebake.protocol.errors import AgentError

from ...host.system import System, run_checked
from ...volumes import scan, set_aside
from ...volumes.directory import BusyError, Directory, pinned
from .. import headroom

log = logging.getLogger(__name__)

_NAME = "clone"  # in Directory.work, and of the lock
_TEMPORARY = "trusted.nodebake.temporary"  # marks a lost+found that exists only for a clone
_WATCH_S = 0.5
_SWEEP_S = 30


@contextmanager
def reserved(directory: Directory) -> Iterator[int]:
    """Yield an open, empty directory on a volume's disk, and delete it afterwards. Raise AgentError or OSError."""
    with directory.locked(_NAME), _tidied(directory), pinned(directory.work, create=True) as work:
        _delete(work)
        (work / _NAME).mkdir(mode=0o700)
        try:
            with scan.opened(work) as parent, scan.opened(_NAME, parent) as home:
                yield home
        finally:
            _try_to_delete(work)


@contextmanager
def watched(system: System, clone: Path) -> Iterator[None]:
    """Empty a clone's files if the disk runs short during the block. On XFS, a clone grows while pods write."""
    has_ended = threading.Event()

    def watch() -> None:
        with suppress(AgentError, OSError):  # a pod has damaged the clone, which its reader then notices
            while not has_ended.wait(_WATCH_S):
                if headroom.is_short(system, clone):
                    log.warning("giving up a clone, because its disk runs short")
                    _truncate_files(clone)
                    return

    watcher = threading.Thread(target=watch, daemon=True)
    watcher.start()
    try:
        yield
    finally:
        has_ended.set()
        watcher.join()


def lost() -> AgentError:
    """Return the error for a clone that no longer has its files."""
    return AgentError(
        "the clone was lost, because the disk ran short or a pod changed lost+found",
        "Free space on the node, or give the pod a backup command",
    )


def sweep(system: System) -> float:
    """Delete the clones that a killed process or a power cut has left. Return the seconds until the next call."""
    for volume in set_aside.volumes_with(system, _NAME):
        directory = Directory(system, volume)
        with suppress(BusyError, OSError), directory.locked(_NAME), _tidied(directory), pinned(directory.work) as work:
            _try_to_delete(work)
    return _SWEEP_S


@contextmanager
def _tidied(directory: Directory) -> Iterator[None]:
    """Leave no empty directories in a mount point. XFS has no lost+found, and Kafka does not start if it finds one."""
    if not directory.is_mount:
        yield
        return
    lost_and_found = directory.work.parent
    with suppress(OSError):  # ext4 has one already
        lost_and_found.mkdir(mode=0o700)
        os.setxattr(lost_and_found, _TEMPORARY, b"", follow_symlinks=False)
    try:
        yield
    finally:
        with suppress(OSError), pinned(lost_and_found) as parent:  # they stay if they have set-aside data
            with suppress(FileNotFoundError):
                (parent / directory.work.name).rmdir()
            if _TEMPORARY in os.listxattr(parent):
                lost_and_found.rmdir()


def _truncate_files(clone: Path) -> None:
    """Free the files' blocks. Deleting a file would free nothing while the reader has it open."""
    with scan.opened(clone) as top:
        for _, parent, name, _ in scan.walk(top, ""):
            if (file := scan.open_entry(parent, name, stat.S_IFREG, os.O_WRONLY | os.O_TRUNC)) is not None:
                os.close(file)


def _try_to_delete(work: Path) -> None:
    try:
        _delete(work)
    except AgentError as error:  # sweep() tries again
        log.warning("cannot delete a clone: %s", error)


def _delete(work: Path) -> None:
    run_checked("rm", "--recursive", "--force", "--one-file-system", str(work / _NAME))
