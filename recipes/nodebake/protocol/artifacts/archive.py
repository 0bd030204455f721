"""Read an archive: a tar file with a manifest, followed by some or all of its parts, in the manifest's order.

Node tarballs, update bundles and the payload volume are archives. Each header follows from a signed name and size, so
it is compared and not parsed. An ISO contains an archive at the beginning of a sector, so nothing has to be mounted.
"""

from __future__ import annotations

import hashlib
import tarfile
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from typing import IO

from ..errors import InstallError
from ..exit_codes import ExitCode
from .manifest import COPY_AGAIN, FILE_NAME, MAX_BYTES, Manifest, Part

END = bytes(2 * tarfile.BLOCKSIZE)
_SECTOR_BYTES = 2048
_SEARCH_BYTES = 1 << 20  # an archive begins within this part of an ISO
_CHUNK_BYTES = 1 << 20
_MTIME = 315532800  # 1980: tar warns about 1970


class BadPartError(InstallError):
    """A part is missing, or differs from what the manifest lists."""

    def __init__(self, name: str, reason: str, remedy: str = COPY_AGAIN) -> None:
        super().__init__(ExitCode.CORRUPT_ARTIFACT, f"cannot accept {name}: {reason}", remedy)


@lru_cache(maxsize=256)  # the archives of thousands of machines have members of the same sizes
def header(name: str, size: int) -> bytes:
    """Return a member's header. It is one block if the name has at most 100 bytes, also for sizes above 8 GiB."""
    member = tarfile.TarInfo(name)
    member.size = size
    member.mode = 0o600
    member.mtime = _MTIME
    return member.tobuf(tarfile.GNU_FORMAT)


def padding(size: int) -> bytes:
    """Return the bytes that follow a member of this size."""
    return bytes(-size % tarfile.BLOCKSIZE)


def read_part(file: IO[bytes], part: Part) -> Iterator[bytes]:
    """Yield a part from the position of an untrusted file, in chunks. The last chunk comes only if all are intact.

    Raises:
        BadPartError: The file ends early, or has other bytes.
    """
    sha256 = hashlib.sha256()
    remaining = part.size
    while remaining:
        chunk = file.read(min(remaining, _CHUNK_BYTES))
        if not chunk:
            raise BadPartError(part.name, f"it is truncated, and lacks {remaining} of {part.size} bytes")
        sha256.update(chunk)
        remaining -= len(chunk)
        if not remaining and sha256.hexdigest() != part.digest:
            raise BadPartError(part.name, "it is damaged: its SHA-256 differs from the signed manifest")
        yield chunk


def read_manifest(file: IO[bytes]) -> bytes:
    """Return the unverified manifest of an archive, or of an ISO with an archive. Leave the file at the first part.

    Raises:
        BadPartError: The file has no manifest.
    """
    file.seek(0)
    beginning = file.read(_SEARCH_BYTES)
    for offset in range(0, len(beginning), _SECTOR_BYTES):
        block = beginning[offset : offset + tarfile.BLOCKSIZE]
        with suppress(tarfile.HeaderError):
            size = tarfile.TarInfo.frombuf(block, "ascii", "replace").size
            if 0 < size <= MAX_BYTES and block == header(FILE_NAME, size):
                file.seek(offset + tarfile.BLOCKSIZE)
                signed = file.read(size)
                if file.read(len(padding(size))) == padding(size):
                    return signed
                break
    raise BadPartError("the file", "it has no signed manifest, so it is damaged or not from Nodebake")


class Archive:
    """The parts in an untrusted archive. Opening it checks all bytes between the parts.

    Args:
        file: As read_manifest() has left it.
        manifest: The verified manifest.

    Attributes:
        carried: Each part that the archive has -> its offset in the file, in bytes.
        end: Offset of the first byte after the archive.

    Raises:
        BadPartError: A member is truncated, oversized, out of order or not listed.
    """

    def __init__(self, file: IO[bytes], manifest: Manifest) -> None:
        self._file = file
        self.manifest = manifest
        self.carried: dict[Part, int] = {}
        offset = file.tell()
        name = FILE_NAME
        for part in manifest.parts:
            if not self._has(offset, f"{part.name}\0".encode()):
                continue
            name = part.name
            start = offset + tarfile.BLOCKSIZE
            if not (self._has(offset, header(name, part.size)) and self._has(start + part.size, padding(part.size))):
                raise BadPartError(name, f"it is damaged, or does not have the signed size of {part.size} bytes")
            self.carried[part] = start
            offset = start + part.size + len(padding(part.size))
        if not self._has(offset, END):
            raise BadPartError(name, "the archive is truncated there, or continues with unexpected data")
        self.end = offset + len(END)

    def read(self, part: Part) -> Iterator[bytes]:
        """Yield a part as read_part() does.

        Raises:
            BadPartError: The part is damaged, or the archive lacks it.
        """
        if part not in self.carried:
            raise BadPartError(part.name, "it is missing from the archive")
        self._file.seek(self.carried[part])
        yield from read_part(self._file, part)

    def check(self, part: Part) -> None:
        """Raise BadPartError unless the archive has this part, and the part is intact."""
        for _ in self.read(part):
            pass

    def _has(self, offset: int, expected: bytes) -> bool:
        self._file.seek(offset)
        return self._file.read(len(expected)) == expected
