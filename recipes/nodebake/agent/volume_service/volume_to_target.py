"""Copy this node's volumes to the backup target, and keep clones for a rollback. copy_from_node.py orders that."""

from __future__ import annotations

import os
import re
import select
import time
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import IO, cast

from nodebake.protocol.backups import claims
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ..host.identity import identity
from ..host.system import System
from ..volumes import scan, set_aside, verified_copies
from ..volumes.calls import RAISE_LIMIT, Access, Answer, CloneResult, Command, CopyVolumes, Reading, Task
from ..volumes.directory import Directory
from . import backup_command, consistent_read, holds, sandboxed_restic
from .backup_command_output import Archive
from .caller import Caller
from .cloner import cloning
from .consistent_read import View
from .rollback_clones import RollbackClones, make_room
from .sandboxed_restic import VOLUME

MAX_UNSTORED_BYTES = 1 << 40  # by default: of an archive, or of the holes in a volume's files, which restic has to read
PATIENCE_S = 3600.0  # for which a backup command may keep its reader waiting, plus one second for each megabyte
# consistent_read.read_all() notices by itself that the files have changed.
_VANISHED = re.compile("no such file or directory|not a directory|too many levels of symbolic links|changed type")


def copy_all(
    system: System, caller: Caller, request: CopyVolumes, barrier: cloning.Barrier | None = None
) -> dict[str, Answer]:
    """Return NAMESPACE/CLAIM -> the answer to its task. With a barrier, raise AgentError if no clone is possible."""
    pauses = cloning.Pauses(request.pause_s, barrier)
    wanted = [task.volume for task in request.tasks if task.keeps_clone and task.volume]
    for volume in wanted:
        set_aside.remember(system, volume.path)
    rollback_clones = RollbackClones(
        system, request.way_back, {volume.name: Directory(system, volume.path) for volume in wanted}
    )
    results: dict[str, Reading | AgentError] = {}
    with caller.interruptible(), _recovering(pauses):
        if any(task.access for task in request.tasks):
            results = _copy_to_target(system, caller, request, pauses, rollback_clones)
        else:
            _only_clone(system, caller, request, pauses, rollback_clones)
        answers = {}
        for task in request.tasks:
            result = results.get(task.claim, "")
            answer = Answer(result) if isinstance(result, Reading) else Answer(error=str(result))
            answers[task.claim] = replace(answer, clone=_clone_of(system, task, rollback_clones))
    return answers


@contextmanager
def _recovering(pauses: cloning.Pauses) -> Iterator[None]:
    """After a failure at the barrier, let the pods recover, because the control plane's next call pauses them again."""
    try:
        yield
    except AgentError:
        time.sleep(min(max(0, pauses.next_at - time.monotonic()), cloning.LONGEST_RECOVERY_S))
        raise


def _copy_to_target(
    system: System, caller: Caller, request: CopyVolumes, pauses: cloning.Pauses, rollback_clones: RollbackClones
) -> dict[str, Reading | AgentError]:
    sandboxed_restic.program(system)  # before any pod is paused
    results: dict[str, Reading | AgentError] = {}
    for task in request.tasks:
        if task.command:
            try:
                results[task.claim] = _copy_output(system, caller, task, task.command, rollback_clones)
            except AgentError as error:
                results[task.claim] = error
    tasks = {task.volume.name: task for task in request.tasks if task.volume and not task.command}
    readings = consistent_read.read_all(
        system,
        _volumes(system, list(tasks.values())),
        pauses,
        lambda view: _read(system, caller, tasks[view.volume.name], view),
        rollback_clones,
        partial(make_room, system, lambda: verified_copies.digests(system, identity(system).node)),
    )
    results.update(zip((task.claim for task in tasks.values()), readings, strict=True))
    return results


def _only_clone(
    system: System, caller: Caller, request: CopyVolumes, pauses: cloning.Pauses, rollback_clones: RollbackClones
) -> None:
    for task in request.tasks:
        if task.command and _keeps_output(system, task, rollback_clones):
            with suppress(AgentError):  # the update may repair the application, so its files are cloned instead
                _copy_output(system, caller, task, task.command, rollback_clones)
    volumes = [volume for volume in _volumes(system, request.tasks) if rollback_clones.wants(volume.name)]
    consistent_read.keep_all(system, volumes, pauses, rollback_clones)


def _keeps_output(system: System, task: Task, rollback_clones: RollbackClones) -> bool:
    """Return whether the clone is the output of the task's command. For a mount point, it is always the files."""
    return bool(
        task.volume and rollback_clones.wants(task.volume.name) and not Directory(system, task.volume.path).is_mount
    )


