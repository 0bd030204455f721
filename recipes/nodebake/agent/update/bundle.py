"""Read an update bundle, which is an archive of the kind update, or an ISO with that archive."""

from __future__ import annotations

import hashlib
import io
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from nodebake.protocol import archive, paths, pieces
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.manifest import COPY_AGAIN
from nodebake.protocol.update_round import UpdateRound, parse

from ..host.crypto import decrypt, verify_manifest
from ..host.system import System


class Bundle:
    """An open update bundle whose manifest is verified. All methods raise InstallError for a damaged part.

    Attributes:
        signed_manifest: The manifest of the last round, as it is stored in the bundle.
        manifest: The same manifest, parsed.
        digest: SHA-256 of `signed_manifest`, in hex.
        archive: The parts.

    Raises:
        InstallError: The file is not an update bundle of this cluster.
    """

    def __init__(self, system: System, file: BinaryIO) -> None:
        self._system = system
        self.signed_manifest = archive.read_manifest(file)
        self.manifest = verify_manifest(system, self.signed_manifest)
        self.digest = hashlib.sha256(self.signed_manifest).hexdigest()
        self.archive = archive.Archive(file, self.manifest.as_manifest())

    def rounds(self) -> dict[str, UpdateRound]:
        """Return digest -> manifest for all rounds, in their order."""
        earlier = [part for part in self.manifest.included if part.digest in self.manifest.earlier_rounds]
        rounds = {part.digest: parse(b"".join(self.archive.read(part))) for part in earlier}
        return rounds | {self.digest: self.manifest}

    def packed_node_files(self, round_manifest: UpdateRound, node: str) -> bytes:
        """Return this machine's files in one round, as tar.gz. Raise UpdateError for a wrong key."""
        encrypted = b"".join(self.archive.read(round_manifest.node_files))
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
    """Yield the bundle in a file, on a device or in pieces. If the block meets damage, the error names the piece."""
    try:
        with pieces.open_joined(path) as file:
            yield Bundle(system, file)
    except InstallError as error:
        if not pieces.is_piece(path) or error.exit_code not in (ExitCode.CORRUPT_ARTIFACT, ExitCode.BAD_SIGNATURE):
            raise
        if faults := pieces.faults(path, pieces.listed(path, path.with_name("SHA256SUMS"))):
            problem = f"cannot accept {path.stem}: {faults}"
            raise InstallError(error.exit_code, problem, pieces.COPY_AGAIN.capitalize()) from error
        if error.remedy != COPY_AGAIN:
            raise
        remedy = f"Found the pieces up to {pieces.present(path)[-1].name}. "
        remedy += "To name the damaged or missing piece, put the SHA256SUMS of their build next to them, and try again"
        raise InstallError(error.exit_code, error.problem, remedy) from error
