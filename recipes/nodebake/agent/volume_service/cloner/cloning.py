"""Clone volumes as they are at one moment, with a short pause of the containers that write to them.

Nearly everything is copied while the containers run. The pause only catches up with their last changes, and is tried
only if a trial run has been fast enough. The clone is then what the disk would have after a power cut at that moment.

With a barrier, several nodes make each attempt in step, and none resumes its containers before all have paused theirs.
An attempt ends for all of them with the first verdict that is False.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from nodebake.protocol.backups import claims
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ...host.system import System, run_checked
from ...volumes import scan
from ...volumes.calls import NOT_ALL_READY
from ...volumes.directory import Directory
from ...volumes.scan import Scan
from .. import containers, headroom
from ..containers import Container
from . import clone_space, freezer
from .clone import Clone

log = logging.getLogger(__name__)

_LONGEST_WRITE_S = 2
_TRIALS = 6
_HOPELESS = 4  # times the limit: such a trial is not merely unlucky
_FASTEST = 10e9  # bytes per second that a machine may be able to compare
_PAUSES = 3
_UPDATES_IN_PAUSE = 4  # the second one finds no change, unless somebody else writes
_RECOVERY_S = 11  # between two pauses, unless a probe needs longer
LONGEST_RECOVERY_S = 600  # the control plane ends a copy that makes no progress
_UNPAUSED_S = 3600  # the time limit if no container has to wait
_CHECK_S = 0.05
_PROGRESS_S = 10
_BLOCK_BYTES = 4096  # for each entry, even if it shares its data
_COMMAND = "give the pod a backup command"

MakeRoom = Callable[[Path, int, int], None]  # tries to free bytes and inodes on the disk of a directory
Barrier = Callable[[bool, Callable[[], None]], bool]  # Caller.vote()


class _NotAllReady(AgentError):
    """This node could go on, but another one has voted against the attempt."""

    def __init__(self) -> None:
        super().__init__(NOT_ALL_READY)


@dataclass
class Pauses:
    """The pauses of one copy.

    Attributes:
        limit_s: The longest pause that the namespace allows.
        barrier: Keeps this node in step with the others, or None if its volumes are copied by themselves.
        next_at: The monotonic time before which no further pause may begin.
    """

    limit_s: float
    barrier: Barrier | None = None
    next_at: float = 0.0

    def agree(self, *, is_ready: bool = True, check: Callable[[], None] = lambda: None) -> bool:
        """Wait until all nodes have come here, and return whether all are ready. `check` may raise an error."""
        return self.barrier(is_ready, check) if self.barrier else is_ready


def clone_all(
    system: System,
    originals: Sequence[tuple[Directory, Scan]],
    pauses: Pauses,
    stack: ExitStack,
    make_room: MakeRoom | None = None,
) -> list[tuple[Clone, Scan]]:
    """Return a clone of each directory, and the directory's summary at that moment.

    Args:
        system: This machine.
        originals: The directories, each with a recent summary.
        pauses: The same object for all clones of one copy.
        stack: Deletes the clones.
        make_room: Is called if a clone does not fit.

    Raises:
        AgentError: No clone is possible. The error has the reason and the remedies.
    """
    job = _Job(system, originals, pauses)
    try:
        job.prepare(stack, make_room)
        return list(zip(job.clones, job.finish(), strict=True))
    except OSError as error:
        raise AgentError(f"a clone has failed ({error})", "Check the volume's disk") from error


def write_back(directory: Directory) -> None:
    """Write the dirty pages of a volume's file system to its disk."""
    run_checked("sync", "--file-system", str(directory.path))


