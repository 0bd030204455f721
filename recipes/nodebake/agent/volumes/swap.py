"""Set a held volume's data aside, and move new data into its place.

That takes many renames on a mount point. A record therefore precedes the first rename, and the next restore finishes
a recorded swap before it does anything else. So neither the volume nor any replaced data is ever a part of a whole.

A record whose source begins with WHOLE has nothing left to move. It says that the held volume's data is complete, and
which restore has put it there.
"""

from __future__ import annotations

import hashlib
import os
import re
import time
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote, unquote

from nodebake.protocol.errors import AgentError

from ..host import files
from ..host.system import run_checked
from . import file_copy, scan
from .directory import RESERVED, Directory, pinned, without_links

REPLACED = "replaced-"  # followed by a time, an ID of the volume, and "+DIRECTORY" if only that directory was replaced
WHOLE = "whole."  # followed by the time of the binding, a dot, and a label
MAX_LABEL = 200  # characters. The source of a record must be a valid file name
# The record is the text of a symbolic link. That is written atomically, and is safe to read where pods can write.
_RECORD = "swap"
_NAMES = re.compile(rf"(\w[\w.~%+-]*)/({REPLACED}[\w.~%+-]*)", re.ASCII)  # a report prints them in commands
_MOVING = "moving"  # exists until all old entries of a mount point are in it


@dataclass(frozen=True)
class Swap:
    """A swap that has begun. The caller holds the volume, and no pod has it mounted.

    Attributes:
        source: The name of the complete new data in Directory.work.
        aside: The name that the old data gets there.
    """

    source: str
    aside: str

    @classmethod
    def begin(cls, directory: Directory, source: str, subdirectory: str) -> Swap:
        """Record a swap of the volume, or of only its `subdirectory`."""
        aside = unused_name(directory, subdirectory)
        if target(directory, subdirectory) == directory.path and directory.entries(directory.path):
            without_links(directory.work / _MOVING).mkdir(exist_ok=True)
        _sync(directory)
        _write(directory, source, aside)
        return cls(source, aside)

    @classmethod
    def read(cls, directory: Directory) -> Swap | None:
        """Return the recorded swap, or None."""
        record = directory.work / _RECORD
        names = record.is_symlink() and _NAMES.fullmatch(str(record.readlink()))
        return cls(names[1], names[2]) if names else None

    def finish(self, directory: Directory) -> list[str]:
        """Do the remaining steps. Return the path of the old data, if there was any."""
        source = without_links(directory.work / self.source)
        aside = without_links(directory.work / self.aside)
        if source.exists():
            destination = target(directory, subdirectory_of(self.aside))
            if destination == directory.path:
                _swap_entries(directory, source, aside)
            else:
                if destination.is_dir() and not directory.entries(destination):
                    destination.rmdir()
                elif destination.exists():
                    destination.rename(aside)
                destination.parent.mkdir(parents=True, exist_ok=True)
                source.rename(destination)
        _sync(directory)
        return [str(aside)] if aside.exists() else []


def record_whole(directory: Directory, bound_at: int, label: str = "", aside: str = REPLACED) -> None:
    """Record that the volume's data is complete. `label` names the source of that data, or is "" for the old data."""
    _write(directory, f"{WHOLE}{bound_at}.{label}", aside)


def whole_label(directory: Directory, bound_at: int) -> str | None:
    """Return the label of record_whole(), or None unless the volume is held with complete data of this binding."""
    record = Swap.read(directory)
    prefix = f"{WHOLE}{bound_at}."
    if record and record.source.startswith(prefix) and directory.is_lost(bound_at) and directory.content.exists():
        return record.source.removeprefix(prefix)
    return None


def is_unfinished(directory: Directory, bound_at: int) -> bool:
    """Return whether a restore holds the volume, and has complete data for it."""
    record = Swap.read(directory)
    if record is None or record.source.startswith(WHOLE):
        return whole_label(directory, bound_at) is not None
    return directory.is_lost(bound_at) and directory.content.exists()


def forget(directory: Directory) -> None:
    """Delete the record of a finished swap."""
    record = without_links(directory.work) / _RECORD
    if os.path.lexists(record):
        run_checked("rm", "--recursive", "--force", "--one-file-system", str(record))  # a pod may have made a directory
        files.fsync(directory.work)


def unused_name(directory: Directory, subdirectory: str) -> str:
    """Return a name for the replaced data of a volume, or of only its `subdirectory`.

    No other volume gets that name, because `nodebake free NAME` deletes the data of all volumes that have it.
    """
    suffix = f"-{hashlib.sha256(bytes(directory.path)).hexdigest()[:8]}"
    if subdirectory:
        suffix += f"+{quote(subdirectory, safe='')}"
    while (directory.work / (name := f"{REPLACED}{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}{suffix}")).exists():
        time.sleep(1)
    return name


def subdirectory_of(name: str) -> str:
    """Return the directory in the volume that replaced data comes from, or "" for the whole volume."""
    return unquote(name.partition("+")[2])


def target(directory: Directory, subdirectory: str) -> Path:
    """Return the place of a directory in the held volume. Raise AgentError if no data can move there."""
    place = directory.content / subdirectory
    is_reserved = directory.is_mount and place.is_relative_to(directory.work.parent)
    if subdirectory.startswith("/") or ".." in subdirectory.split("/") or is_reserved:
        raise AgentError(f"the directory {subdirectory} is not inside the volume")
    if file := next((part for part in without_links(place).parents if part.exists() and not part.is_dir()), None):
        raise AgentError(f"{file.name} in the volume is not a directory", "Rename that file, and run the command again")
    return place


def _write(directory: Directory, source: str, aside: str) -> None:
    """Replace the record. The pods of a mount point may still be running."""
    with pinned(without_links(directory.work), create=True) as work:
        draft = work / f"{_RECORD}.new"
        for path in (draft, work / _RECORD):
            if path.is_dir() and not path.is_symlink():  # a pod has made it
                run_checked("rm", "--recursive", "--force", "--one-file-system", str(path))
        draft.unlink(missing_ok=True)
        draft.symlink_to(f"{source}/{aside}")
        draft.rename(work / _RECORD)
        files.fsync(work)


def _swap_entries(directory: Directory, source: Path, aside: Path) -> None:
    """Swap the data of a mount point, which cannot be renamed."""
    moving = without_links(directory.work / _MOVING)
    if moving.exists():
        _move_entries(directory, directory.path, moving)
        moving.rename(aside)
        files.fsync(directory.work)
    _move_entries(directory, source, directory.path)
    source.rmdir()


def _move_entries(directory: Directory, source: Path, destination: Path) -> None:
    with scan.opened(source) as original, scan.opened(destination) as copy:
        file_copy.update_metadata(original, copy, os.fstat(original))
    for entry in directory.entries(source):
        if entry.name == RESERVED:  # in a copy from another volume
            entry.rename(destination / f"{RESERVED}.restored")
        else:
            entry.rename(destination / entry.name)
    files.fsync(destination)


def _sync(directory: Directory) -> None:
    run_checked("sync", "--file-system", str(directory.work))
