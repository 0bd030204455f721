"""The programs that work on a volume's directory. A control plane runs them through node.py, and reads their JSON."""

from __future__ import annotations

import json
import logging
import os
import stat
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path

from nodebake.protocol.errors import AgentError
from nodebake.protocol.typed_json import Reader
from nodebake.protocol.types import Json

from ..host.log import abbreviate, printable
from ..host.system import System, run_checked
from . import containers, entrance, expiry, set_aside, swap, tree
from .channel import Link
from .directory import EXISTING, BusyError, Directory, LocalVolume, declared, pods_with, without_links
from .entrance import Entrance
from .listing import Listing
from .program import Program
from .set_aside import Entry

log = logging.getLogger(__name__)

_NEW = "new"  # in Directory.work: the data of a copy, until it moves into the volume
_UNMOUNT_S = 120
_LOCK_S = 2  # watch.py takes the lock for a moment whenever a pod comes or goes


@dataclass(frozen=True)
class Sending:
    """The request for the set-aside data `name` of the volume at `path`. `end_mark` follows a complete archive."""

    path: str
    name: str
    entrance: Entrance
    end_mark: str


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
    directory = adopted(System(), path, bound_at)
    existing = next(place for place in (directory.path, *directory.path.parents) if place.exists())
    is_lost = directory.is_lost(bound_at)
    label = swap.whole_label(directory, bound_at)
    replaced = {entry.name for kind in (swap.REPLACED, set_aside.BEFORE) for entry in directory.work.glob(f"{kind}*")}
    if label and Entry(path, label).is_valid:
        replaced.add(label)  # to repeat the command
    usable_bytes = tree.usable_bytes(existing)
    if is_lost and (unfinished := swap.Swap.read(directory)) and not unfinished.source.startswith(swap.WHOLE):
        replaced |= {unfinished.source, unfinished.aside} - {_NEW}  # to repeat the command, or to go back
    elif is_lost:
        with suppress(AgentError):  # the next restore deletes the remains of a transfer, if there are any
            usable_bytes += tree.used_bytes(without_links(directory.work / _NEW))
    facts = {
        "is_lost": is_lost and label is None,
        "restored": label or "",
        "is_inherited": directory.is_inherited,
        "pods": pods_with(name),
        "usable_bytes": usable_bytes,
        "replaced": sorted(replaced)[-20:],
    }
    print(json.dumps(facts))


def hold(name: str, path: str, bound_at: int) -> None:
    """Keep further pods from mounting a volume, until release()."""
    directory = adopted(System(), path, bound_at)
    with directory.locked(patience_s=_LOCK_S):
        _hold(directory, bound_at)
    log.debug("holding the volume %s", name)
    print("{}")


def release(name: str, path: str, bound_at: int) -> None:
    """Let pods mount a held volume, unless its data is gone."""
    directory = Directory(System(), path)
    with directory.locked(patience_s=_LOCK_S):
        _finish_swap(directory, bound_at)
        if swap.whole_label(directory, bound_at) is not None:
            _release(directory, bound_at)
            log.debug("released the volume %s", name)
    print("{}")


def list_set_aside(claim: str) -> None:
    """Print the listing of the set-aside data that belongs to NAMESPACE/CLAIM."""
    print(json.dumps(asdict(Listing.of([entry for entry in expiry.entries(System()) if entry.claim == claim]))))


def send_set_aside() -> None:
    """Send set-aside data to a control plane as a tar archive."""
    Link.serve(Reader(Sending, "the control plane's request", "Update all machines"), partial(_send, System()))


def _send(system: System, link: Link, request: Sending) -> Json:
    entry = Entry(request.path, request.name)
    if not entry.claim or entry not in set_aside.scan(system):
        raise AgentError(f"{printable(request.name)} no longer exists")
    with (
        link.interruptible(),
        set_aside.taken(system, entry) as data,
        entrance.connect(system, request.entrance) as connection,
        closing(Program(tree.pack_command(data))) as tar,
    ):
        connection.settimeout(None)
        while chunk := tar.output.read(tree.CHUNK_BYTES):
            connection.sendall(chunk)
        if tar.wait():
            raise AgentError(f"tar could not read all of {data}")
        connection.sendall(request.end_mark.encode())
    return {}


def replace(
    name: str,
    path: str,
    bound_at: int,
    subdirectory: str,
    end_mark: str,
    earlier: str,
    origin: str = "",
    label: str = "",
) -> None:
    """Replace the volume's data, and print where the old data is.

    Args:
        name: The name of the PersistentVolume.
        path: Its directory.
        bound_at: The time of its binding.
        subdirectory: The part of the volume that the archive replaces, or "".
        end_mark: The text that follows the archive on standard input, or "" if there is no archive.
        earlier: The name of set-aside data that returns, EXISTING, or "". Without this and an archive, the volume
            becomes empty.
        origin: The directory of the volume that has `earlier`, if that was the volume of an earlier claim.
        label: A name for the new data. With a label, the volume stays held, and a repetition changes nothing.
    """
    fill = partial(tree.unpack, sys.stdin.buffer, end_mark.encode()) if end_mark else None
    volume = LocalVolume(name, "", path, bound_at)
    print(json.dumps(replace_data(System(), volume, subdirectory, fill, earlier=earlier, origin=origin, label=label)))


