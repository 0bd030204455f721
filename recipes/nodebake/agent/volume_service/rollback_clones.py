"""Set the clones from before an update aside, on their node. set_aside_expiry.py deletes them.

A clone gets its name only when it is complete and on the disk. The name tells the generation to which the data belongs,
and the copy at the backup target that has the same data.
"""

from __future__ import annotations

import logging
import os
import socket
import stat
from collections.abc import Callable, Container, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

from nodebake.protocol.errors import AgentError

from ..host import files
from ..host.system import System
from ..volumes import scan, set_aside, tar_stream
from ..volumes.calls import CloneResult
from ..volumes.directory import RESERVED, Directory, pinned
from ..volumes.scan import Scan
from ..volumes.set_aside import Entry
from . import headroom
from .cloner import clone_space, cloning
from .cloner.clone import TOP, Clone

log = logging.getLogger(__name__)

_END_MARK = b"end of the command's output"
_SHAPE = "trusted.nodebake.shape"  # on the clone of a mount point: Scan.shape. Pods cannot write this namespace

Store = Callable[[Iterator[bytes]], str]  # stores an archive at the backup target, and returns the ID of its snapshot


class RollbackClones:
    """Keeps the clones of one request.

    Args:
        system: This machine.
        rollback_generation: The number of the generation to which a rollback would return.
        wanted: The name of a PersistentVolume -> its directory, for each clone to keep.

    Attributes:
        results: The name of a PersistentVolume -> its clone, or why it gets none.
    """

    def __init__(self, system: System, rollback_generation: int, wanted: Mapping[str, Directory]) -> None:
        self._system = system
        self._rollback_generation = rollback_generation
        self._wanted = wanted
        self.results: dict[str, CloneResult | AgentError] = {}
        for volume, directory in wanted.items():
            if directory.is_mount and not directory.work.parent.exists():  # Kafka would not start again
                self.results[volume] = AgentError(
                    f"the volume is a mount point, and has no directory {RESERVED} for the clone",
                    "If its application tolerates that directory, create it at the top of the volume",
                )

    def wants(self, volume: str) -> bool:
        """Return whether a volume still needs a clone."""
        return volume in self._wanted and volume not in self.results

    def refuse(self, volume: str, error: AgentError | OSError) -> None:
        """Record why a volume gets no clone."""
        if isinstance(error, OSError):
            error = AgentError(f"a clone has failed ({error})", "Check the volume's disk")
        if self.wants(volume):
            self.results[volume] = error

    def keep(self, volume: str, clone: Clone, summary: Scan, snapshot: str) -> None:
        """Keep the clone of the files in `summary`. `snapshot` is the ID of their copy at the target, or ""."""
        try:
            if clone.shares_data and not snapshot:
                self._require_room_to_grow(clone.path, summary.size)
            if scan.scan(clone.path).shape != summary.shape:
                raise clone_space.lost()
            if self._wanted[volume].is_mount:
                os.setxattr(clone.path, _SHAPE, str(summary.shape).encode())
            name = self._set_aside(volume, clone.home, snapshot, "")
            self.results[volume] = CloneResult(name, summary.size, summary.fingerprint)
        except (AgentError, OSError) as error:
            self.refuse(volume, error)

    def keep_output(self, volume: str, subdirectory: str, chunks: Iterator[bytes], store: Store | None) -> str:
        """Unpack the archive of a backup command as the clone, while `store` reads it. Return the result of `store`.

        The volume must not be a mount point, because its pods could redirect the unpacking. Errors of the command and
        of `store` are raised.
        """
        directory = self._wanted[volume]
        with ExitStack() as stack:
            try:
                home = stack.enter_context(clone_space.reserved(directory))
                top = _new_top(home, directory.path / subdirectory)
            except (AgentError, OSError):  # the volume still wants a clone, and gets one of its files
                return store(chunks) if store else ""
            pool = stack.enter_context(ThreadPoolExecutor(1))
            source, sink = socket.socketpair()
            stack.enter_context(sink)  # closing it ends the thread
            unpacking = pool.submit(_unpack, source, top)
            snapshot = ""
            if store:
                snapshot = store(self._fed(volume, chunks, sink, top))
            else:
                for _ in self._fed(volume, chunks, sink, top):
                    if not self.wants(volume) or unpacking.done():
                        break
            sink.close()
            try:
                unpacking.result()
                size = tar_stream.used_bytes(top)
                self.results[volume] = CloneResult(self._set_aside(volume, home, snapshot, subdirectory), size)
            except (AgentError, OSError) as error:
                self.refuse(volume, error)
            return snapshot

    def _fed(self, volume: str, chunks: Iterator[bytes], sink: socket.socket, top: Path) -> Iterator[bytes]:
        """Yield the chunks, and send them to the unpacking thread for as long as the disk has room."""
        for chunk in chunks:
            if self.wants(volume) and headroom.is_short(self._system, top, len(chunk)):
                self.refuse(volume, AgentError("the disk has no room for a clone", "Free space on the node"))
                sink.close()
            _send(sink, chunk)
            yield chunk
        _send(sink, _END_MARK)

    def _require_room_to_grow(self, place: Path, size: int) -> None:
        """Raise AgentError unless the disk can bear that pods rewrite all data which the only copies share."""
        entries = _clones_on(self._system, place)
        only_copies = [
            entry for entry in entries if entry.rollback_generation == self._rollback_generation and not entry.copy
        ]
        size += sum(set_aside.measure(self._system, entry) for entry in only_copies)
        if headroom.is_short(self._system, place, size):
            raise AgentError(
                "the disk has no room for a clone that grows to the size of the volume",
                "Free space on the node, or use a backup target",
            )

    def _set_aside(self, volume: str, home: int, snapshot: str, subdirectory: str) -> str:
        directory = self._wanted[volume]
        name = set_aside.name_for_clone(self._rollback_generation, snapshot, subdirectory)
        cloning.write_back(directory)
        with pinned(directory.work) as work:
            os.rename(TOP, work / name, src_dir_fd=home)
            files.fsync(work)
        return name


