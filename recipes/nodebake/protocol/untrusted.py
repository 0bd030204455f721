"""Read untrusted archives and JSON documents with limits on size and memory.

Python's tarfile trusts the headers of an archive. A negative size makes it loop forever. Extended headers and the maps
of sparse files are read into memory, whatever their size. This module overrides tarfile's methods for such members, and
refuses them.
"""

from __future__ import annotations

import bz2
import gzip
import io
import json
import lzma
import os
import re
import tarfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any, NoReturn, cast

from .errors import AgentError

# An archive may unpack to LEAST bytes plus RATIO times its own size. Tarballs of programs have a ratio of 2 to 4, an
# archive bomb one of 1000.
LEAST = 1 << 30
RATIO = 200
MOST = 100_000  # members in an archive
LARGEST_HEADER = 1 << 16  # bytes of a long name or an extended header
LARGEST_DOCUMENT = 4 << 20  # bytes; the manifest size that the OCI distribution specification expects to be supported

_COMPRESSIONS = {  # all that `docker load` reads
    "gzip": rb"\x1f\x8b",
    "bzip2": rb"BZh[1-9]1AY&SY",
    "xz": rb"\xfd7zXZ\x00",
    "zstd": rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18",  # RFC 8878: a frame, or a skippable frame as from pzstd
}
_MAGIC_BYTES = 10
_ZSTD_WINDOW = 1 << 29  # bytes; for `zstd --long`
_IN_MEMORY = (tarfile.GNUTYPE_LONGNAME, tarfile.GNUTYPE_LONGLINK, tarfile.XHDTYPE, tarfile.XGLTYPE, b"X")


class InvalidArchive(AgentError):
    """An archive is damaged or exceeds a limit. The message says why, for users."""


@contextmanager
def inflated(path: Path) -> Iterator[IO[bytes]]:
    """Open a file for reading, and uncompress it if it is compressed. Seek only forwards in the file.

    Raises:
        InvalidArchive: The `with` block has found a defect of the file.
    """
    with archive_errors(), path.open("rb") as file:
        limit = LEAST + RATIO * os.fstat(file.fileno()).st_size
        with _uncompressed(file) as plain:
            yield cast(IO[bytes], _Bounded(plain, limit))


@contextmanager
def archive_errors() -> Iterator[None]:
    """Turn the errors that damaged data or a document of the wrong shape causes into InvalidArchive."""
    try:
        yield
    except (tarfile.TarError, EOFError, zlib.error, gzip.BadGzipFile, lzma.LZMAError) as error:
        raise InvalidArchive(f"it is damaged or not an archive ({error})") from error
    except (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError) as error:
        raise InvalidArchive(f"its structure is invalid ({error})") from error


@contextmanager
def opened(archive: Path) -> Iterator[tarfile.TarFile]:
    """Open a tar file, which may be compressed.

    Raises:
        InvalidArchive: The file is not an archive, or the `with` block has found a defect of the file.
    """
    with inflated(archive) as plain, tarfile.open(fileobj=plain, mode="r:", tarinfo=Member) as tar:
        yield tar


def members(tar: tarfile.TarFile) -> Iterator[tarfile.TarInfo]:
    """Yield every member, in order.

    Raises:
        InvalidArchive: The archive has more than MOST members.
    """
    for count, member in enumerate(tar):
        if count >= MOST:
            raise InvalidArchive(f"it has more than {MOST} members")
        yield member


def document(data: bytes) -> Any:
    """Parse untrusted JSON.

    Raises:
        ValueError: The document is invalid, or nested too deeply.
    """
    try:
        return json.loads(data)
    except RecursionError:
        raise ValueError("nested too deeply") from None


def compression_of(head: bytes) -> str:
    """Return "gzip", "bzip2", "xz" or "zstd" for the first bytes of a compressed file, and otherwise ""."""
    return next((name for name, magic in _COMPRESSIONS.items() if re.match(magic, head)), "")


@contextmanager
def _uncompressed(file: IO[bytes]) -> Iterator[IO[bytes]]:
    compression = compression_of(file.read(_MAGIC_BYTES))
    file.seek(0)
    if compression == "gzip":
        with gzip.open(file) as plain:
            yield cast(IO[bytes], plain)
    elif compression == "xz":
        with lzma.open(file) as plain:
            yield cast(IO[bytes], plain)
    elif compression == "bzip2":
        try:
            with bz2.open(file) as plain:
                yield cast(IO[bytes], plain)
        except OSError as error:
            if error.args != ("Invalid data stream",):  # the module has no exception of its own
                raise
            raise tarfile.ReadError(error) from error
    elif compression == "zstd":
        import zstandard  # of all machines, only control planes have it

        try:
            yield zstandard.ZstdDecompressor(max_window_size=_ZSTD_WINDOW).stream_reader(file, read_across_frames=True)
        except zstandard.ZstdError as error:
            raise tarfile.ReadError(error) from error
    else:
        yield file


class _Bounded(io.RawIOBase):
    """A file that raises InvalidArchive when more than `limit` bytes are read."""

    def __init__(self, file: IO[bytes], limit: int) -> None:
        super().__init__()
        self._file = file
        self._limit = limit

    def read(self, size: int | None = -1, /) -> bytes:
        remaining = self._limit - self._file.tell()
        data = self._file.read(remaining + 1 if size is None or size < 0 else min(size, remaining + 1))
        if len(data) > remaining:
            raise InvalidArchive(f"it unpacks to more than {self._limit >> 20} MiB, so it may be an archive bomb")
        return data

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        if whence != os.SEEK_SET or offset > self._limit:
            raise InvalidArchive("a member is larger than the archive can be")
        return self._file.seek(offset)

    def tell(self) -> int:
        return self._file.tell()

    def seekable(self) -> bool:
        return True

    def readable(self) -> bool:
        return True


class Member(tarfile.TarInfo):
    """A tar member that refuses negative sizes, large headers and sparse files."""

    def _block(self, count: int) -> int:
        if count < 0:
            raise InvalidArchive("a member has a negative size")
        return -(-count // tarfile.BLOCKSIZE) * tarfile.BLOCKSIZE

    def _proc_member(self, archive: tarfile.TarFile) -> tarfile.TarInfo:
        if self.type in _IN_MEMORY and not 0 <= self.size <= LARGEST_HEADER:
            raise InvalidArchive("a member's header is too large")
        if self.type == tarfile.GNUTYPE_SPARSE:
            self._refuse_holes()
        member: tarfile.TarInfo = super()._proc_member(archive)  # type: ignore[misc]
        return member

    def _refuse_holes(self, *_: object) -> NoReturn:
        raise InvalidArchive("a member is sparse")

    _proc_gnusparse_00 = _proc_gnusparse_01 = _proc_gnusparse_10 = _refuse_holes
