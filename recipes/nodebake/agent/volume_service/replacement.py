"""Replace the data of a volume while no pod has it mounted, and set the old data aside."""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from nodebake.protocol.errors import AgentError

from ..host import files
from ..host.log import abbreviate, printable
from ..host.system import System, run_checked
from ..volumes import calls, set_aside, swap
from ..volumes.directory import EXISTING, RESERVED, Directory, LocalVolume, pinned, pods_with, without_links
from ..volumes.set_aside import Entry
from . import containers, headroom
from .cloner import clone_space
from .cloner.clone import TOP, Clone
from .holds import LOCK_S, NEW, finish_swap, hold_directory, release_directory
from .limits import projects

_UNMOUNT_S = 120
_CHECK_S = 0.05


def replace_data(
    system: System,
    volume: LocalVolume,
    subdirectory: str,
    fill: Callable[[Path], list[str]] | None,
    *,
    earlier: str = "",
    origin: str = "",
    label: str = "",
) -> calls.Replaced:
    """Replace a volume's data. calls.Move describes `earlier`, `origin` and `label`.

    Args:
        subdirectory: The part of the volume that the new data replaces, or "".
        fill: Writes the new data to a directory, and returns the names that it has left out.
    """
    directory = Directory(system, volume.path)
    set_aside.remember(system, volume.path)
    left_out = []

    def create(new: Path) -> None:
        if fill:
            left_out.extend(fill(new))
        elif not new.exists():
            _create_top(directory, new)

    with directory.locked(patience_s=LOCK_S):
        was_lost = directory.is_lost(volume.bound_at)
        if earlier == EXISTING:
            _accept_inherited(directory, volume, label)
            replaced = []
        else:
            if origin and not _has_taken(directory, volume.bound_at, earlier):
                set_aside.hand_over(system, Entry(origin, earlier), volume.path)
            hold_directory(directory, volume.bound_at)
            try:
                wait_until_unmounted(system, directory, volume.name)  # from here on, no pod can change anything
                replaced = _replace(directory, volume.bound_at, subdirectory, earlier, label, create)
            except BaseException:
                if not was_lost and swap.whole_label(directory, volume.bound_at) == "":
                    release_directory(directory, volume.bound_at)
                raise
            projects.prepare_restored(directory)
        if not label:
            release_directory(directory, volume.bound_at)
    return calls.Replaced(replaced, abbreviate(list(map(printable, left_out))))


def set_clone_aside(system: System, volume: LocalVolume) -> calls.Replaced:
    """Carry out calls.CloneHeld."""
    directory = Directory(system, volume.path)
    if directory.is_mount and not directory.work.parent.exists():  # Kafka would not start again
        raise AgentError(f"the volume is a mount point, and has no directory {RESERVED} for the clone")
    set_aside.remember(system, volume.path)
    with directory.locked(patience_s=LOCK_S), ExitStack() as stack:
        wait_until_unmounted(system, directory, volume.name)
        clone = Clone(
            directory.content, directory.excluded, stack.enter_context(clone_space.reserved(directory)), stack
        )
        next_check = 0.0

        def require_room() -> None:
            nonlocal next_check
            if time.monotonic() > next_check:
                next_check = time.monotonic() + _CHECK_S
                if headroom.is_short(system, clone.path):
                    raise AgentError("the disk has no room for a clone")

        clone.update(0, require_room)
        run_checked("sync", "--file-system", str(directory.work))
        name = swap.unused_name(directory, "")
        with pinned(directory.work) as work:
            os.rename(TOP, work / name, src_dir_fd=clone.home)
            files.fsync(work)
    return calls.Replaced([str(directory.work / name)])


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
    replaced = finish_swap(directory, bound_at)
    if label and swap.whole_label(directory, bound_at) == label:
        return replaced
    if swap.whole_label(directory, bound_at) is None:
        swap.forget(directory)
    subdirectory = swap.subdirectory_of(earlier) or subdirectory
    _prepare(directory, swap.target(directory, subdirectory), earlier, create)
    directory.hold()
    if not directory.content.exists():
        _create_top(directory, directory.content)
    swap.Swap.begin(directory, earlier or NEW, subdirectory)
    return replaced + finish_swap(directory, bound_at, label)


def wait_until_unmounted(system: System, directory: Directory, name: str) -> None:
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
    new = directory.work / NEW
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
