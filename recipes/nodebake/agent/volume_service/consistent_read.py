"""Let a reader see volumes as they were at one moment, on their node.

A quiet volume is read as it is, and a busy one is cloned (cloning.py). Fingerprints prove the result: if a quiet volume
changes before all volumes have been read, it counts as busy, and the work begins again. So all that is read is of one
moment. If no clone is possible, the reader gets the live files, and the result says why.

With a barrier, the nodes of a namespace do all this in step, so that their volumes are of the same moment. A node that
cannot clone then fails as a whole, and the control plane orders its claims pod by pod.

Before an update, quiet volumes are cloned too, and the clones stay (rollback_clones.py).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from nodebake.protocol.backups.claims import Kind
from nodebake.protocol.errors import AgentError

from ..host.system import System
from ..volumes import scan, swap
from ..volumes.calls import Reading
from ..volumes.directory import BusyError, Directory
from ..volumes.scan import Scan
from . import changed_files, containers
from .cloner import clone_space, cloning
from .cloner.clone import Clone
from .rollback_clones import RollbackClones

log = logging.getLogger(__name__)

# cloning.clone_all(), which still needs the originals and the stack
_CloneAll = Callable[..., list[tuple[Clone, Scan]]]


@dataclass(frozen=True)
class Volume:
    """A volume to read.

    Attributes:
        name: The name of the PersistentVolume.
        directory: Its directory.
        fingerprint: Reading.fingerprint of the last copy if that copy is consistent, or "".
        was_inconsistent: The files have changed during the last copy.
        bound_at: LocalVolume.bound_at.
    """

    name: str
    directory: Directory
    fingerprint: str
    was_inconsistent: bool
    bound_at: int


@dataclass(frozen=True)
class View:
    """The files of a volume, or of its clone.

    Attributes:
        volume: The volume.
        path: The directory with the files.
        excluded: The names at the top of `path` that are not the application's data.
        restic_options: Options for `restic backup`.
        size: Bytes on the disk, without holes.
    """

    volume: Volume
    path: Path
    excluded: tuple[str, ...]
    restic_options: tuple[str, ...]
    size: int


def read_all(
    system: System,
    volumes: Sequence[Volume],
    pauses: cloning.Pauses,
    read: Callable[[View], str],
    rollback_clones: RollbackClones | None = None,
    make_room: cloning.MakeRoom | None = None,
) -> list[Reading | AgentError]:
    """Read the volumes that have changed, as they were at one moment, and return one result for each volume.

    Args:
        system: This machine.
        volumes: The volumes.
        pauses: The limit for the containers' pause, and the barrier.
        read: Stores the files, and returns a name for it. It may be called again for a volume, and must then have the
            same parent. It must accept that live files vanish.
        rollback_clones: Gets the clones that it wants, of the same moment.
        make_room: See cloning.clone_all().

    Raises:
        AgentError: There is a barrier, and no clone is possible.
    """
    items = _begin(system, volumes, read, rollback_clones)
    clone_all = partial(cloning.clone_all, system, pauses=pauses, make_room=make_room)
    try:
        is_read = bool(rollback_clones and _read_and_keep(system, _usable(items), clone_all, pauses, rollback_clones))
        while not pauses.agree(is_ready=is_read or _read_one_moment(system, _usable(items), clone_all, pauses)):
            log.info("files have changed during the copy, so their volume is cloned")
            is_read = False
    except AgentError as obstacle:
        if pauses.barrier:
            raise
        log.info("copying the live files, because %s", obstacle.problem)
        if not _read_without_clones(_usable(items)):
            for item in _usable(items):
                item.distrust(f"files have changed during the copy, and {obstacle}")
    for item in _usable(items):
        with item.step():
            item.end()
    return [item.outcome for item in items]


def keep_all(
    system: System, volumes: Sequence[Volume], pauses: cloning.Pauses, rollback_clones: RollbackClones
) -> None:
    """Give `rollback_clones` clones of one moment, or the reason why there are none. See read_all()."""
    items = _begin(system, volumes, lambda _: "", rollback_clones)
    try:
        _read_and_keep(
            system, _usable(items), partial(cloning.clone_all, system, pauses=pauses), pauses, rollback_clones
        )
    except AgentError:  # `rollback_clones` has got the error
        if pauses.barrier:
            raise


def require_data(directory: Directory, bound_at: int, claim: str) -> None:
    """Raise AgentError unless the volume of NAMESPACE/CLAIM has its data in place."""
    if swap.is_unfinished(directory, bound_at):
        raise AgentError("a restore of the volume is not finished", "See: kubectl nodebake status --cluster")
    if directory.is_lost(bound_at):
        raise AgentError("the volume's data is gone", f"To restore it: kubectl nodebake restore {claim}")


def _begin(
    system: System, volumes: Sequence[Volume], read: Callable[[View], str], rollback_clones: RollbackClones | None
) -> list[_Item]:
    items = [_Item(system, volume, read) for volume in volumes]
    for item in items:
        with item.step():
            item.begin()
        if rollback_clones and item.has_failed and isinstance(item.outcome, AgentError):
            rollback_clones.refuse(item.volume.name, item.outcome)
    return items


def _usable(items: Sequence[_Item]) -> list[_Item]:
    return [item for item in items if not item.has_failed]


def _read_and_keep(
    system: System,
    items: Sequence[_Item],
    clone_all: _CloneAll,
    pauses: cloning.Pauses,
    rollback_clones: RollbackClones,
) -> bool:
    """Read clones of all volumes, and pass them on. Return False if the volumes must be read without clones that stay.

    Raises:
        AgentError: No clone is possible, and all volumes need one, or there is a barrier.
    """
    if not any(rollback_clones.wants(item.volume.name) for item in items):
        return False
    try:
        with ExitStack() as stack:
            clones = clone_all([(item.volume.directory, item.summary) for item in items], stack=stack)
            with _watched(system, clones):
                _read_clones(items, clones)
            for item, (clone, _) in zip(items, clones, strict=True):
                if rollback_clones.wants(item.volume.name):
                    item.pass_on(clone, rollback_clones)
    except AgentError as obstacle:
        for item in items:
            rollback_clones.refuse(item.volume.name, obstacle)
        if pauses.barrier or all(item.is_busy for item in items):
            raise
        return False
    return True


@contextmanager
def _watched(system: System, clones: Sequence[tuple[Clone, Scan]]) -> Iterator[None]:
    with ExitStack() as watchers:
        for clone, _ in clones:
            watchers.enter_context(clone_space.watched(system, clone.path))
        yield


def _read_clones(items: Sequence[_Item], clones: Sequence[tuple[Clone, Scan]]) -> None:
    for item, (clone, summary) in zip(items, clones, strict=True):
        item.read_clone(clone, summary)


def _read_one_moment(system: System, items: Sequence[_Item], clone_all: _CloneAll, pauses: cloning.Pauses) -> bool:
    """Read all volumes, and return False if a quiet one has become busy. Raise AgentError if no clone is possible."""
    busy = [item for item in items if item.is_busy]
    # The sooner a quiet volume is read, the better is its chance to stay quiet until then.
    quiet = sorted((item for item in items if not item.is_busy), key=lambda item: not item.is_unchanged)
    needs_proof = bool(pauses.barrier) or any(not item.is_unchanged for item in items)
    for item in quiet:
        with item.step():
            item.settle()
    with ExitStack() as stack:
        originals = [(item.volume.directory, item.summary) for item in busy]
        clones = clone_all(originals, stack=stack) if busy or pauses.barrier else []
        with _watched(system, clones):
            for item in _usable(quiet):
                with item.step():
                    item.read_quiet()
                    item.is_busy = needs_proof and item.has_changed()
            if any(item.is_busy for item in _usable(quiet)):
                return False
            _read_clones(busy, clones)
    return True


def _read_without_clones(items: Sequence[_Item]) -> bool:
    """Read the live files of all volumes, and return True if no volume has changed meanwhile."""
    for item in items:
        with item.step():
            item.has_changed()
            item.settle()
    # Reading everything would be too much for a copy that will probably not be consistent.
    hasty = [item for item in items if item.volume.was_inconsistent]
    for item in _usable(items):
        with item.step():
            item.read_live(is_thorough=item not in hasty)
    if _has_any_changed(items):
        return False
    for item in _usable(hasty):
        with item.step():
            item.read_live(is_thorough=True)
    return not (hasty and _has_any_changed(items))


def _has_any_changed(items: Sequence[_Item]) -> bool:
    for item in _usable(items):
        with item.step():
            if item.has_changed():
                return True
    return False


class _Item:
    """The work on one volume.

    Attributes:
        summary: The last scan.
        is_busy: The volume needs a clone.
        has_failed: The outcome is a final error.
        outcome: The result so far.
    """

    summary: Scan

    def __init__(self, system: System, volume: Volume, read: Callable[[View], str]) -> None:
        self._system = system
        self._read = read
        self.volume = volume
        self.is_busy = False
        self.has_failed = False
        self.outcome: Reading | AgentError = AgentError("the volume has not been read")

    @property
    def is_unchanged(self) -> bool:
        """True if the last copy has the files of the last scan."""
        return not self.has_failed and self.summary.fingerprint == self.volume.fingerprint

    @contextmanager
    def step(self) -> Iterator[None]:
        """Make an error the outcome of this volume, so that the other volumes continue."""
        try:
            yield
        except AgentError as error:
            self.outcome = error
            self.has_failed = True
        except OSError as error:
            self.outcome = AgentError(f"the volume cannot be read ({error})", "Check its disk")
            self.has_failed = True

    def begin(self) -> None:
        """Scan the volume, and guess whether it is busy."""
        directory = self.volume.directory
        if directory.is_inherited:  # after a reinstallation, no pod may have needed the volume yet
            with suppress(BusyError), directory.locked():
                directory.adopt(self.volume.bound_at)
        self._require_data()
        self.summary = scan.scan(directory.path, directory.excluded)
        if not self.summary.is_quiet and not self.is_unchanged:
            self.is_busy = bool(containers.writing_to(self._system, [directory.path]))

    def settle(self) -> None:
        """Make sure that each further write changes the fingerprint."""
        if not self.is_unchanged:
            scan.wait_for_tick(self.summary.changed_at)
            cloning.write_back(self.volume.directory)

    def has_changed(self) -> bool:
        """Scan the volume again, and return whether the result differs."""
        earlier = self.summary.fingerprint
        self.summary = scan.scan(self.volume.directory.path, self.volume.directory.excluded)
        return self.summary.fingerprint != earlier

    def read_quiet(self) -> None:
        """Read the live files, unless the last copy has them. The outcome counts only if they do not change."""
        if self.is_unchanged:
            self._record("", Kind.IDLE_FILES)
        else:
            self.read_live(is_thorough=True)

    def read_live(self, *, is_thorough: bool) -> None:
        """Read the live files. Without `is_thorough`, the reader may keep outdated files of the last copy."""
        directory = self.volume.directory
        options = self._options() if is_thorough else ()
        view = View(self.volume, directory.path, directory.excluded, options, self.summary.size)
        self._record(self._read(view), Kind.IDLE_FILES)

    def read_clone(self, clone: Clone, summary: Scan) -> None:
        """Read a clone of the files in `summary`. Raise AgentError if the clone was damaged meanwhile."""
        self.summary = summary
        with self.step():
            self._record(
                self._read(View(self.volume, clone.path, (), self._options(), summary.size)), Kind.PAUSED_FILES
            )
        with suppress(OSError):
            if scan.scan(clone.path).shape == summary.shape:
                return
        self.has_failed = False  # the damage may have made the reader fail
        raise clone_space.lost()

    def pass_on(self, clone: Clone, rollback_clones: RollbackClones) -> None:
        """Give `rollback_clones` the clone that was just read, even if the reader has failed."""
        self._require_data()
        snapshot = self.outcome.result if isinstance(self.outcome, Reading) else ""
        rollback_clones.keep(self.volume.name, clone, self.summary, snapshot)

    def distrust(self, doubt: str) -> None:
        """Mark what has been read as not consistent."""
        if isinstance(self.outcome, Reading):
            self.outcome = replace(self.outcome, kind=Kind.LIVE_FILES, fingerprint="", doubt=doubt)

    def end(self) -> None:
        """Check that no restore has begun meanwhile, and prepare the next copy."""
        self._require_data()
        if isinstance(self.outcome, Reading) and self.outcome.fingerprint and self.outcome.result:
            changed_files.remember(self._system, self.volume.name, self.summary)

    def _require_data(self) -> None:
        require_data(self.volume.directory, self.volume.bound_at, "NAMESPACE/CLAIM")

    def _options(self) -> tuple[str, ...]:
        """Return the options with which restic reads every file that has changed, and few others."""
        if not self.volume.fingerprint:  # a file of that copy can be outdated, although its times are not
            return ("--force",)
        if changed_files.are_possible(self._system, self.volume.name, self.volume.fingerprint, self.summary):
            return ()
        return ("--ignore-inode", "--ignore-ctime")

    def _record(self, result: str, kind: Kind) -> None:
        summary = self.summary
        self.outcome = Reading(result, kind, summary.size, summary.is_empty, summary.fingerprint, "")
