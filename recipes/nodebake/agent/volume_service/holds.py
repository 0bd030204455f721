"""Keep pods from mounting a volume, let them mount it again, and tell a control plane the volume's state."""

from __future__ import annotations

import logging
import os
import stat
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from nodebake.protocol.errors import AgentError

from ..host.system import System
from ..volumes import calls, scan, set_aside, swap, tar_stream
from ..volumes.directory import BusyError, Directory, LocalVolume, declared, pinned, pods_with, without_links
from ..volumes.set_aside import Entry
from .limits import projects

log = logging.getLogger(__name__)

NEW = "new"  # in Directory.work: the data of a copy, until it moves into the volume
LOCK_S = 2  # volume_watch.py takes the lock for a moment whenever a pod comes or goes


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


def inspect(system: System, volume: LocalVolume) -> calls.State:
    """Return the facts for a restore's plan."""
    directory = adopted(system, volume)
    # New data is written beside the volume. Inside of it, the file system would report only the room below its limit.
    existing = directory.path if directory.is_mount else next(filter(Path.exists, directory.path.parents))
    is_lost = directory.is_lost(volume.bound_at)
    label = swap.whole_label(directory, volume.bound_at)
    replaced = {entry.name for kind in (swap.REPLACED, set_aside.BEFORE) for entry in directory.work.glob(f"{kind}*")}
    if label and Entry(volume.path, label).is_valid:
        replaced.add(label)  # to repeat the command
    usable_bytes = tar_stream.usable_bytes(existing)
    if is_lost and (unfinished := swap.Swap.read(directory)) and not unfinished.source.startswith(swap.WHOLE):
        replaced |= {unfinished.source, unfinished.aside} - {NEW}  # to repeat the command, or to go back
    elif is_lost:
        with suppress(AgentError):  # the next restore deletes the remains of a transfer, if there are any
            usable_bytes += tar_stream.used_bytes(without_links(directory.work / NEW))
    return calls.State(
        is_lost=is_lost and label is None,
        restored=label or "",
        is_inherited=directory.is_inherited,
        pods=pods_with(volume.name),
        usable_bytes=usable_bytes,
        replaced=sorted(replaced)[-20:],
        disk=existing.stat().st_dev,
    )


def peek(system: System, volume: LocalVolume, paths: Iterable[str]) -> dict[str, str]:
    """Carry out calls.Peek. The volume may be held."""
    directory = Directory(system, volume.path)
    top = directory.path if directory.path.exists() else directory.content
    beginnings = {}
    for path in paths:
        file = top / path
        with (
            suppress(FileNotFoundError, NotADirectoryError),
            pinned(file.parent) as place,
            scan.opened(place) as parent,
        ):
            if (descriptor := scan.open_entry(parent, file.name, stat.S_IFREG)) is not None:
                with os.fdopen(descriptor, "rb") as opened:
                    beginnings[path] = opened.read(64).hex()
    return beginnings


def hold(system: System, volume: LocalVolume) -> None:
    """Keep further pods from mounting a volume, until release()."""
    directory = adopted(system, volume)
    with directory.locked(patience_s=LOCK_S):
        hold_directory(directory, volume.bound_at)


def release(system: System, volume: LocalVolume) -> None:
    """Let pods mount a held volume, unless its data is gone."""
    directory = Directory(system, volume.path)
    with directory.locked(patience_s=LOCK_S):
        finish_swap(directory, volume.bound_at)
        if swap.whole_label(directory, volume.bound_at) is not None:
            release_directory(directory, volume.bound_at)


def adopted(system: System, volume: LocalVolume) -> Directory:
    """Return a volume's directory. After a reinstallation, no pod may have needed it yet."""
    directory = Directory(system, volume.path)
    if directory.is_inherited:
        with suppress(BusyError), directory.locked():
            directory.adopt(volume.bound_at)
    return directory


def hold_directory(directory: Directory, bound_at: int) -> None:
    """Do the work of hold(). The caller has locked the directory."""
    if directory.is_inherited:
        directory.hide()  # after a failed transfer, the data must still return to its claim
        return
    if not directory.is_lost(bound_at):
        swap.record_whole(directory, bound_at)
    directory.hold()


def finish_swap(directory: Directory, bound_at: int, label: str = "") -> list[str]:
    """Do the remaining steps of a recorded swap, if there is one. Return the path of the data that it has set aside."""
    record = swap.Swap.read(directory) if directory.is_lost(bound_at) else None
    if record is None:
        return []
    if record.source.startswith(swap.WHOLE):
        aside = directory.work / record.aside
        return [str(aside)] if aside.exists() else []
    if swap.subdirectory_of(record.aside) and directory.content.exists():
        projects.dissolve(directory.content)
    replaced = record.finish(directory)
    swap.record_whole(directory, bound_at, label or record.source[: swap.MAX_LABEL], record.aside)
    return replaced


def release_directory(directory: Directory, bound_at: int) -> None:
    """Let pods mount a locked directory whose data is complete."""
    directory.release(bound_at)
    swap.forget(directory)
