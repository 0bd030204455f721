"""Read an update bundle, which is an archive of the kind update, and its files in the directory blobs/ beside it."""

from __future__ import annotations

import hashlib
import io
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from nodebake.protocol import paths
from nodebake.protocol.artifacts import archive, pieces
from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.updates.update_round import BLOBS, UpdateRound, parse

from ..host.crypto import decrypt, verify_manifest
from ..host.log import abbreviate
from ..host.system import System


class Bundle:
    """An open update bundle whose manifest is verified. All methods raise InstallError for a damaged part.

    Args:
        folder: The directory that contains blobs/.

    Attributes:
        signed_manifest: The manifest of the last round, as it is stored in the bundle.
        manifest: The same manifest, parsed.
        digest: SHA-256 of `signed_manifest`, in hex.
        carried: The parts that read() yields.

    Raises:
        InstallError: The file is not an update bundle of this cluster.
    """

    def __init__(self, system: System, file: BinaryIO, folder: Path) -> None:
        self._system = system
        self._folder = folder
        self.signed_manifest = archive.read_manifest(file)
        self.manifest = verify_manifest(system, self.signed_manifest)
        self.digest = hashlib.sha256(self.signed_manifest).hexdigest()
        self.carried = self.manifest.included
        self._archive = archive.Archive(file, self.manifest.as_manifest())

    def read(self, part: Part) -> Iterator[bytes]:
        """Yield a part as archive.read_part() does. An error names all bad files, so that one trip replaces them."""
        if part.digest not in self.manifest.blob_files:
            yield from self._archive.read(part)
            return
        try:
            with pieces.join([self._folder / piece.name for piece in self.manifest.blob_files[part.digest]]) as file:
                yield from archive.read_part(file, part)
        except (archive.BadPartError, OSError) as error:
            digests = {piece.name: piece.digest for files in self.manifest.blob_files.values() for piece in files}
            if faults := pieces.faults(self._folder, digests):
                remedy = f"Copy these files from the build host again. The directory {BLOBS} must be next to the bundle"
                raise archive.BadPartError("the update bundle", abbreviate(faults), remedy) from error
            raise

    def check(self, part: Part) -> None:
        """Raise InstallError unless a part is intact."""
        for _ in self.read(part):
            pass

    def rounds(self) -> dict[str, UpdateRound]:
        """Return digest -> manifest for all rounds, in their order."""
        earlier = [part for part in self.manifest.included if part.digest in self.manifest.earlier_rounds]
        rounds = {part.digest: parse(b"".join(self.read(part))) for part in earlier}
        return rounds | {self.digest: self.manifest}

    def packed_node_files(self, round_manifest: UpdateRound, node: str) -> bytes:
        """Return this machine's files in one round, as tar.gz. Raise UpdateError for a wrong key."""
        encrypted = b"".join(self.read(round_manifest.node_files))
        return decrypt_node_files(self._system, encrypted, round_manifest, node)

    def node_files(self, round_manifest: UpdateRound, node: str) -> dict[str, bytes]:
        """Return path -> content of packed_node_files()."""
        return unpack_node_files(self.packed_node_files(round_manifest, node))


def decrypt_node_files(system: System, encrypted: bytes, manifest: UpdateRound, node: str) -> bytes:
    """Return this machine's files in the part manifest.node_files, as tar.gz. Raise UpdateError for a wrong key."""
    entry = manifest.machines[node]
    return decrypt(encrypted[entry.offset : entry.offset + entry.size], system.path(paths.UPDATE_KEY))


def unpack_node_files(own_files: bytes) -> dict[str, bytes]:
    """Return path -> content of the result of decrypt_node_files()."""
    with tarfile.open(fileobj=io.BytesIO(own_files), mode="r:gz") as packed:
        return {f"/{item.name}": file.read() for item in packed if item.isfile() and (file := packed.extractfile(item))}


@contextmanager
def open_bundle(system: System, path: Path) -> Iterator[Bundle]:
    """Yield the bundle in a file."""
    with path.open("rb") as file:
        yield Bundle(system, file, path.parent)
