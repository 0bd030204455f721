"""Write reproducible tar archives: plain, or compressed with gzip.

The same files always give the same bytes. Large files are streamed.
"""

import hashlib
import os
import re
import tarfile
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache, lru_cache
from pathlib import Path
from typing import IO

import deflate

from nodebake.builder.model.files import USERS, File, folders_of
from nodebake.builder.util.atomic import atomic_write
from nodebake.builder.util.errors import BakeError, os_errors
from nodebake.builder.util.hashing import known_sha256
from nodebake.builder.util.progress import Advance
from nodebake.builder.util.workers import CORES
from nodebake.protocol.artifacts.archive import END, padding
from nodebake.protocol.images.image_archive import parts_at
from nodebake.protocol.images.image_files import Span

BLOCK = 4 << 20  # bytes of tar in each gzip member; another value would change the bytes of every artifact
LEVEL = 1
_SAMPLE = 1 << 10  # bytes
_SAMPLE_DISTANCE = 64 << 10  # bytes
_ZEROS = bytes(BLOCK)
_FORBIDDEN_CHARACTER = re.compile(r"[\x00-\x1f\x7f\\]")


def chunks(files: Iterable[File], *, mtime: int, with_folders: bool = False) -> Iterator[bytes]:
    """Yield a tar archive, sorted by path. Each file is hashed unless this run knows its hash.

    Args:
        files: The content of the archive.
        mtime: Modification time of all entries, in seconds since 1970.
        with_folders: Whether to add an entry for each folder (0755, root). Without these entries, unpacking the archive
            into an existing system does not change the modes of its folders.

    Raises:
        BakeError: A source is missing or has changed, a path is invalid, or two files have the same path.
    """
    folders: set[str] = set()
    for file in checked(files):
        if with_folders:
            for folder in sorted(set(folders_of(file.path)) - folders):
                yield header(f"{folder}/", tarfile.DIRTYPE, 0o755, mtime=mtime)
                folders.add(folder)
        yield from _member(file, mtime)
    yield END


def pack(files: Iterable[File], *, mtime: int) -> tuple[bytes, int]:
    """Return a tar.gz with these files, and the size of its tar archive in bytes. Call it only for small files.

    Raises:
        BakeError: A file cannot be packed, see chunks().
    """
    archive = b"".join(chunks(files, mtime=mtime))
    members = [compress(archive[start : start + BLOCK]) for start in range(0, len(archive), BLOCK)]
    return b"".join(members), len(archive)


def write(files: Iterable[File], target: Path, *, mtime: int) -> None:
    """Write a tar.gz that only its owner can read.

    Raises:
        BakeError: A file cannot be packed (see chunks()), or the target cannot be written.
    """
    with atomic_write(target) as out:
        out.write(pack(files, mtime=mtime)[0])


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


def compress(block: bytes, level: int = LEVEL) -> bytearray:
    """Return the block as one gzip member."""
    if len(block) == BLOCK and block == _ZEROS:  # most of a disk image
        return _compressed_zeros().copy()
    return deflate.gzip_compress(block, level)


def compress_or_store(block: bytes) -> bytearray:
    """Return the block as one gzip member. If samples of the block do not shrink, only store it, which is faster."""
    samples = b"".join(block[start : start + _SAMPLE] for start in range(0, len(block), _SAMPLE_DISTANCE))
    return compress(block, LEVEL if len(compress(samples)) < len(samples) else 0)


def compress_range(
    source: IO[bytes],
    length: int,
    out: IO[bytes],
    advance: Advance = lambda _: None,
    method: Callable[[bytes], bytearray] = compress,
) -> None:
    """Write `length` bytes from the position of a buffered file as gzip (RFC 1952), compressed on several cores.

    Each BLOCK becomes a gzip member of its own, so the output does not depend on the number of threads.
    """
    cores = min(CORES, 4)
    waiting: deque[Future[bytearray]] = deque()
    size = 0
    with ThreadPoolExecutor(cores) as pool:
        while block := source.read(min(BLOCK, length - size)):
            waiting.append(pool.submit(method, block))
            if len(waiting) > cores + 1:
                out.write(waiting.popleft().result())
            size += len(block)
            advance(size)
        for member in waiting:
            out.write(member.result())


@cache
def _compressed_zeros() -> bytearray:
    return deflate.gzip_compress(_ZEROS, LEVEL)


def _member(file: File, mtime: int) -> Iterator[bytes]:
    """Yield one file. Raises BakeError if the content does not match the expected SHA-256."""
    if file.link is not None:
        yield header(file.path, tarfile.SYMTYPE, 0o777, mtime=mtime, owner=file.owner, link=file.link)
    elif file.data is not None:
        if file.sha256 is not None and file.sha256 != hashlib.sha256(file.data).hexdigest():
            raise _changed(file, file.path)
        yield header(file.path, tarfile.REGTYPE, file.mode, mtime=mtime, owner=file.owner, size=len(file.data))
        yield file.data
        yield padding(len(file.data))
    else:
        yield from _stream(file, mtime)


def _stream(file: File, mtime: int) -> Iterator[bytes]:
    assert file.source is not None  # noqa: S101 - held by checked()
    with os_errors(f"cannot pack {file.path}", where=file.source, remedy="run doit again"):
        source = file.source.open("rb", buffering=0)
    with source:
        stat = os.fstat(source.fileno())
        sha256 = known_sha256(stat)
        digest = hashlib.sha256()
        yield header(file.path, tarfile.REGTYPE, file.mode, mtime=mtime, owner=file.owner, size=stat.st_size)
        for chunk in parts_at(source, Span(0, stat.st_size)):
            if sha256 is None:
                digest.update(chunk)
            yield chunk
        missing = stat.st_size - source.tell()
    sha256 = sha256 or digest.hexdigest()
    if missing or (file.sha256 is not None and file.sha256 != sha256):
        raise _changed(file, file.source)
    yield padding(stat.st_size)


def _changed(file: File, where: Path | str) -> BakeError:
    return BakeError(
        f"cannot pack {file.path}: its content changed after it was checked",
        where=where,
        remedy="remove the changed file, then run doit again",
    )


def checked(files: Iterable[File]) -> list[File]:
    """Return the files sorted by path.

    Raises:
        BakeError: A path is invalid or occurs twice, or the content or owner of a file is invalid.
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
                raise BakeError("a path on the machine is both a file and a directory", where=folder)
    return [file for _, file in sorted(by_path.items())]
