"""Check a tar archive while it streams to the repository. A tenant's program may have written it."""

from __future__ import annotations

import tarfile
from collections.abc import Iterator
from typing import IO, cast

from nodebake.protocol import untrusted
from nodebake.protocol.errors import AgentError

_CHUNK = 1 << 20  # bytes
_END_MARKER = 2 * tarfile.BLOCKSIZE  # zeros


class IncompleteArchive(AgentError):
    """A stream is not one whole tar archive."""


class Archive:
    """An archive that is read once.

    Attributes:
        size: Bytes that were read.
        is_empty: The archive has only directories. This is known after the first chunk.
        has_ended: The stream has no more data.
    """

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream = stream
        self._pending = bytearray()
        self.size = 0
        self.is_empty = True
        self.has_ended = False

    def chunks(self) -> Iterator[bytes]:
        """Yield the archive unchanged, and raise IncompleteArchive unless it ends with its end marker."""
        try:
            tar = tarfile.TarFile(fileobj=cast(IO[bytes], self), tarinfo=untrusted.Member)
            while member := tar.next():
                self.is_empty &= member.isdir()
                vars(tar).update(members=[], pax_headers={})  # tarfile would keep all headers in memory
                while True:
                    if len(self._pending) >= _CHUNK:
                        self.is_empty = False
                        yield self._take()
                    if self.size >= tar.offset:
                        break
                    if not self.read(min(_CHUNK, tar.offset - self.size)):
                        raise tarfile.ReadError("it ends within a file")
            # tarfile also stops at a damaged header, and at the end of the stream.
            self.read(_CHUNK)
            ending = self._pending[len(self._pending) - (self.size - tar.offset) :]
            if len(ending) < _END_MARKER or any(ending) or not self.has_ended:
                raise tarfile.ReadError("its end marker is missing, or other data follows")
        except (tarfile.TarError, untrusted.InvalidArchive, ValueError, OverflowError, RecursionError) as error:
            raise IncompleteArchive(f"the output is not a complete tar archive: {str(error)[:100]}") from error
        yield self._take()

    def read(self, size: int) -> bytes:
        """Return the next bytes to tarfile, and keep them for the next chunk."""
        data = self._stream.read(size)
        self.has_ended = len(data) < size
        self.size += len(data)
        self._pending += data
        return data

    def tell(self) -> int:
        """Return the position in the stream."""
        return self.size

    def _take(self) -> bytes:
        chunk = bytes(self._pending)
        self._pending.clear()
        return chunk