def replace_data(
    system: System,
    volume: LocalVolume,
    subdirectory: str,
    fill: Callable[[Path], list[str]] | None,
    *,
    earlier: str = "",
    origin: str = "",
    label: str = "",
) -> Json:
    """Do the work of replace(). `fill` writes the new data to a directory, and returns the names that it left out."""
    directory = Directory(system, volume.path)
    set_aside.remember(system, volume.path)
    left_out = []

    def create(new: Path) -> None:
        if fill:
            left_out.extend(fill(new))
        elif not new.exists():
            _create_top(directory, new)

    with directory.locked(patience_s=_LOCK_S):
        was_lost = directory.is_lost(volume.bound_at)
        if earlier == EXISTING:
            _accept_inherited(directory, volume, label)
            replaced = []
        else:
            if origin and not _has_taken(directory, volume.bound_at, earlier):
                set_aside.hand_over(system, Entry(origin, earlier), volume.path)
            _hold(directory, volume.bound_at)
            try:
                _wait_until_unmounted(system, directory, volume.name)  # from here on, no pod can change anything
                replaced = _replace(directory, volume.bound_at, subdirectory, earlier, label, create)
            except BaseException:
                if not was_lost and swap.whole_label(directory, volume.bound_at) == "":
                    _release(directory, volume.bound_at)
                raise
        if not label:
            _release(directory, volume.bound_at)
    return {"replaced": replaced, "left_out": abbreviate(list(map(printable, left_out)))}


def adopted(system: System, path: str, bound_at: int) -> Directory:
    """Return the directory. After a reinstallation, no pod may have needed it yet."""
    directory = Directory(system, path)
    if directory.is_inherited:
        with suppress(BusyError), directory.locked():
            directory.adopt(bound_at)
    return directory


def _hold(directory: Directory, bound_at: int) -> None:
    if directory.is_inherited:
        directory.hide()  # after a failed transfer, the data must still return to its claim
        return
    if not directory.is_lost(bound_at):
        swap.record_whole(directory, bound_at)
    directory.hold()


def _accept_inherited(directory: Directory, volume: LocalVolume, label: str) -> None:
    if directory.is_inherited:
        swap.record_whole(directory, volume.bound_at, label)
        directory.hold()
    elif swap.whole_label(directory, volume.bound_at) != EXISTING:
        raise AgentError(f"the volume {volume.name} has no data of an earlier installation")


def _has_taken(directory: Directory, bound_at: int, earlier: str) -> bool:
    """Return whether an earlier attempt has fetched this set-aside data from the volume of another claim."""
    record = swap.Swap.read(directory)
    is_in_place = swap.whole_label(directory, bound_at) == earlier[: swap.MAX_LABEL]
    return is_in_place or (directory.work / earlier).exists() or (record is not None and record.source == earlier)


def _replace(
    directory: Directory, bound_at: int, subdirectory: str, earlier: str, label: str, create: Callable[[Path], None]
) -> list[str]:
    """Put new data into a held volume. Return the paths of the data that was set aside, in order."""
    label = label or earlier[: swap.MAX_LABEL]
    replaced = _finish_swap(directory, bound_at)
    if label and swap.whole_label(directory, bound_at) == label:
        return replaced
    if swap.whole_label(directory, bound_at) is None:
        swap.forget(directory)
    subdirectory = swap.subdirectory_of(earlier) or subdirectory
    _prepare(directory, swap.target(directory, subdirectory), earlier, create)
    directory.hold()
    if not directory.content.exists():
        _create_top(directory, directory.content)
    swap.Swap.begin(directory, earlier or _NEW, subdirectory)
    return replaced + _finish_swap(directory, bound_at, label)


def _finish_swap(directory: Directory, bound_at: int, label: str = "") -> list[str]:
    """Do the remaining steps of a recorded swap, if there is one. Return the path of the data that it has set aside."""
    record = swap.Swap.read(directory) if directory.is_lost(bound_at) else None
    if record is None:
        return []
    if record.source.startswith(swap.WHOLE):
        aside = directory.work / record.aside
        return [str(aside)] if aside.exists() else []
    replaced = record.finish(directory)
    swap.record_whole(directory, bound_at, label or record.source[: swap.MAX_LABEL], record.aside)
    return replaced


def _release(directory: Directory, bound_at: int) -> None:
    directory.release(bound_at)
    swap.forget(directory)


def _wait_until_unmounted(system: System, directory: Directory, name: str) -> None:
    """Wait for the volume's pods, and for those that write to its directory through a hostPath or another volume."""
    deadline = time.monotonic() + _UNMOUNT_S
    while (writers := containers.writing_to(system, [directory.content])) or pods_with(name):
        if time.monotonic() > deadline:
            pod = f"the pod {writers[0].namespace}/{writers[0].pod}" if writers else "a pod"
            remedy = "Stop its workload, and any Kubernetes operator that starts it again. Then run the command again"
            raise AgentError(f"{pod} still has the volume mounted", remedy)
        time.sleep(0.5)


def _prepare(directory: Directory, target: Path, earlier: str, create: Callable[[Path], None]) -> None:
    """Check that the replaced data `earlier` exists, or else create a complete directory with the new data."""
    directory.create_work()
    new = directory.work / _NEW
    remove = ("rm", "--recursive", "--force", "--one-file-system", str(new))
    run_checked(*remove)
    if earlier:
        without_links(directory.work / earlier).stat()
        return
    try:
        if directory.entries(target):  # for an archive without an entry for its top
            new.mkdir()
            status = target.stat()
            os.chown(new, status.st_uid, status.st_gid)
            new.chmod(stat.S_IMODE(status.st_mode))
        create(new)
    except BaseException:
        run_checked(*remove)
        raise


def _create_top(directory: Directory, path: Path) -> None:
    """Create the top of an empty volume, with the mode that it had originally."""
    path.mkdir()
    path.chmod(0o755 if directory.is_declared else 0o777)
