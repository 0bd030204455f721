"""Make the data of a provisioned volume one XFS project, and undo that.

A project belongs to a tree of files, and not to a claim. Replaced data takes its project along when it is set aside,
and clones are made outside of the tree. So neither counts against the claim.

A directory that passes its project on refuses to rename a file of another project into it, with EXDEV. Therefore pods
must not run while the directories begin to do that, and a restore of a part of the volume first dissolves the project.
"""

from __future__ import annotations

import errno
import logging
import os
import secrets
import stat
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import NamedTuple

from nodebake.protocol.errors import AgentError

from ...host.system import System
from ...volumes import scan, set_aside
from ...volumes.directory import Directory
from ..cloner.freezer import Pause
from . import xfs

log = logging.getLogger(__name__)

_RECORD = "trusted.nodebake.project"  # on the top of the tree. A pod can change the project there, but not this record
_INCOMPLETE = -1
_FIRST_ID = 1 << 30  # the kubelet counts up from 1,048,577, and administrators from 1
_NEW_LINK = ".nodebake-link"


class Project(NamedTuple):
    """The ID of a tree's project, and the size in bytes for which its limit was last decided, or 0."""

    id: int
    size: int = 0

    def store(self, top: int) -> Project:
        """Record the project on the open top of its tree, and return it."""
        os.setxattr(top, _RECORD, f"{self.id} {self.size}".encode())
        return self


def is_possible(directory: Directory) -> bool:
    """Return whether a volume can have a limit. It cannot inside a project of the machine's administrator."""
    if directory.is_mount or not set_aside.claim_of(str(directory.path)):
        return False
    with scan.opened(directory.path.parent) as parent:
        return xfs.enforces_limits(parent) and not xfs.passes_project_on(parent)


def read(top: int) -> Project | None:
    """Return the project of an open tree, or None unless all its files are in one."""
    project = _recorded(top)
    return project if project and project.size != _INCOMPLETE else None


def create(top: int, pause_pods: Callable[[float], AbstractContextManager[Pause]] | None = None) -> Project:
    """Put an open tree into a project without a limit. Raise AgentError or OSError.

    Args:
        top: The top of a tree for which read() returns None.
        pause_pods: Pauses the tree's pods for work that takes the given seconds. None if the volume is held.
    """
    project = _recorded(top) or Project(_unused_id(top), _INCOMPLETE).store(top)
    if pause_pods is None:
        _move_into(top, project.id, passes_on=True)
        return Project(project.id).store(top)
    _move_into(top, project.id, passes_on=False)  # pods do not notice this pass, which shortens the pause
    began_at = time.monotonic()
    _move_into(top, project.id, passes_on=False)  # takes about as long as the pass in the pause
    with pause_pods(time.monotonic() - began_at) as pause:
        try:
            _move_into(top, project.id, passes_on=True, check=pause.check)
        except (AgentError, OSError):
            _move_into(top, project.id, passes_on=False)  # otherwise pods get EXDEV until the next attempt
            raise
    return Project(project.id).store(top)


def prepare_restored(directory: Directory) -> None:
    """Put the new data of a held volume into a project, so that its pods need no pause later."""
    try:
        if is_possible(directory):
            with scan.opened(directory.content) as top:
                if not read(top):
                    create(top)
    except (AgentError, OSError) as error:  # the data is complete, and limiter.py tries again
        log.warning("cannot prepare a limit for %s: %s", directory.path, error)


def dissolve(tree: Path) -> None:
    """Remove a tree's limit, if it has one, and let its directories accept files from anywhere."""
    with scan.opened(tree) as top:
        if project := _recorded(top):
            Project(project.id, _INCOMPLETE).store(top)
            if xfs.enforces_limits(top):
                xfs.set_limit(top, project.id, 0)
            _move_into(top, project.id, passes_on=False)
            os.removexattr(top, _RECORD)


def dissolve_all(system: System) -> None:
    """Hand the volumes over to Nodebake 0.5, which can neither enlarge a claim nor restore a part of a project."""
    for parent in map(system.path, set_aside.claim_directories(system)):
        for tree in filter(Path.is_dir, [*parent.glob("pvc-*"), *parent.glob(".nodebake/pvc-*/*")]):
            try:
                dissolve(tree)
            except (AgentError, OSError) as error:  # one failed disk must not stop a rollback
                log.warning("WARNING: cannot remove the limit of %s: %s", tree, error)


def _recorded(top: int) -> Project | None:
    try:
        return Project(*map(int, os.getxattr(top, _RECORD).split()))
    except OSError as error:
        if error.errno not in (errno.ENODATA, errno.ENOTSUP):
            raise
        return None


def _unused_id(top: int) -> int:
    """Return a random ID, so that two processes need no lock, and a pod cannot guess the project of its neighbour."""
    while xfs.quota(top, project := _FIRST_ID + secrets.randbelow(_FIRST_ID)) != xfs.Quota():
        pass
    return project


def _move_into(top: int, project: int, *, passes_on: bool, check: Callable[[], None] = lambda: None) -> None:
    xfs.set_project(top, project, passes_on=passes_on)
    for _, parent, name, status in scan.walk(top, ""):
        check()  # a running pod could replace a link, and _create_link_again() would undo that
        kind = stat.S_IFMT(status.st_mode)
        if kind == stat.S_IFLNK and passes_on:
            with suppress(FileNotFoundError):
                _create_link_again(parent, name, status)
        elif kind in (stat.S_IFDIR, stat.S_IFREG) and (file := scan.open_entry(parent, name, kind)) is not None:
            try:
                if os.fstat(file).st_dev == os.fstat(top).st_dev:
                    xfs.set_project(file, project, passes_on=passes_on and kind == stat.S_IFDIR)
            finally:
                os.close(file)


def _create_link_again(parent: int, name: str, status: os.stat_result) -> None:
    """Linux 6.12 cannot change the project of a symbolic link, and would refuse to rename a link of another project."""
    before = os.fstat(parent)
    with suppress(FileNotFoundError):
        os.unlink(_NEW_LINK, dir_fd=parent)
    os.symlink(os.readlink(name, dir_fd=parent), _NEW_LINK, dir_fd=parent)
    os.chown(_NEW_LINK, status.st_uid, status.st_gid, dir_fd=parent, follow_symlinks=False)
    os.utime(_NEW_LINK, ns=(status.st_atime_ns, status.st_mtime_ns), dir_fd=parent, follow_symlinks=False)
    os.rename(_NEW_LINK, name, src_dir_fd=parent, dst_dir_fd=parent)
    os.utime(parent, ns=(before.st_atime_ns, before.st_mtime_ns))