def _clone_of(system: System, task: Task, rollback_clones: RollbackClones) -> CloneResult | None:
    """Return a task's clone. Even without a clone, a fingerprint can show that the update has changed nothing."""
    result = rollback_clones.results.get(task.volume.name) if task.volume else None
    if result is None or task.volume is None:
        return None
    directory = Directory(system, task.volume.path)
    if isinstance(result, AgentError):
        has_wrong_remedy = task.command and "backup command" in result.remedy
        result = CloneResult(problem=result.problem if has_wrong_remedy else str(result))
    if not result.fingerprint:
        with suppress(AgentError, OSError):
            summary = scan.scan(directory.path, directory.excluded)
            scan.wait_for_tick(summary.changed_at)
            cloning.write_back(directory)
            result = replace(result, fingerprint=summary.fingerprint)
    return result


def _volumes(system: System, tasks: Sequence[Task]) -> list[consistent_read.Volume]:
    return [
        consistent_read.Volume(
            volume.name, Directory(system, volume.path), task.fingerprint, task.was_inconsistent, volume.bound_at
        )
        for task in tasks
        if (volume := task.volume)
    ]


def _read(system: System, caller: Caller, task: Task, view: View) -> str:
    """Store a volume's files, and return the ID of its snapshot."""
    if task.limit:
        _check_size(view.size, task.limit)

    def observe(message: Json) -> None:
        if message["message_type"] == "error":
            if not _VANISHED.search(message["error"].get("message", "")):
                raise AgentError(f"restic cannot read {sandboxed_restic.error_text(message)}")
            return
        done = message.get("bytes_done", 0)
        caller.report(f"copying {task.claim}: {done / 1e6:.0f} MB and {message.get('files_done', 0)} files so far")
        if done - view.size > max(task.limit or 0, MAX_UNSTORED_BYTES):
            raise AgentError(f"its sparse files have more than {MAX_UNSTORED_BYTES >> 30} GiB of holes", RAISE_LIMIT)

    excluded = [f"--exclude={VOLUME}/{name}" for name in view.excluded]
    arguments = ["backup", "--no-scan", *task.options, *view.restic_options, *excluded, VOLUME]
    return str(
        sandboxed_restic.run(system, cast(Access, task.access), arguments, observe, directory=view.path)["snapshot_id"]
    )


def _copy_output(
    system: System, caller: Caller, task: Task, command: Command, rollback_clones: RollbackClones
) -> Reading:
    """Store the archive of a backup command as one file. Only a clone that stays uses the node's disk."""
    volume = task.volume
    # A pod may run on a volume of the cluster file that an empty cluster has filled before etcd was restored.
    if volume:
        consistent_read.require_data(holds.adopted(system, volume), volume.bound_at, task.claim)
    output = _Output(caller)
    archive = Archive(cast(IO[bytes], output))

    def chunks() -> Generator[bytes]:
        with backup_command.output(command.container_id, command.words) as output.pipe:
            for chunk in archive.chunks():
                _check_size(archive.size, task.limit or MAX_UNSTORED_BYTES)
                caller.report(f"copying {task.claim}: {archive.size / 1e6:.0f} MB so far")
                yield chunk

    def observe(message: Json) -> None:
        if message["message_type"] == "error":
            raise AgentError(f"restic cannot store {sandboxed_restic.error_text(message)}")

    def store(data: Iterator[bytes]) -> str:
        arguments = ["backup", *task.options, "--stdin", f"--stdin-filename={command.file_name}"]
        return str(
            sandboxed_restic.run(system, cast(Access, task.access), arguments, observe, chunks=data)["snapshot_id"]
        )

    with closing(chunks()) as checked:
        if volume and _keeps_output(system, task, rollback_clones):
            snapshot = rollback_clones.keep_output(
                volume.name, command.directory, checked, store if task.access else None
            )
        else:
            snapshot = store(checked)
    return Reading(snapshot, claims.Kind.APPLICATION, archive.size, archive.is_empty, "", "")


def _check_size(size: int, limit: int) -> None:
    if size > limit:
        raise AgentError(f"the copy is larger than {limit / (1 << 20):.0f} MiB", RAISE_LIMIT)


class _Output:
    """The output of a backup command. Only the time that the reader waits counts, so a slow target does no harm."""

    pipe: IO[bytes]

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._patience_s = PATIENCE_S

    def read(self, size: int) -> bytes:
        data = bytearray()
        while len(data) < size:
            self._wait()
            if not (part := os.read(self.pipe.fileno(), min(size - len(data), 1 << 20))):
                break
            data += part
        self._patience_s = min(self._patience_s + len(data) / 1e6, PATIENCE_S)
        return bytes(data)

    def _wait(self) -> None:
        is_ready = False
        while not is_ready:
            if self._patience_s < 0:
                raise AgentError(f"the command has been too slow for {PATIENCE_S / 60:.0f} minutes")
            started = time.monotonic()
            is_ready = bool(select.select([self.pipe], [], [], 1)[0])
            self._patience_s -= time.monotonic() - started
            self._caller.advance()
