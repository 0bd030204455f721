"""Write a large file that consists mostly of ranges of other files, such as a node tarball or an ISO.

XFS and Btrfs can share a range between two files only if it begins at the same position within a block. The formats
allow no padding, so most ranges cannot be shared with the cache. They are shared with the first file of this process
that has them at such a position. The bytes are the same on every file system.
"""

import hashlib
import os
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Executor, Future
from contextlib import suppress
from pathlib import Path
from typing import IO, NamedTuple

from nodebake.builder.util import filecopy, hashing
from nodebake.builder.util.atomic import atomic_write
from nodebake.builder.util.errors import BakeError
from nodebake.protocol.images.image_archive import parts_at
from nodebake.protocol.images.image_files import Span

_HASHED_AT_ONCE = 256 << 10  # bytes; they stay in the processor's cache


class Extent(NamedTuple):
    """A range of a file, in bytes."""

    path: Path
    offset: int
    size: int


Piece = bytes | Extent
FileState = tuple[int, ...]  # from hashing.stat_key()


class _Content(NamedTuple):
    """An extent of an unchanged source, and the position within a block at which a copy begins."""

    source: FileState
    extent: Extent
    phase: int


_first_copies: dict[_Content, tuple[Extent, FileState]] = {}


def size_of(pieces: Iterable[Piece]) -> int:
    """Return the bytes of all pieces."""
    return sum(piece.size if isinstance(piece, Extent) else len(piece) for piece in pieces)


def copy(pieces: Iterable[Piece], out: IO[bytes]) -> None:
    """Write pieces at the position of an open file, or raise BakeError if a source has become shorter."""
    for piece in pieces:
        if isinstance(piece, Extent):
            with piece.path.open("rb", buffering=0) as source:
                source.seek(piece.offset)
                filecopy.copy_range(source, out, piece.size)
        else:
            out.write(piece)


def write(pieces: Sequence[Piece], target: Path, hashers: Executor | None = None) -> None:
    """Write a file atomically, with mode 0600. It joins atomic.pending_syncs().

    Args:
        hashers: Threads that hash the pieces meanwhile. When they have ended, hashing.sha256_of() knows the file.
            Reading the file itself would be slower, because the page cache does not have shared blocks.
    """
    is_large = size_of(pieces) >= filecopy.CHUNK
    sources = {piece.path: hashing.stat_key(piece.path.stat()) for piece in pieces if isinstance(piece, Extent)}
    digest = hashers.submit(_sha256, pieces) if hashers and is_large else None
    new_copies: dict[_Content, Extent] = {}
    with atomic_write(target, defer_sync=True) as out:
        for piece in pieces:
            if isinstance(piece, Extent) and piece.size >= filecopy.CHUNK:
                content = _Content(sources[piece.path], piece, out.tell() % filecopy.BLOCK)
                if not _reuse_first_copy(content, out):
                    new_copies[content] = Extent(target, out.tell(), piece.size)
                    copy([piece], out)
            elif isinstance(piece, bytes) and len(piece) >= filecopy.BLOCK and piece == bytes(len(piece)):
                out.seek(len(piece), os.SEEK_CUR)  # leave a hole: each of thousands of thin ISOs begins with zeros
            else:
                copy([piece], out)
        out.truncate()
        written = os.fstat(out.fileno())
    if not is_large:
        return
    stat = target.stat()  # renaming has set a new change time
    if not os.path.samestat(stat, written):
        return
    _first_copies.update({content: (extent, hashing.stat_key(stat)) for content, extent in new_copies.items()})

    def remember(result: Future[str]) -> None:
        # The copy and the digest come from two readings. In case of doubt, sha256_of() reads the file.
        with suppress(OSError):
            if all(_is_unchanged(path, state) for path, state in sources.items()):
                hashing.remember(stat, result.result())

    if digest:
        digest.add_done_callback(remember)


def _reuse_first_copy(content: _Content, out: IO[bytes]) -> bool:
    """Copy the content from where this process has written it before, and return whether that has worked.

    That file also has another machine's secrets, so nothing of it is used unless it is unchanged before and after.
    If this returns False, `out` is at its earlier position, and the caller must overwrite the range.
    """
    start = out.tell()
    with suppress(KeyError, OSError, BakeError):
        extent, state = _first_copies[content]
        if _is_unchanged(extent.path, state):
            copy([extent], out)
            if _is_unchanged(extent.path, state):
                return True
    out.seek(start)
    return False


def _is_unchanged(path: Path, state: FileState) -> bool:
    return hashing.stat_key(path.stat()) == state


def _sha256(pieces: Iterable[Piece]) -> str:
    digest = hashlib.sha256()
    for piece in pieces:
        for chunk in _chunks(piece) if isinstance(piece, Extent) else [piece]:
            digest.update(chunk)
    return digest.hexdigest()


def _chunks(extent: Extent) -> Iterator[bytes]:
    with extent.path.open("rb", buffering=0) as source:
        yield from parts_at(source, Span(extent.offset, extent.size), _HASHED_AT_ONCE)
