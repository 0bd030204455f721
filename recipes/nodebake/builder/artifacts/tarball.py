"""Check a node tarball against its signature block, on the build host and without unpacking it.

First boot makes the same checks on the machine. Here, the bytes between the signed parts are checked too.
"""

from __future__ import annotations

import hashlib
import json
import tarfile
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from typing import Any

from nodebake.builder.artifacts.node import ABOUT
from nodebake.builder.credentials import pki, store
from nodebake.builder.formats import signed_tarball
from nodebake.builder.formats.signed_tarball import Payload
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_range

_REMEDY = "do not use this file: copy it again, or build it again"


@dataclass(frozen=True, slots=True)
class Contents:
    """The contents of an intact node tarball.

    Attributes:
        about: The machine's node.json, see node.py.
        payload: The payload that belongs to it. A tarball for thin media does not contain it.
        sha256: SHA-256 (hex) of the packed node files.
        mtime: Modification time of all members, in seconds since 1970.
    """

    about: dict[str, Any]
    payload: Payload
    sha256: str
    mtime: int


def check(tarball: Path, where: Path, key: bytes) -> Contents:
    """Check every byte of a node tarball, and return its contents.

    Args:
        where: The path of the tarball in error messages.
        key: The cluster's public signing key, PEM.

    Raises:
        BakeError: If the tarball is not signed, if another key signed it, or if any byte is not as it was built.
    """
    candidate = signed_tarball.read_signature_block(tarball)
    if candidate is None:
        problem = (
            "cannot check this tarball: it does not end with a signature block, so it is damaged or not from Nodebake"
        )
        raise BakeError(problem, where=where, remedy=_REMEDY)
    if candidate.key != key:
        raise BakeError(
            f"this tarball is from another cluster: it is signed with the key {store.fingerprint_of(candidate.key)}, "
            f"and the key of this cluster is {store.fingerprint_of(key)}",
            where=where,
            remedy="use the cluster file of that cluster (cluster=FILE)",
        )
    if not pki.is_valid_signature(key, candidate.signature, candidate.signed):
        raise BakeError("cannot verify this tarball: its signature is invalid", where=where, remedy=_REMEDY)
    damaged = BakeError(
        "this tarball is damaged: its content differs from the signed content", where=where, remedy=_REMEDY
    )
    with tarball.open("rb") as file:
        layout = signed_tarball.layout(file, candidate)
        if layout is None:
            raise damaged
        if layout.payload is not None and hash_range(file, layout.payload, candidate.payload.size) != (
            candidate.payload.sha256
        ):
            raise damaged
        file.seek(layout.node)
        node_files = file.read(candidate.node.size)
    if hashlib.sha256(node_files).hexdigest() != candidate.node.sha256:
        raise damaged
    with tarfile.open(fileobj=BytesIO(node_files)) as tar:
        about = tar.extractfile(ABOUT.lstrip("/"))
        assert about is not None  # noqa: S101 - this cluster has signed the archive
        return Contents(json.load(about), candidate.payload, candidate.node.sha256, layout.mtime)
