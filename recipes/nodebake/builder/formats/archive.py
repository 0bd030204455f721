"""Write an archive with a manifest and its parts. protocol/archive.py describes the format."""

from __future__ import annotations

import hashlib
import tarfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import IO, NamedTuple

from nodebake.builder.util import filecopy
from nodebake.protocol.archive import END, header, padding
from nodebake.protocol.manifest import FILE_NAME, Part


class Blob(NamedTuple):
    """A part on the build host.

    Attributes:
        source: The content, or a file that contains it.
        offset: Bytes before the content in that file.
    """

    part: Part
    source: bytes | Path
    offset: int = 0

    @classmethod
    def of(cls, name: str, data: bytes) -> Blob:
        return cls(Part(name, hashlib.sha256(data).hexdigest(), len(data)), data)

    def head(self, size: int) -> bytes:
        """Return the first bytes of the content."""
        if isinstance(self.source, bytes):
            return self.source[:size]
        with self.source.open("rb") as file:
            file.seek(self.offset)
            return file.read(min(size, self.part.size))

    def copy_to(self, out: IO[bytes]) -> None:
        """Write the content, or raise BakeError if its file has become shorter."""
        if isinstance(self.source, bytes):
            out.write(self.source)
            return
        with self.source.open("rb") as file:
            file.seek(self.offset)
            filecopy.copy_range(file, out, self.part.size)


class Contents(NamedTuple):
    """An archive that is written straight into an ISO, because it may be very large."""

    signed_manifest: bytes
    blobs: Sequence[Blob]

    @property
    def size(self) -> int:
        """Bytes of the archive."""
        sizes = [len(self.signed_manifest), *(blob.part.size for blob in self.blobs)]
        return sum(tarfile.BLOCKSIZE + size + len(padding(size)) for size in sizes) + len(END)


def write(out: IO[bytes], signed_manifest: bytes, blobs: Iterable[Blob]) -> None:
    """Write an archive. The blobs must be in the manifest's order."""
    out.write(header(FILE_NAME, len(signed_manifest)) + signed_manifest + padding(len(signed_manifest)))
    for blob in blobs:
        out.write(header(blob.part.name, blob.part.size))
        blob.copy_to(out)
        out.write(padding(blob.part.size))
    out.write(END)
