"""Write reproducible tar archives: plain, or compressed with gzip.

The same files always give the same bytes. Large files are streamed.
"""

from __future__ import annotations

import hashlib
import os
import re
import tarfile
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import cache, lru_cache
from io import BytesIO, FileIO
from pathlib import Path
from typing import IO, Protocol, Self

import deflate

from nodebake.builder.model.files import USERS, File, Origin, folders_of
from nodebake.builder.util import filecopy
from nodebake.builder.util.atomic import atomic_write
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import known_sha256
from nodebake.builder.util.progress import Advance
from nodebake.builder.util.workers import CORES

BLOCK = 4 << 20  # bytes of tar in each gzip member; another value would change the bytes of every artifact
LEVEL = 1
_ZEROS = bytes(BLOCK)
_FORBIDDEN_CHARACTER = re.compile(r"[\x00-\x1f\x7f\\]")


@dataclass(frozen=True, slots=True)
class Entry:
    """A File as it was packed.

    Attributes:
        path: Absolute path on the machine.
        size: Bytes of the content. 0 for a symbolic link.
        sha256: Digest of the content in hex. None for a symbolic link.
        mode: The permission bits.
        owner: Name of the user and of the group.
        link: Target of a symbolic link.
        origin: Where the file came from.
    """

    path: str
    size: int
    sha256: str | None
    mode: int
    owner: str
    link: str | None = None
    origin: Origin | None = None


class Stream(Protocol):
    """Takes bytes, either from memory or from an open file."""

    def put(self, data: bytes) -> None: ...

    def copy(self, stream: FileIO, length: int, on_data: Callable[[memoryview], object] = ...) -> int:
        """Take `length` bytes from the stream's current position.

        Args:
            stream: The file to read.
            length: Number of bytes.
            on_data: Called with each piece of data, for example to hash it.

        Returns:
            The number of bytes that were missing because the stream ended early.
        """


class PlainStream:
    """Writes bytes as they are."""

    def __init__(self, out: IO[bytes], advance: Advance = lambda _: None) -> None:
        self._out = out
        self._advance = advance
        self._size = 0

    def put(self, data: bytes | memoryview) -> None:
        self._out.write(data)
        self._size += len(data)
        self._advance(self._size)

    def copy(self, stream: FileIO, length: int, on_data: Callable[[memoryview], object] = lambda _: None) -> int:
        buffer = memoryview(bytearray(min(length, filecopy.CHUNK)))
        while length and (count := stream.readinto(buffer[:length])):
            on_data(buffer[:count])
            self.put(buffer[:count])
            length -= count
        return length


class GzipStream:
    """Writes gzip (RFC 1952), compressed on several cores.

    Each BLOCK becomes a gzip member of its own, so the output does not depend on the number of threads.
    Use the object as a context manager: it stops its threads after an error.
    """

    def __init__(self, out: IO[bytes], advance: Advance = lambda _: None) -> None:
        self._out = out
        self._advance = advance
        self._pool: ThreadPoolExecutor | None = None
        self._cores = min(CORES, 4)
        self._waiting: deque[Future[bytearray]] = deque()
        self._block = bytearray(BLOCK)
        self._filled = 0
        self._size = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        if self._pool is not None:
            self._pool.shutdown(cancel_futures=True)

    def put(self, data: bytes) -> None:
        remaining = memoryview(data)
        while remaining:
            room = self._room(len(remaining))
            room[:] = remaining[: len(room)]
            remaining = remaining[len(room) :]
            self._count_filled(len(room))

    def copy(self, stream: FileIO, length: int, on_data: Callable[[memoryview], object] = lambda _: None) -> int:
        while length:
            room = self._room(min(filecopy.CHUNK, length))
            count = stream.readinto(room)
            if not count:
                break
            on_data(room[:count])
            self._count_filled(count)
            length -= count
        return length

    def close(self) -> None:
        while self._waiting:
            self._out.write(self._waiting.popleft().result())
        if self._filled:
            self._out.write(compress(memoryview(self._block)[: self._filled]))
        self._advance(self._size)

    def _room(self, length: int) -> memoryview:
        """Return free space in the block: `length` bytes, or fewer if the block is nearly full.

        Call _count_filled() after writing into this space.
        """
        return memoryview(self._block)[self._filled : self._filled + length]

    def _count_filled(self, count: int) -> None:
        """Count the bytes that were written into _room(), and start to compress the block if it is full."""
        end = self._filled + count
        self._size += count
        self._filled = end
        if end < BLOCK:
            return
        if self._pool is None:
            self._pool = ThreadPoolExecutor(self._cores)
        self._waiting.append(self._pool.submit(compress, self._block))
        self._block = bytearray(BLOCK)
        self._filled = 0
        if len(self._waiting) > self._cores + 1:
            self._out.write(self._waiting.popleft().result())
        self._advance(self._size)


def add(files: Iterable[File], out: Stream, *, mtime: int, with_folders: bool = False) -> list[Entry]:
    """Write a tar archive, and return its entries sorted by path. Each file is hashed unless this run knows its hash.

    Args:
        files: The content of the archive.
        out: Receives the bytes of the archive.
        mtime: Modification time of all entries, in seconds since 1970.
        with_folders: Whether to add an entry for each folder (0755, root). Without these entries, unpacking the archive
            into an existing system does not change the modes of its folders.

    Raises:
        BakeError: A source is missing or has changed, a path is invalid, or two files have the same path.
    """
    entries = []
    folders: set[str] = set()
    for file in _checked(files):
        if with_folders:
            for folder in sorted(set(folders_of(file.path)) - folders):
                out.put(header(f"{folder}/", tarfile.DIRTYPE, 0o755, mtime=mtime))
                folders.add(folder)
        entries.append(_add(file, out, mtime))
    out.put(bytes(2 * tarfile.BLOCKSIZE))
    return entries


