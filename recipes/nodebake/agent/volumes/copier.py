"""The program `copy-volumes`, which copies claims on their node. transfer.py runs it from a control plane."""

from __future__ import annotations

import os
import re
import select
import time
from collections.abc import Generator, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass
from functools import partial
from typing import IO, cast

from nodebake.protocol import claims
from nodebake.protocol.errors import AgentError
from nodebake.protocol.typed_json import Reader
from nodebake.protocol.types import Json

from ..host.system import System
from . import backup_command, confined, on_node, still
from .archive import Archive
from .channel import Link
from .confined import VOLUME, Access
from .directory import Directory, LocalVolume
from .still import Image, Reading

MAX_UNSTORED_BYTES = 1 << 40  # by default: of an archive, or of the holes in a volume's files, which restic has to read
PATIENCE_S = 3600.0  # for which a backup command may keep its reader waiting, plus one second for each megabyte
RAISE_LIMIT = f"To allow more, set the annotation {claims.LIMIT} on its namespace"
# still.read_all() notices by itself that the files have changed.
_VANISHED = re.compile("no such file or directory|not a directory|too many levels of symbolic links|changed type")


@dataclass(frozen=True)
class Command:
    """A backup command, with the ID of its container and the name of its archive in the snapshot."""

    container_id: str
    words: list[str]
    file_name: str


@dataclass(frozen=True)
class Task:
    """The copy of one claim.

    Attributes:
        claim: NAMESPACE/CLAIM.
        access: The claim's repository.
        options: Options for `restic backup`.
        volume: The local volume, or None if a command copies another kind of volume.
        command: The backup command, or None.
        fingerprint: See still.Volume.
        memo: See still.Volume.
        limit: The largest size of the copy in bytes, or None.
    """

    claim: str
    access: Access
    options: list[str]
    volume: LocalVolume | None
    command: Command | None
    fingerprint: str
    memo: str
    limit: int | None


@dataclass(frozen=True)
class Request:
    """The claims that share one pause."""

    tasks: list[Task]
    pause_s: float


@dataclass(frozen=True)
class Answer:
    """The result of a task, or else its error."""

    reading: Reading | None = None
    error: str = ""


def main() -> None:
    """Run the tasks of a request."""
    Link.serve(Reader(Request, "the control plane's request", "Update all machines"), partial(_copy_all, System()))


def _copy_all(system: System, link: Link, request: Request) -> Json:
    confined.program(system)  # before any pod is paused
    results: dict[str, Reading | AgentError] = {}
    with link.interruptible():
        for task in request.tasks:
            if task.command:
                try:
                    results[task.claim] = _copy_output(system, link, task, task.command)
                except AgentError as error:
                    results[task.claim] = error
        if tasks := [task for task in request.tasks if not task.command]:
            readings = _copy_volumes(system, link, tasks, request.pause_s)
            results.update(zip((task.claim for task in tasks), readings, strict=True))
    return {
        claim: asdict(Answer(result) if isinstance(result, Reading) else Answer(error=str(result)))
        for claim, result in results.items()
    }


def _copy_volumes(system: System, link: Link, tasks: Sequence[Task], pause_s: float) -> list[Reading | AgentError]:
    by_volume = {task.volume.name: task for task in tasks if task.volume}
    volumes = [
        still.Volume(volume.name, Directory(system, volume.path), task.fingerprint, task.memo, volume.bound_at)
        for task in tasks
        if (volume := task.volume)
    ]
    return still.read_all(
        system, volumes, pause_s, lambda image: _read(system, link, by_volume[image.volume.name], image)
    )


def _read(system: System, link: Link, task: Task, image: Image) -> str:
    """Store an image, and return the ID of its snapshot."""
    if task.limit:
        _check_size(image.size, task.limit)

    def observe(message: Json) -> None:
        if message["message_type"] == "error":
            if not _VANISHED.search(message["error"].get("message", "")):
                raise AgentError(f"restic cannot read {confined.error_text(message)}")
            return
        done = message.get("bytes_done", 0)
        link.report(f"copying {task.claim}: {done / 1e6:.0f} MB and {message.get('files_done', 0)} files so far")
        if done - image.size > max(task.limit or 0, MAX_UNSTORED_BYTES):
            raise AgentError(f"its sparse files have more than {MAX_UNSTORED_BYTES >> 30} GiB of holes", RAISE_LIMIT)

    excluded = [f"--exclude={VOLUME}/{name}" for name in image.excluded]
    arguments = ["backup", "--no-scan", *task.options, *image.restic_options, *excluded, VOLUME]
    return str(confined.run(system, task.access, arguments, observe, directory=image.path)["snapshot_id"])


def _copy_output(system: System, link: Link, task: Task, command: Command) -> Reading:
    """Store the archive of a backup command as one file, without using the node's disk."""
    volume = task.volume
    # A pod may run on a volume of the cluster file that an empty cluster has filled before etcd was restored.
    if volume and on_node.adopted(system, volume.path, volume.bound_at).is_lost(volume.bound_at):
        raise AgentError("the volume's data is gone", f"To restore it: sudo nodebake restore {task.claim}")
    output = _Output(link)
    archive = Archive(cast(IO[bytes], output))

    def chunks() -> Generator[bytes, None, None]:
        with backup_command.output(command.container_id, command.words) as output.pipe:
            for chunk in archive.chunks():
                _check_size(archive.size, task.limit or MAX_UNSTORED_BYTES)
                link.report(f"copying {task.claim}: {archive.size / 1e6:.0f} MB so far")
                yield chunk

    def observe(message: Json) -> None:
        if message["message_type"] == "error":
            raise AgentError(f"restic cannot store {confined.error_text(message)}")

    with closing(chunks()) as checked:
        arguments = ["backup", *task.options, "--stdin", f"--stdin-filename={command.file_name}"]
        snapshot = confined.run(system, task.access, arguments, observe, chunks=checked)["snapshot_id"]
    return Reading(snapshot, claims.Kind.APPLICATION, archive.size, archive.is_empty, "", "", "")


def _check_size(size: int, limit: int) -> None:
    if size > limit:
        raise AgentError(f"the copy is larger than {limit / (1 << 20):.0f} MiB", RAISE_LIMIT)


class _Output:
    """The output of a backup command. Only the time that the reader waits counts, so a slow target does no harm."""

    pipe: IO[bytes]

    def __init__(self, link: Link) -> None:
        self._link = link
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
            self._link.advance()
