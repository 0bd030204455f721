"""Find and delete the data that was set aside on this node: deleted claims, replaced data, and clones of updates.

Each piece is a directory in its volume's Directory.work, so a rename puts it there. The provisioner's helper pod does
that for a deleted claim (builder/addons/storage), swap.py for a restore, and rollback_clones.py before an update. The
names on the disk are the only list: they survive a reinstallation and a rollback, and a provisioned volume's name tells
its claim.
"""

from __future__ import annotations

import logging
import os
import re
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from itertools import islice
from pathlib import Path
from urllib.parse import quote, unquote

from nodebake.protocol.errors import AgentError

from ..host import files
from ..host.system import System, run_checked
from . import swap, tar_stream
from .directory import BusyError, Directory, declared, pinned, work_beside

log = logging.getLogger(__name__)

DELETED = "deleted-"  # followed by a time, and by the beginning of the claim's UID
BEFORE = "before-"  # followed by a time, a generation, and optionally by a copy's ID and "+DIRECTORY"
_NAME = re.compile(rf"({DELETED}|{swap.REPLACED}|{BEFORE})\d{{8}}T\d{{6}}Z[\w.~%+-]{{0,230}}", re.ASCII)
_CLONE = re.compile(rf"{BEFORE}\w+-(\d{{1,18}})(?:-([0-9a-f]{{8}}))?(?:\+.*)?", re.ASCII)
_PROVISIONED = re.compile(r"pvc-([0-9a-f-]{36})_([a-z0-9-]+)_([a-z0-9.-]+)")  # local-path-provisioner's directories
_PLACES = "/var/lib/nodebake/volume-places"  # an empty file for each place that has had a volume
_ALL = "/*"  # ends a place that stands for all provisioned volumes in a directory
_EPHEMERAL = "ephemeral"  # in Directory.work: the helper pod deletes this volume at once
_FREEING = "freeing"  # in Directory.work: data that is partly deleted
_MAX_ENTRIES = 1000  # of one volume. The pods of a mount point can create any number


@dataclass(frozen=True)
class Entry:
    """One piece of data that was set aside.

    Attributes:
        volume: The directory of the volume that had the data.
        name: Its name in that volume's Directory.work, and for `nodebake restore --copy`.
        size: Bytes on the disk, or None before they were measured.
        days_left: The days until it expires, rounded up, or None if no number of days ends its term.
    """

    volume: str
    name: str
    size: int | None = None
    days_left: int | None = None

    @property
    def key(self) -> str:
        """A name that is unique on the node."""
        return f"{self.volume}/{self.name}"

    @property
    def is_valid(self) -> bool:
        """True if the name is safe to print in a command, and to use in a path."""
        return bool(_NAME.fullmatch(self.name))

    @property
    def is_deleted(self) -> bool:
        """True for the data of a deleted claim."""
        return self.name.startswith(DELETED)

    @property
    def deleted_at(self) -> float:
        """For the data of a deleted claim, the time of the deletion in seconds since 1970. Otherwise 0."""
        with suppress(ValueError):
            return datetime.fromisoformat(self.name.removeprefix(DELETED).partition("-")[0]).timestamp()
        return 0

    @property
    def rollback_generation(self) -> int | None:
        """For a clone from before an update, the generation to which the update's rollback returns."""
        match = _CLONE.fullmatch(self.name)
        return int(match[1]) if match else None

    @property
    def copy(self) -> str:
        """For a clone, the ID of the copy at the backup target that was made from the same data, or ""."""
        match = _CLONE.fullmatch(self.name)
        return (match[2] or "") if match else ""

    @property
    def claim(self) -> str:
        """NAMESPACE/CLAIM, or "" unless the volume was provisioned."""
        return claim_of(self.volume)

    @property
    def uid(self) -> str:
        """The UID of the claim, or "" unless the volume was provisioned."""
        match = _PROVISIONED.fullmatch(Path(self.volume).name)
        return match[1] if match else ""


def claim_of(volume: str) -> str:
    """Return NAMESPACE/CLAIM for the directory of a provisioned volume, and otherwise ""."""
    match = _PROVISIONED.fullmatch(Path(volume).name)
    return f"{match[2]}/{match[3]}" if match else ""


def name_for_clone(rollback_generation: int, snapshot: str, subdirectory: str) -> str:
    """Return the name for a new clone of a volume, or of only its `subdirectory`. `snapshot` may be ""."""
    parts = [time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()), str(rollback_generation), snapshot[:8]]
    name = BEFORE + "-".join(filter(None, parts))
    if subdirectory:
        name += f"+{quote(subdirectory, safe='')}"
    if not _NAME.fullmatch(name):
        raise AgentError("the path of the backup command is too long for the name of a clone")
    return name


def remember(system: System, volume: str) -> None:
    """Record where a volume is. Its data must still be found after the cluster file has named another directory."""
    place = f"{Path(volume).parent}{_ALL}" if claim_of(volume) else volume
    record = system.path(_PLACES) / quote(place, safe="")
    if not record.exists():
        files.write_atomic(record, "")


def prepare_teardown(system: System, volume: str, *, is_ephemeral: bool) -> None:
    """Create the place to which the helper pod moves a provisioned volume. Later, the volume may have filled the disk.

    Args:
        is_ephemeral: The volume is a pod's scratch space, which is not worth keeping.
    """
    if not claim_of(volume):
        return
    directory = Directory(system, volume)
    (directory.work / _EPHEMERAL).unlink(missing_ok=True)
    if directory.path.exists():
        directory.create_work()
        if is_ephemeral:
            (directory.work / _EPHEMERAL).touch()


