"""Read an update file: a tar archive with the manifest first, and then the blobs that the manifest lists.

The ISO contains this archive as its only file, at the beginning of a sector. So nothing has to be mounted. Only the
archive's first header is parsed: the signed sizes say where the blobs are.
"""

from __future__ import annotations

import hashlib
import tarfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from ..host.crypto import verify
from ..protocol.errors import UpdateError
from ..protocol.manifest import MANIFEST, SIGNING_KEY, Manifest, parse

_SECTOR = 2048
_SEARCHED = 1 << 20
_LARGEST = 16 << 20  # bytes
_DAMAGED = "the file is incomplete or damaged. Copy it again from the build host"


class Bundle:
    """An open update file whose manifest is verified. Raises UpdateError if it is not one of this cluster."""

    def __init__(self, file: BinaryIO, key: Path = SIGNING_KEY) -> None:
        self._file = file
        start, size = self._find_manifest()
        self.signed = b"".join(self._read(start, size))
        self.manifest = verify(self.signed, key)
        self.digest = hashlib.sha256(self.signed).hexdigest()
        self._starts: dict[str, int] = {}
        for digest in self.manifest.included:
            start += size + -size % tarfile.BLOCKSIZE + tarfile.BLOCKSIZE
            self._starts[digest] = start
            size = self.manifest.sizes[digest]

    def rounds(self) -> dict[str, Manifest]:
        """Return digest -> manifest of all rounds, in their order. Raises UpdateError if one is damaged."""
        earlier = {digest: parse(b"".join(self.parts(digest))) for digest in self.manifest.earlier}
        return {**earlier, self.digest: self.manifest}

    def parts(self, digest: str) -> Iterator[bytes]:
        """Yield the parts of a blob. Raises UpdateError after the last one if the blob is damaged."""
        actual = hashlib.sha256()
        for part in self._read(self._starts[digest], self.manifest.sizes[digest]):
            actual.update(part)
            yield part
        if actual.hexdigest() != digest:
            raise UpdateError(_DAMAGED)

    def _find_manifest(self) -> tuple[int, int]:
        beginning = self._file.read(_SEARCHED)
        for start in range(0, len(beginning), _SECTOR):
            with suppress(tarfile.HeaderError):
                header = tarfile.TarInfo.frombuf(beginning[start : start + tarfile.BLOCKSIZE], "ascii", "replace")
                if header.name == MANIFEST and 0 < header.size <= _LARGEST:
                    return start + tarfile.BLOCKSIZE, header.size
        raise UpdateError("this is not an update file. Use update.iso or update.tar from: doit update")

    def _read(self, start: int, size: int) -> Iterator[bytes]:
        self._file.seek(start)
        while size:
            if not (part := self._file.read(min(size, 1 << 20))):
                raise UpdateError(_DAMAGED)
            size -= len(part)
            yield part