def is_intact(system: System, entry: Entry) -> bool:
    """Return False if a clone's files have changed. In a mount point, a migration can reach the clone by mistake."""
    directory = Directory(system, entry.volume)
    if not directory.is_mount:
        return True
    try:
        with pinned(directory.work / entry.name) as clone:
            return os.getxattr(clone, _SHAPE).decode() == str(scan.scan(clone).shape)
    except (AgentError, OSError):
        return False


def make_room(system: System, copied: Callable[[], Container[str]], place: Path, size: int, files: int) -> None:
    """Delete clones that the backup target also has, if a new clone then fits. A consistent copy is worth more.

    Args:
        system: This machine.
        copied: Returns the IDs of the copies that the target is known to have.
        place: A directory on the disk.
        size: The bytes of the new clone.
        files: The number of its files.
    """
    entries = [entry for entry in _clones_on(system, place) if entry.copy and not set_aside.is_held(system, entry)]
    ids = copied() if entries else ()
    spare = [entry for entry in entries if entry.copy in ids]
    with suppress(AgentError, OSError):  # the caller checks the space again
        if headroom.is_short(system, place, size - sum(set_aside.measure(system, entry) for entry in spare)):
            return
        for entry in spare:
            if headroom.is_short(system, place, size, files):
                set_aside.free(system, entry)
                log.info("deleted %s to make room, because the backup target has the same data", entry.key)


def _clones_on(system: System, place: Path) -> list[Entry]:
    """Return the kept clones on the disk of a directory, the oldest first."""
    device = place.stat().st_dev
    clones = [entry for entry in set_aside.scan(system) if entry.rollback_generation is not None]
    return [entry for entry in clones if set_aside.disk_of(system, entry).stat().st_dev == device]


def _new_top(home: int, original: Path) -> Path:
    """Create the clone's top with the owner and the mode of the original. An archive may have no entry for it."""
    top = Path(f"/proc/{os.getpid()}/fd/{home}/{TOP}")
    with pinned(original) as opened:
        status = opened.stat()
    top.mkdir()
    os.chown(top, status.st_uid, status.st_gid)
    top.chmod(stat.S_IMODE(status.st_mode))
    return top


def _unpack(source: socket.socket, top: Path) -> None:
    with source, source.makefile("rb") as stream:
        tar_stream.unpack(stream, _END_MARK, top)


def _send(sink: socket.socket, chunk: bytes) -> None:
    with suppress(OSError):  # the unpacking has ended, and its thread has the reason
        sink.sendall(chunk, socket.MSG_NOSIGNAL)
