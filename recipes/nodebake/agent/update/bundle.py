"""Read an update bundle: a tar archive with the manifest first, and then the blobs that the manifest lists.

The ISO contains this archive as its only file, at the beginning of a sector. So nothing has to be mounted. Only the
archive's first header is parsed: the signed sizes say where the blobs are.
"""

from __future__ import annotations

import hashlib
import io
import tarfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from nodebake.protocol import paths
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.update_round import MAX_BYTES, MEMBER_NAME, UpdateRound, parse

from ..host.crypto import decrypt, verify_manifest

_SECTOR_BYTES = 2048
_SEARCH_BYTES = 1 << 20  # the archive begins within this part of an ISO
_CHUNK_BYTES = 1 << 20


class DamagedBundleError(UpdateError):
    """A bundle is shorter than its manifest says, or a blob has the wrong digest."""

    def __init__(self) -> None:
        super().__init__(
            "cannot read the update bundle: the file is incomplete or damaged",
            "Copy the bundle from the build host again",
        )


class Bundle:
    """An open update bundle whose manifest is verified.

    Args:
        file: The tar archive, or the ISO that contains it.
        public_key: The cluster's public signing key.

    Attributes:
        signed_manifest: The manifest of the last round, as it is stored in the bundle.
        manifest: The same manifest, parsed.
        digest: SHA-256 of `signed_manifest`, in hex.

    Raises:
        UpdateError: The file is not an update bundle of this cluster.
    """

    def __init__(self, file: BinaryIO, public_key: Path = Path(paths.SIGNING_PUBLIC_KEY)) -> None:
        self._file = file
        offset, size = self._find_manifest()
        self.signed_manifest = b"".join(self._read(offset, size))
        self.manifest = verify_manifest(self.signed_manifest, public_key)
        self.digest = hashlib.sha256(self.signed_manifest).hexdigest()
        self._offsets: dict[str, int] = {}
        for digest in self.manifest.included:
            padding = -size % tarfile.BLOCKSIZE
            offset += size + padding + tarfile.BLOCKSIZE  # skip the previous member and this blob's header
            self._offsets[digest] = offset
            size = self.manifest.sizes[digest]

    def rounds(self) -> dict[str, UpdateRound]:
        """Return digest -> manifest for all rounds, in their order.

        Raises:
            DamagedBundleError: The manifest of a round is damaged.
        """
        earlier = {digest: parse(b"".join(self.read_blob(digest))) for digest in self.manifest.earlier_rounds}
        return {**earlier, self.digest: self.manifest}

    def read_blob(self, digest: str) -> Iterator[bytes]:
        """Yield a blob in chunks.

        Raises:
            DamagedBundleError: The blob is damaged. This is known only after the last chunk.
        """
        actual = hashlib.sha256()
        for chunk in self._read(self._offsets[digest], self.manifest.sizes[digest]):
            actual.update(chunk)
            yield chunk
        if actual.hexdigest() != digest:
            raise DamagedBundleError

    def node_files(self, round_manifest: UpdateRound, node: str) -> dict[str, bytes]:
        """Return path -> content of the files that this control plane has in one round.

        Raises:
            UpdateError: The bundle is damaged, or the machine's key does not fit.
        """
        target = round_manifest.machines[node]
        encrypted = b"".join(self.read_blob(round_manifest.tarballs_blob))[target.offset : target.offset + target.size]
        with (
            tarfile.open(fileobj=io.BytesIO(decrypt(encrypted, Path(paths.UPDATE_KEY))), mode="r:") as outer,
            tarfile.open(fileobj=outer.extractfile(outer.getmembers()[0]), mode="r:gz") as packed,
        ):
            return {
                f"/{item.name}": file.read() for item in packed if item.isfile() and (file := packed.extractfile(item))
            }

    def verify_blobs(self) -> None:
        """Read all blobs, and check their digests.

        Raises:
            DamagedBundleError: A blob is damaged.
        """
        for digest in self.manifest.included:
            for _ in self.read_blob(digest):
                pass

    def _find_manifest(self) -> tuple[int, int]:
        """Return the offset and the size of the manifest, in bytes."""
        beginning = self._file.read(_SEARCH_BYTES)
        for offset in range(0, len(beginning), _SECTOR_BYTES):
            with suppress(tarfile.HeaderError):
                header = tarfile.TarInfo.frombuf(beginning[offset : offset + tarfile.BLOCKSIZE], "ascii", "replace")
                if header.name == MEMBER_NAME and 0 < header.size <= MAX_BYTES:
                    return offset + tarfile.BLOCKSIZE, header.size
        raise UpdateError(
            "cannot start the update: the file is not an update bundle",
            "Use the update-N.iso or update-N.tar that this command writes on the build host: doit update",
        )

    def _read(self, offset: int, size: int) -> Iterator[bytes]:
        self._file.seek(offset)
        while size:
            chunk = self._file.read(min(size, _CHUNK_BYTES))
            if not chunk:
                raise DamagedBundleError
            size -= len(chunk)
            yield chunk
