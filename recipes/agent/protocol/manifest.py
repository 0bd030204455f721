"""The manifest of an update: a line with its signature (ECDSA with SHA-256, DER, base64), and then JSON."""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from .rotation import Keys

KEY = "/etc/nodebake/update.key"  # of this machine; workers have none
SIGNING_KEY = Path("/etc/nodebake/signing.pub")
_FORMAT = b"Nodebake update 2\n"  # signed too, so that nothing else with this key's signature is a manifest


class Target(NamedTuple):
    """The artifact that one machine shall run. Digests are SHA-256 in hex.

    node_files, tarball, payload: digests of the packed node files, of the tarball with them, and of the payload
    offset, size: where the encrypted tarball is in the blob Manifest.files, in bytes
    token_digest: digest of the token with which the machine reports; "" for workers
    """

    role: str
    arch: str
    address: str
    node_files: str
    tarball: str
    payload: str
    release: str
    offset: int
    size: int
    token_digest: str


@dataclass(frozen=True)
class Manifest:
    """An update.

    serial: when it was built, in seconds since 1970; it increases with each update
    versions: see versions.py
    keys: the state of the shared keys in the machines' files
    earlier: digests of the manifests of the rounds before this one, which are blobs. Only the last round has them.
    files: digest of the blob with all encrypted tarballs
    sizes: digest -> bytes, of all blobs and payloads
    included: digests of the blobs in the file, in their order. Earlier updates have brought the others.
    """

    serial: int
    generation: int
    versions: Mapping[str, str]
    keys: Keys
    earlier: list[str]
    files: str
    sizes: Mapping[str, int]
    included: list[str]
    machines: Mapping[str, Target]

    def signed(self, sign: Callable[[bytes], bytes]) -> bytes:
        text = _FORMAT + json.dumps(asdict(self)).encode()
        return base64.b64encode(sign(text)) + b"\n" + text


def title(serial: int) -> str:
    return f"update of {datetime.fromtimestamp(serial, UTC):%Y-%m-%d %H:%M:%S} UTC"


def parse(signed: bytes) -> Manifest:
    """Parse a manifest whose signature is known to be valid. Fields of later versions are ignored."""
    fields = json.loads(signed.split(b"\n", 2)[2])
    fields["machines"] = {name: Target(*values[: len(Target._fields)]) for name, values in fields["machines"].items()}
    fields["keys"] = Keys(*fields["keys"][: len(Keys._fields)])
    return Manifest(**{name: fields[name] for name in Manifest.__dataclass_fields__})


def token(key: bytes) -> str:
    """Return the token with which a machine proves that it has this key."""
    return hmac.new(key, b"nodebake reports", hashlib.sha256).hexdigest()


MANIFEST = "nodebake-update"
