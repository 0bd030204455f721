"""The programs that work on a volume's directory. A control plane runs them through node.py, and reads their JSON."""

from __future__ import annotations

import json
import logging
import os
import stat
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote, unquote

from nodebake.protocol.errors import AgentError

from ..host import files
from ..host.log import abbreviate, printable
from ..host.system import System, run_checked
from . import tree
from .directory import EXISTING, RESERVED, BusyError, Directory, declared, pods_with, without_links

log = logging.getLogger(__name__)

REPLACED = "replaced-"  # followed by a time, and by "+DIRECTORY" if only that directory was replaced
_UNMOUNT_S = 120


def hold_new() -> None:
    """Hold the cluster file's volumes whose directories are new."""
    system = System()
    for path in declared(system):
        try:
            directory = Directory(system, path)
            with suppress(BusyError), directory.locked():
                directory.hold_if_new()
        except OSError as error:  # one failed disk must not keep the kubelet from starting
            log.warning("cannot check the volume %s: %s", path, error)


def inspect(name: str, path: str, bound_at: int) -> None:
    """Print the facts for a restore's plan."""
    directory = _adopted(path, bound_at)
    existing = next(place for place in (directory.path, *directory.path.parents) if place.exists())
    facts = {
        "is_lost": directory.is_lost(bound_at),
        "is_inherited": directory.is_inherited,
        "pods": pods_with(name),
        "usable_bytes": tree.usable_bytes(existing),
        "replaced": sorted(entry.name for entry in directory.work.glob(f"{REPLACED}*"))[-20:],
    }
    print(json.dumps(facts))


def hold(name: str, path: str, bound_at: int) -> None:
    """Keep further pods from mounting a lost volume."""
    directory = Directory(System(), path)
    with directory.locked():
        if not directory.is_lost(bound_at):
            raise AgentError(f"the data of the volume {name} is in place")
        directory.hold()
    print("{}")


def pack(name: str, path: str, bound_at: int, *, idle: bool) -> None:
    """Write the volume to standard output as a tar archive. With `idle`, fail if tar notices a change."""
    directory = _adopted(path, bound_at)
    if directory.is_lost(bound_at):
        raise AgentError(f"the data of the volume {name} is gone", "Run: kubectl nodebake restore NAMESPACE/CLAIM")
    command = tree.pack_command(directory.path, [RESERVED] if directory.is_mount else [])
    code = subprocess.run(command, check=False).returncode
    if code not in (0, 1):
        raise AgentError(f"tar could not read all of {path}")
    if code and idle:
        raise AgentError("files have changed during the copy, although no pod writes to the claim")


def replace(name: str, path: str, bound_at: int, subdirectory: str, end_mark: str, earlier: str) -> None:
    """Replace the volume's data, and print where the old data is.

    Args:
        name: The name of the PersistentVolume.
        path: Its directory.
        bound_at: The time of its binding.
        subdirectory: The part of the volume that the archive replaces, or "".
        end_mark: The text that follows the archive on standard input, or "" if there is no archive.
        earlier: The name of replaced data that returns, EXISTING, or "". Without this and an archive, the volume
            becomes empty.
    """
    directory = Directory(System(), path)
    left_out = []

    def create(new: Path) -> Path:
        if earlier:
            source = without_links(directory.work / earlier)
            source.stat()  # raises before anything has moved
            return source
        if end_mark:
            left_out.extend(tree.unpack(sys.stdin.buffer, end_mark.encode(), new))
        elif not new.exists():
            _create_top(directory, new)
        return new

    with directory.locked():
        if earlier != EXISTING:
            replaced = _replace(directory, name, bound_at, unquote(earlier.partition("+")[2]) or subdirectory, create)
        elif directory.is_inherited:
            directory.release(bound_at)
            replaced = ""
        else:
            raise AgentError(f"the volume {name} has no data of an earlier installation")
    print(json.dumps({"replaced": replaced, "left_out": abbreviate(list(map(printable, left_out)))}))


