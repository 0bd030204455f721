"""Read and write the files of one repository at the backup target, for restic_gateway.py.

Names are paths in the repository, such as data/ab/ab12. Errors are OSError or AgentError.
"""

from __future__ import annotations

import os
import re
import shutil
import socket
import tempfile
import threading
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Protocol

from nodebake.protocol.errors import AgentError

from ..etcd.backup_target import Target
from ..host import files
from ..volumes import tar_stream
from ..volumes.program import Program

_INCOMING = "incoming"  # has unfinished files. restic ignores the directory
_SPOOL = "/var/tmp"  # noqa: S108 - only for TemporaryDirectory. /tmp may be in memory


class Storage(Protocol):
    """The files of a repository. Several threads use it at once."""

    def listing(self, kind: str) -> dict[str, int]:
        """Return name -> bytes for the files below one of the repository's directories."""

    def size(self, name: str) -> int | None:
        """Return the bytes of a file, or None if it does not exist."""

    def send(self, name: str, offset: int, length: int, connection: socket.socket) -> Iterator[int]:
        """Write a part of a file to a connection, and yield the number of bytes after each step."""

    def add(self, name: str, chunks: Iterable[bytes]) -> None:
        """Store a new file whole or not at all. An existing file stays as it is."""

    def remove(self, name: str) -> None:
        """Delete a file."""


class Disconnected(Exception):
    """The client is gone, which is no fault of the target."""


@contextmanager
def opened(target: Target, repository: str, *, is_writable: bool) -> Iterator[Storage]:
    """Yield the files of the repository with this name."""
    if target.disk is None:
        with (
            tempfile.TemporaryDirectory(prefix="nodebake-", dir=_SPOOL) as spool,
            closing(_Bucket(target, repository, Path(spool))) as bucket,
        ):
            yield bucket
        return
    directory = Path(target.restic_variables(repository)["RESTIC_REPOSITORY"])
    try:
        yield _Disk(directory)
    finally:
        if is_writable:  # also deletes the remains of a job that was killed
            shutil.rmtree(directory / _INCOMING, ignore_errors=True)


class _Disk:
    """A repository on a mounted path. rclone would write in place, and leave short files after a crash."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._renaming = threading.Lock()

    def listing(self, kind: str) -> dict[str, int]:
        found = (self._directory / kind).glob("*/*" if kind == "data" else "*")
        names = (str(path.relative_to(self._directory)) for path in found)
        return {name: size for name in names if (size := self.size(name)) is not None}

    def size(self, name: str) -> int | None:
        try:
            return (self._directory / name).stat().st_size
        except FileNotFoundError:
            return None

    def send(self, name: str, offset: int, length: int, connection: socket.socket) -> Iterator[int]:
        return _send_file(self._directory / name, offset, length, connection)

    def add(self, name: str, chunks: Iterable[bytes]) -> None:
        path = self._directory / name
        partial = self._directory / _INCOMING / os.urandom(8).hex()
        partial.parent.mkdir(mode=0o700, exist_ok=True)
        try:
            with os.fdopen(os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                file.writelines(chunks)
                file.flush()
                os.fsync(file.fileno())
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with self._renaming:
                if self.size(name) is None:
                    partial.rename(path)
            files.fsync(path.parent)
        finally:
            partial.unlink(missing_ok=True)

    def remove(self, name: str) -> None:
        (self._directory / name).unlink(missing_ok=True)


class _Bucket:
    """A repository in a bucket. A run of rclone takes 0.1 s, so the list and the small files are fetched once."""

    def __init__(self, target: Target, repository: str, spool: Path) -> None:
        self._target = target
        self._repository = repository
        self._spool = spool
        self._sizes: dict[str, int] = {}
        self._loading = threading.Lock()
        self._running: set[Program] = set()

    def listing(self, kind: str) -> dict[str, int]:
        if kind == "locks":  # another machine may have added one
            locks = {f"locks/{name}": size for name, size in self._list("locks/").items()}
            self._known().update(locks)
            return locks
        return {name: size for name, size in self._known().copy().items() if name.startswith(f"{kind}/")}

    def size(self, name: str) -> int | None:
        return self._known().get(name)

    def send(self, name: str, offset: int, length: int, connection: socket.socket) -> Iterator[int]:
        if (self._spool / name).exists():
            yield from _send_file(self._spool / name, offset, length, connection)
            return
        with self._rclone("cat", f"--offset={offset}", f"--count={length}", self._path(name)) as rclone:
            while chunk := os.read(rclone.output.fileno(), tar_stream.CHUNK_BYTES):
                with _to_client():
                    connection.sendall(chunk)
                yield len(chunk)

    def add(self, name: str, chunks: Iterable[bytes]) -> None:
        if not tar_stream.usable_bytes(self._spool):
            raise AgentError(f"the control plane's {_SPOOL} is full")
        # With a file, rclone sends a checksum, which a bucket with object locks demands.
        with tempfile.NamedTemporaryFile(dir=self._spool) as file:
            file.writelines(chunks)
            file.flush()
            if self.size(name) is None:
                self._run("copyto", "--no-check-dest", file.name, self._path(name))
                self._known()[name] = file.tell()

    def remove(self, name: str) -> None:
        self._run("deletefile", self._path(name))
        self._known().pop(name, None)

    def close(self) -> None:
        for rclone in self._running.copy():
            rclone.kill()

    def _known(self) -> dict[str, int]:
        with self._loading:
            if not self._sizes:
                sizes = self._list("")
                small_bytes = sum(size for name, size in sizes.items() if not name.startswith("data/"))
                if 0 < small_bytes < tar_stream.usable_bytes(self._spool):
                    small_files = ("--include=/config", "--include=/keys/*", "--include=/index/*")
                    self._run("copy", "--transfers=16", *small_files, self._path(""), str(self._spool))
                self._sizes = sizes
        return self._sizes

    def _list(self, name: str) -> dict[str, int]:
        listing = self._run("lsf", "--recursive", "--fast-list", "--files-only", "--format=sp", self._path(name))
        return {path: int(size) for size, path in re.findall(r"^(\d+);(.+)$", listing, re.MULTILINE)}

    def _path(self, name: str) -> str:
        return self._target.path(f"{self._repository}/{name}")

    def _run(self, *arguments: str) -> str:
        with self._rclone(*arguments) as rclone:
            return rclone.output.read().decode(errors="replace")

    @contextmanager
    def _rclone(self, *arguments: str) -> Iterator[Program]:
        with closing(Program(self._target.command(*arguments), must_progress=True)) as rclone:
            self._running.add(rclone)
            try:
                yield rclone
                if code := rclone.wait():
                    raise AgentError(rclone.last_errors() or f"rclone has ended with the exit code {code}")
            finally:
                self._running.discard(rclone)


def _send_file(path: Path, offset: int, length: int, connection: socket.socket) -> Iterator[int]:
    end = offset + length
    with path.open("rb") as file, _to_client():
        while offset < end and (count := os.sendfile(connection.fileno(), file.fileno(), offset, end - offset)):
            offset += count
            yield count


@contextmanager
def _to_client() -> Iterator[None]:
    try:
        yield
    except ConnectionError as error:
        raise Disconnected from error