class _Job:
    """The clones of volumes that share a pause. A quiet volume needs no pause, as long as it stays quiet."""

    def __init__(self, system: System, originals: Sequence[tuple[Directory, Scan]], pauses: Pauses) -> None:
        self._system = system
        self._originals = originals
        self._pauses = pauses
        self._checked_at = 0.0
        self._logged_at = time.monotonic()
        self._busy = {position for position, (_, summary) in enumerate(originals) if not summary.is_quiet}
        self._summaries = [summary for _, summary in originals]
        self.clones: list[Clone] = []

    @property
    def _quiet(self) -> set[int]:
        return set(range(len(self._originals))) - self._busy

    @property
    def _listing_s(self) -> float:
        return sum(self._originals[position][1].duration_s for position in self._busy)

    @property
    def _shares_data(self) -> bool:
        return all(clone.shares_data for clone in self.clones)

    def prepare(self, stack: ExitStack, make_room: MakeRoom | None) -> None:
        """Copy everything while the containers run, unless a clone is hopeless."""
        if any(summary.count > scan.MAX_FILES for summary in self._summaries):
            raise AgentError(f"the volume has more than {scan.MAX_FILES} files", _COMMAND.capitalize())
        limit_s, remedy = self._limit(self._pods_of(self._writers()))
        if 2 * self._listing_s > limit_s:
            raise _too_slow(2 * self._listing_s, limit_s, remedy)
        for directory, summary in self._originals:
            clone = Clone(
                directory.path, directory.excluded, stack.enter_context(clone_space.reserved(directory)), stack
            )
            self.clones.append(clone)
            size = summary.count * _BLOCK_BYTES + (0 if clone.shares_data else summary.size)
            if make_room and headroom.is_short(self._system, clone.path, size, summary.count):
                make_room(clone.path, size, summary.count)
            if headroom.is_short(self._system, clone.path, size, summary.count):
                raise self._no_room()
        least_s = 0 if self._shares_data else sum(summary.busy_size for summary in self._summaries) / _FASTEST
        if least_s > limit_s:
            raise _too_slow(least_s, limit_s, self._with_xfs(remedy))
        self._write_back()
        self._update(self._busy | self._quiet)

    def finish(self) -> list[Scan]:
        """Catch up during a pause, and return the summaries of that moment."""
        self._pauses.agree()  # another node may need much longer for its preparation
        self._write_back()  # the clone's own dirty pages would keep the disk busy during the pause
        if self._busy or self._pauses.barrier:
            self._busy |= self._update(self._busy | self._quiet)
        pauses = 0
        for _ in range(_TRIALS):
            self._let_pods_recover()
            self._pauses.agree()
            writers = self._writers()
            pods = self._pods_of(writers)
            limit_s, remedy = self._limit(pods)
            began_at = time.monotonic()
            self._update(self._busy)
            expected_s = time.monotonic() - began_at + self._listing_s
            fits = expected_s <= limit_s
            failure = _NotAllReady() if fits else _too_slow(expected_s, limit_s, self._with_xfs(remedy))
            if expected_s > _HOPELESS * limit_s:
                break
            if not self._pauses.agree(is_ready=fits):
                continue
            pauses += bool(self._busy)
            try:
                problem = self._attempt(writers, limit_s, remedy)
                if self._pauses.agree(is_ready=problem is None):
                    return self._summaries
                failure = problem or _NotAllReady()
            except _NotAllReady as error:
                failure = error
            finally:
                if pods is not None:
                    self._pauses.next_at = time.monotonic() + max([_RECOVERY_S, *map(containers.recovery_s, pods)])
            if pauses == _PAUSES:
                break
            log.info("%s; trying again", failure.problem)
        raise failure

    def _attempt(self, writers: Sequence[Container], limit_s: float, remedy: str) -> AgentError | None:
        """Bring all clones to one moment, or return why that has failed. Raise _NotAllReady."""
        try:
            if not self._catch_up(writers, limit_s):
                problem = "a process that is not one of the claim's containers keeps writing"
                return AgentError(problem, f"Stop it, or {_COMMAND}")
        except freezer.TimeIsUp as error:
            return AgentError(error.problem, self._with_xfs(remedy))
        changed = self._update(self._quiet)
        self._busy |= changed
        return AgentError("a quiet volume has begun to change", "Try again") if changed else None

    def _let_pods_recover(self) -> None:
        """Wait until the probes have succeeded since the last pause. Otherwise their failures would add up."""
        wait_s = self._pauses.next_at - time.monotonic()
        if wait_s > LONGEST_RECOVERY_S:
            raise AgentError(
                f"a clone needs another pause, which the probes allow only after {wait_s:.0f} s",
                f"Lower periodSeconds in the probes, or {_COMMAND}",
            )
        while time.monotonic() < self._pauses.next_at:
            self._check_space()
            time.sleep(_CHECK_S)

    def _catch_up(self, writers: Sequence[Container], limit_s: float) -> bool:
        """Return True once an update of the busy clones has found no change, or False if the changes do not end."""
        with freezer.paused(self._system, [writer.cgroup for writer in writers], limit_s) as pause:
            paused_at = time.time_ns()
            scan.wait_for_tick(paused_at)
            if not self._pauses.agree(check=pause.check):
                raise _NotAllReady
            for _ in range(_UPDATES_IN_PAUSE):
                changed = self._update(self._busy, pause)
                changed_at = max((self._summaries[position].changed_at for position in self._busy), default=0)
                if not changed:
                    break
                scan.wait_for_tick(changed_at)
        if writers:
            pods = ", ".join(sorted({f"{writer.namespace}/{writer.pod}" for writer in writers}))
            log.info("paused %s for %.2f s", pods, pause.elapsed_s)
        # After a later change, the clones are of one moment, but no longer of the moment of the other nodes.
        return not changed and (changed_at <= paused_at or not self._pauses.barrier)

    def _writers(self) -> list[Container]:
        directories = [self._originals[position][0].path for position in self._busy]
        return containers.writing_to(self._system, directories) if directories else []

    def _pods_of(self, writers: Sequence[Container]) -> list[Json] | None:
        return containers.pods_of(self._system, writers) if writers else None

    def _limit(self, pods: Sequence[Json] | None) -> tuple[float, str]:
        """Return the longest pause, and the remedies if that is too short. None means that no container writes."""
        if pods is None:
            return _UNPAUSED_S, _COMMAND.capitalize()
        tolerated_s, name = min(
            ((containers.tolerated_s(pod), claims.name_of(pod)) for pod in pods), default=(math.inf, "")
        )
        if tolerated_s < self._pauses.limit_s:
            return tolerated_s, f"Raise failureThreshold in the probes of {name}, or {_COMMAND}"
        remedy = f"Allow a longer pause with the annotation {claims.PAUSE} on the namespace, or {_COMMAND}"
        return self._pauses.limit_s, remedy

    def _update(self, positions: Collection[int], pause: freezer.Pause | None = None) -> set[int]:
        """Update some of the clones, and return those that have changed."""

        def check() -> None:
            if pause:
                pause.check()
            self._check_space()

        for position in sorted(positions):
            self._summaries[position] = self.clones[position].update(0 if pause else _LONGEST_WRITE_S, check)
        return {position for position in positions if self.clones[position].changes}

    def _write_back(self) -> None:
        for directory, _ in self._originals:
            write_back(directory)

    def _check_space(self) -> None:
        now = time.monotonic()
        if now - self._checked_at < _CHECK_S:
            return
        self._checked_at = now
        if any(headroom.is_short(self._system, clone.path) for clone in self.clones):
            raise self._no_room()
        if now - self._logged_at > _PROGRESS_S:
            self._logged_at = now
            log.info("cloning the volume: %d entries so far", sum(clone.changes for clone in self.clones))

    def _no_room(self) -> AgentError:
        return AgentError("the disk has no room for a clone", self._with_xfs(f"Free space on the node, or {_COMMAND}"))

    def _with_xfs(self, remedy: str) -> str:
        if self._shares_data:
            return remedy
        return f"{remedy}. Or move the volume to an XFS disk, which clones files without copying them"


def _too_slow(expected_s: float, limit_s: float, remedy: str) -> AgentError:
    return AgentError(f"a clone needs a pause of {expected_s:.1f} s, and {limit_s:.1f} s are allowed", remedy)