def _adopted(path: str, bound_at: int) -> Directory:
    """Return the directory. After a reinstallation, no pod may have needed it yet."""
    directory = Directory(System(), path)
    if directory.is_inherited:
        with suppress(BusyError), directory.locked():
            directory.adopt(bound_at)
    return directory


def _replace(directory: Directory, name: str, bound_at: int, subdirectory: str, create: Callable[[Path], Path]) -> str:
    """Put new data in place while the volume is held. Return the path of the old data, or "" if there was none."""
    if subdirectory.startswith("/") or ".." in subdirectory.split("/"):
        raise AgentError(f"the directory {subdirectory} is not inside the volume")
    was_lost = directory.is_lost(bound_at)
    directory.hold()
    try:
        _wait_until_unmounted(name)  # from here on, no pod can change what has been checked
        target = without_links(directory.content / subdirectory)
        source = _prepare(directory, target, create)
    except BaseException:
        if not was_lost:
            directory.release(bound_at)
        raise
    if not directory.content.exists():
        _create_top(directory, directory.content)
    replaced = _set_aside(directory, target, subdirectory)
    target.parent.mkdir(parents=True, exist_ok=True)
    _move(directory, source, target)
    run_checked("sync", "--file-system", str(directory.work))
    directory.release(bound_at)
    return replaced


def _wait_until_unmounted(name: str) -> None:
    deadline = time.monotonic() + _UNMOUNT_S
    while pods_with(name):
        if time.monotonic() > deadline:
            raise AgentError("a pod still has the volume mounted", "Run the command again when the pod has ended")
        time.sleep(0.5)


def _prepare(directory: Directory, target: Path, create: Callable[[Path], Path]) -> Path:
    """Return a complete directory with the new data."""
    directory.create_work()
    new = directory.work / "new"
    remove = ("rm", "--recursive", "--force", "--one-file-system", str(new))
    run_checked(*remove)
    try:
        if directory.entries(target):  # for an archive without an entry for its top
            new.mkdir()
            _copy_permissions(target, new)
        source = create(new)
    except BaseException:
        run_checked(*remove)
        raise
    if source != new:
        run_checked(*remove)
    return source


def _set_aside(directory: Directory, target: Path, subdirectory: str) -> str:
    """Move the old data away. A mount point needs many steps, which the next run continues after an interruption."""
    moving = without_links(directory.work / "moving")
    if directory.entries(target) or target.is_file():
        if target == directory.path:
            moving.mkdir(exist_ok=True)
            _move(directory, target, moving)
        else:
            moving = target
    elif target != directory.path or not moving.exists():
        return ""
    suffix = f"+{quote(subdirectory, safe='')}" if subdirectory else ""
    while (aside := directory.work / f"{REPLACED}{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}{suffix}").exists():
        time.sleep(1)
    return str(moving.rename(aside))


def _move(directory: Directory, source: Path, destination: Path) -> None:
    """Rename a directory. If either one is the mount point, move the entries instead."""
    if directory.path not in (source, destination):
        source.rename(destination)
        return
    _copy_permissions(source, destination)
    for entry in directory.entries(source):
        if entry.name == RESERVED:  # in a copy from another volume
            entry.rename(destination / f"{RESERVED}.restored")
        else:
            entry.rename(destination / entry.name)
    if source != directory.path:
        source.rmdir()
    files.fsync(destination)


def _create_top(directory: Directory, path: Path) -> None:
    """Create the top of an empty volume, with the mode that it had originally."""
    path.mkdir()
    path.chmod(0o755 if directory.is_declared else 0o777)


def _copy_permissions(source: Path, destination: Path) -> None:
    status = source.stat()
    os.chown(destination, status.st_uid, status.st_gid)
    destination.chmod(stat.S_IMODE(status.st_mode))
