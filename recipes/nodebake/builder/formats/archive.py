"""Write an archive with a manifest and its parts. protocol/artifacts/archive.py describes the format."""

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import IO, NamedTuple

from nodebake.builder.util import assembly
from nodebake.protocol.artifacts.archive import END, header, padding
from nodebake.protocol.artifacts.manifest import FILE_NAME, Part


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

    @property
    def piece(self) -> assembly.Piece:
        """The content, without reading it."""
        if isinstance(self.source, bytes):
            return self.source
        return assembly.Extent(self.source, self.offset, self.part.size)

    def copy_to(self, out: IO[bytes]) -> None:
        """Write the content, or raise BakeError if its file has become shorter."""
        assembly.copy([self.piece], out)


class Contents(NamedTuple):
    """An archive that is written straight into an ISO, because it may be very large."""

    signed_manifest: bytes
    blobs: Sequence[Blob]

    def pieces(self) -> Iterator[assembly.Piece]:
        """Yield the whole archive."""
        size = len(self.signed_manifest)
        yield header(FILE_NAME, size) + self.signed_manifest + padding(size)
        for blob in self.blobs:
            yield header(blob.part.name, blob.part.size)
            yield blob.piece
            yield padding(blob.part.size)
        yield END


def write(out: IO[bytes], signed_manifest: bytes, blobs: Iterable[Blob]) -> None:
    """Write an archive. The blobs must be in the manifest's order."""
    assembly.copy(Contents(signed_manifest, list(blobs)).pieces(), out)