def pack(files: Iterable[File], *, mtime: int) -> tuple[bytes, int]:
    """Return a tar.gz with these files, and the size of its tar archive in bytes. Call it only for small files.

    Raises:
        BakeError: A file cannot be packed, see add().
    """
    out = BytesIO()
    add(files, PlainStream(out), mtime=mtime)  # GzipStream would allocate a whole BLOCK for a few kilobytes
    archive = out.getvalue()
    members = [compress(archive[start : start + BLOCK]) for start in range(0, len(archive), BLOCK)]
    return b"".join(members), len(archive)


def write(files: Iterable[File], target: Path, *, mtime: int) -> None:
    """Write a tar.gz that only its owner can read.

    Raises:
        BakeError: A file cannot be packed (see add()), or the target cannot be written.
    """
    with atomic_write(target) as out:
        out.write(pack(files, mtime=mtime)[0])


def entry_of(file: File) -> Entry:
    """Return the entry of a File that is a symbolic link or has its content in memory."""
    digest = None if file.data is None else hashlib.sha256(file.data).hexdigest()
    size = len(file.data or b"")
    return Entry(file.path, size, digest, _mode(file), file.owner, file.link, file.origin)


@lru_cache(maxsize=128)  # most node files have the same size on thousands of machines
def header(
    path: str, kind: bytes, mode: int, *, mtime: int, owner: str = "root", size: int = 0, link: str = ""
) -> bytes:
    """Return the header of a tar entry."""
    info = tarfile.TarInfo(path.lstrip("/"))
    info.type = kind
    info.mode = mode
    info.size = size
    info.linkname = link
    info.mtime = mtime
    info.uid = info.gid = USERS[owner]
    info.uname = info.gname = owner
    # GNU format rather than pax: GNU tar, bsdtar, busybox and Python all read its long names and sizes over 8 GiB.
    return info.tobuf(tarfile.GNU_FORMAT, "utf-8", "strict")


def compress(block: bytes | bytearray | memoryview) -> bytearray:
    """Return the block as one gzip member."""
    if len(block) == BLOCK and block == _ZEROS:  # most of a disk image
        return _compressed_zeros().copy()
    return deflate.gzip_compress(block, LEVEL)


@cache
def _compressed_zeros() -> bytearray:
    return deflate.gzip_compress(_ZEROS, LEVEL)


def _add(file: File, out: Stream, mtime: int) -> Entry:
    """Write one file, and return its entry. Raises BakeError if the content does not match the expected SHA-256."""
    if file.link is not None:
        out.put(header(file.path, tarfile.SYMTYPE, _mode(file), mtime=mtime, owner=file.owner, link=file.link))
        return entry_of(file)
    if file.data is not None:
        entry = entry_of(file)
        if file.sha256 not in (None, entry.sha256):
            raise _changed(file, file.path)
        out.put(header(file.path, tarfile.REGTYPE, file.mode, mtime=mtime, owner=file.owner, size=entry.size))
        out.put(file.data)
    else:
        entry = _stream(file, out, mtime)
    out.put(bytes(-entry.size % tarfile.BLOCKSIZE))
    return entry


def _stream(file: File, out: Stream, mtime: int) -> Entry:
    assert file.source is not None  # noqa: S101 - held by _checked()
    try:
        source = file.source.open("rb", buffering=0)
    except OSError as error:
        raise BakeError(
            f"cannot pack {file.path}: {error.strerror}", where=file.source, remedy="run doit again"
        ) from error
    with source:
        stat = os.fstat(source.fileno())
        sha256 = known_sha256(stat)
        digest = hashlib.sha256()
        out.put(header(file.path, tarfile.REGTYPE, file.mode, mtime=mtime, owner=file.owner, size=stat.st_size))
        missing = out.copy(source, stat.st_size, digest.update if sha256 is None else lambda _: None)
    sha256 = sha256 or digest.hexdigest()
    if missing or (file.sha256 is not None and file.sha256 != sha256):
        raise _changed(file, file.source)
    return Entry(file.path, stat.st_size, sha256, file.mode, file.owner, None, file.origin)


def _mode(file: File) -> int:
    return 0o777 if file.link is not None else file.mode


def _changed(file: File, where: Path | str) -> BakeError:
    return BakeError(
        f"cannot pack {file.path}: its content changed after it was checked",
        where=where,
        remedy="remove the changed file, then run doit again",
    )


def _checked(files: Iterable[File]) -> list[File]:
    """Return the files sorted by path.

    Raises BakeError if a path is invalid, if two files have the same path, or if a file's content or owner is invalid.
    """
    by_path: dict[str, File] = {}
    for file in files:
        contents = (file.data is not None) + (file.source is not None) + (file.link is not None)
        if not file.path.startswith("/") or {"", ".", ".."}.intersection(file.path[1:].split("/")):
            raise BakeError("a path on the machine must be absolute, without . and ..", where=repr(file.path))
        if _FORBIDDEN_CHARACTER.search(file.path + (file.link or "")):
            raise BakeError(
                "a path on the machine must not contain control characters or backslashes", where=repr(file.path)
            )
        if contents != 1 or file.owner not in USERS:
            raise BakeError("a file must have exactly one content, and a known owner", where=file.path)
        if file.path in by_path:
            raise BakeError("two files have the same path on the machine", where=file.path)
        by_path[file.path] = file
    for path in by_path:
        for folder in folders_of(path):
            if folder in by_path:
                raise BakeError("a path on the machine is both a file and a folder", where=folder)
    return [file for _, file in sorted(by_path.items())]
