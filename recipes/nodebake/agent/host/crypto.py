"""Verify the build host's signatures with openssl, and decrypt node files with age."""

from __future__ import annotations

import base64
import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path

from nodebake.protocol import paths, update_round
from nodebake.protocol.errors import UpdateError

from .system import run


def is_signed(signed: bytes, format_line: bytes, public_key: Path) -> bool:
    """Return whether an untrusted document has a valid signature in its first line, and this format in its second."""
    signature, _, text = signed.partition(b"\n")
    with tempfile.NamedTemporaryFile(buffering=0) as signature_file:
        with suppress(ValueError):  # openssl then rejects the empty signature
            signature_file.write(base64.b64decode(signature, validate=True))
        command = ["openssl", "dgst", "-sha256", "-verify", str(public_key), "-signature", signature_file.name]
        result = run(command, data=text)
    return result.code == 0 and text.startswith(format_line)


def verify_manifest(signed: bytes, public_key: Path = Path(paths.SIGNING_PUBLIC_KEY)) -> update_round.UpdateRound:
    """Verify and parse an untrusted manifest.

    Raises:
        UpdateError: The signature is invalid, or the manifest has another format.
    """
    if not is_signed(signed, update_round.FORMAT_LINE, public_key):
        raise UpdateError(
            "cannot verify the signature of the update bundle: the bundle is for another cluster, or was modified",
            "On the build host, build the bundle with this cluster's secret store: doit update",
        )
    return update_round.parse(signed)


def decrypt(encrypted: bytes, key: Path) -> bytes:
    """Decrypt a node tarball with an age key.

    Raises:
        UpdateError: The key does not fit.
    """
    command = [str(paths.PROGRAMS / "age"), "--decrypt", "-i", str(key)]
    result = subprocess.run(command, input=encrypted, capture_output=True, check=False)
    if result.returncode != 0:
        raise UpdateError(
            "cannot decrypt the node files (certificates and settings) in the update bundle:"
            f" the machine's key {key.name} does not fit",
            "Copy the machine's node.tar from the build host into a folder DIR, and run there: sudo nodebake apply DIR",
        )
    return result.stdout
