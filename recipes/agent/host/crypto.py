"""Verify signatures and decrypt files with the payload's programs."""

from __future__ import annotations

import base64
import hmac
import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path

from ..protocol.errors import UpdateError
from ..protocol.manifest import _FORMAT, SIGNING_KEY, Manifest, parse
from ..protocol.paths import PROGRAMS
from .system import run


def compute_hmac(key: Path, data: bytes) -> str:
    """Return the HMAC-SHA256 of data in hex. Only control planes have the key, so it proves that one wrote the data."""
    return hmac.digest(key.read_bytes(), data, "sha256").hex()


def verify(signed: bytes, key: Path = SIGNING_KEY) -> Manifest:
    """Verify and parse an untrusted manifest. Raises UpdateError."""
    signature, _, text = signed.partition(b"\n")
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        with suppress(ValueError):
            file.write(base64.b64decode(signature, validate=True))
        checked = run(["openssl", "dgst", "-sha256", "-verify", str(key), "-signature", file.name], data=text)
    if checked.code != 0 or not text.startswith(_FORMAT):
        raise UpdateError("the file is for another cluster, or was changed. Build it with this cluster's secret store")
    return parse(signed)


def decrypt(encrypted: bytes, key: Path) -> bytes:
    """Decrypt a node tarball. Raises UpdateError."""
    done = subprocess.run([PROGRAMS / "age", "--decrypt", "-i", key], input=encrypted, capture_output=True, check=False)
    if done.returncode != 0:
        raise UpdateError(f"{key.name} does not open the node files. Repair this machine: nodebake apply DIR")
    return done.stdout
