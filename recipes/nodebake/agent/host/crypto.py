"""Verify the manifest of an update, and decrypt node files with age."""

from __future__ import annotations

import subprocess
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.artifacts import manifest
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.updates.update_round import UpdateRound

from .system import System


def verify_manifest(system: System, signed: bytes) -> UpdateRound:
    """Verify and parse the untrusted manifest of an update, or raise InstallError."""
    public_key = system.path(paths.SIGNING_PUBLIC_KEY).read_bytes()
    return UpdateRound.of(manifest.verify(signed, manifest.ManifestKind.UPDATE, public_key))


def decrypt(encrypted: bytes, key: Path) -> bytes:
    """Decrypt a machine's node files with a file of age keys.

    Raises:
        UpdateError: The key does not fit.
    """
    command = [str(paths.PROGRAMS / "age"), "--decrypt", "-i", str(key)]
    result = subprocess.run(command, input=encrypted, capture_output=True, check=False)
    if result.returncode != 0:
        raise UpdateError(
            "cannot decrypt the node files (certificates and settings) in the update bundle:"
            f" the machine's key {key.name} does not match",
            "Copy the machine's node.tar from the build host to a directory DIR and run there: sudo nodebake apply DIR",
        )
    return result.stdout