def claim_directories(system: System) -> list[str]:
    """Return the directories that have, or had, provisioned volumes."""
    remembered = [place.removesuffix(_ALL) for place in _places(system) if place.endswith(_ALL)]
    return sorted({*remembered, *configured_directories(system)})


def configured_directories(system: System) -> list[str]:
    """Return the directory in which the provisioner creates volumes, if the cluster has one."""
    return re.findall(r"(?m)^d (\S+/claims) 0700 ", system.text("/etc/tmpfiles.d/nodebake-worker.conf") or "")


def homes(system: System) -> list[str]:
    """Return the directories that contain nothing but set-aside data. A mount point has such data inside itself."""
    beside_claims = [_home_in(Path(parent)) for parent in claim_directories(system)]
    return list(map(str, [*beside_claims, *(work_beside(Path(volume)) for volume in _other_volumes(system))]))


def scan(system: System) -> list[Entry]:
    """Return all entries without their sizes and terms, the oldest first."""
    entries = [Entry(volume, name) for volume, name in _directories(system)]
    # Only the helper pod sets a deleted claim's data aside. In another volume, a pod may have chosen such a name.
    valid = [entry for entry in entries if entry.is_valid and (entry.claim or not entry.is_deleted)]
    return sorted(valid, key=lambda entry: (entry.name.partition("-")[2], entry.volume))


def volumes_with(system: System, name: str) -> list[str]:
    """Return the volumes that have a directory with this name in their Directory.work."""
    return [volume for volume, found in _directories(system) if found == name]


def disk_of(system: System, entry: Entry) -> Path:
    """Return a directory on the disk that has an entry."""
    directory = Directory(system, entry.volume)
    return directory.path if directory.is_mount else directory.path.parent


def is_held(system: System, entry: Entry) -> bool:
    """Return whether pods are kept from an entry's volume. A rollback may then be about to take the entry."""
    directory = Directory(system, entry.volume)
    return directory.content.exists() and directory.is_lost(sys.maxsize)


def measure(system: System, entry: Entry) -> int:
    """Return the bytes that an entry takes on the disk."""
    with pinned(Directory(system, entry.volume).work) as work:
        return tar_stream.used_bytes(work / entry.name)


@contextmanager
def taken(system: System, entry: Entry) -> Iterator[Path]:
    """Keep other processes from moving or deleting an entry, and yield its directory.

    Raises:
        AgentError: The entry is gone, or a restore needs it.
    """
    directory = Directory(system, entry.volume)
    with directory.locked():
        unfinished = swap.Swap.read(directory)
        if unfinished and entry.name in (unfinished.source, unfinished.aside):
            raise BusyError(f"an interrupted restore needs {entry.name}", "Run that restore again first")
        if not entry.is_valid or not (directory.work / entry.name).is_dir():
            raise AgentError(f"{entry.name} no longer exists")
        yield directory.work / entry.name


def free(system: System, entry: Entry) -> None:
    """Delete an entry. It first loses its name, so that no restore can find a part of it. Raises as taken() does."""
    with taken(system, entry) as data:
        with pinned(data.parent) as work:
            _delete_remains(work)
            (work / entry.name).rename(work / _FREEING)
            files.fsync(work)
            _delete_remains(work)
        _remove_if_empty(entry.volume, data.parent)


def finish_freeing(system: System) -> None:
    """Delete what an interrupted free() has left."""
    for volume in volumes_with(system, _FREEING):
        directory = Directory(system, volume)
        with suppress(AgentError, OSError), directory.locked():  # the next call tries again
            with pinned(directory.work) as work:
                _delete_remains(work)
            _remove_if_empty(volume, directory.work)


def hand_over(system: System, entry: Entry, volume: str) -> None:
    """Move an entry to the volume of a later claim with the same name. The caller has locked that volume."""
    if not entry.claim or entry.claim != claim_of(volume):
        raise AgentError(f"{entry.name} is the data of another claim")
    directory = Directory(system, volume)
    with taken(system, entry) as data:
        directory.create_work()
        data.rename(directory.work / entry.name)
        files.fsync(directory.work)
        _remove_if_empty(entry.volume, data.parent)


def _places(system: System) -> list[str]:
    return [unquote(record.name) for record in system.path(_PLACES).glob("%2F*")]


def _other_volumes(system: System) -> list[str]:
    """Return the volumes that were not provisioned."""
    return sorted({*declared(system), *(place for place in _places(system) if not place.endswith(_ALL))})


def _home_in(parent: Path) -> Path:
    return work_beside(parent / "volume").parent


def _directories(system: System) -> Iterator[tuple[str, str]]:
    """Yield a volume's path and a name, for each directory in a Directory.work."""
    works = {}
    for parent in claim_directories(system):
        for work in _home_in(system.path(parent).resolve()).glob("pvc-*"):
            works[f"{parent}/{work.name}"] = work
    for volume in _other_volumes(system):
        works[volume] = Directory(system, volume).work
    for volume, work in works.items():
        try:
            with pinned(work) as opened, os.scandir(opened) as items:
                names = [item.name for item in islice(items, _MAX_ENTRIES) if item.is_dir(follow_symlinks=False)]
        except OSError as error:  # most volumes have no such directory, and a failed disk must not hide the others
            log.debug("cannot list %s: %s", work, error)
        else:
            yield from ((volume, name) for name in names)


def _delete_remains(work: Path) -> None:
    run_checked("rm", "--recursive", "--force", "--one-file-system", str(work / _FREEING))


def _remove_if_empty(volume: str, work: Path) -> None:
    if claim_of(volume):
        with suppress(OSError):
            work.rmdir()
