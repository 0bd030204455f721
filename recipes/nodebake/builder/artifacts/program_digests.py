"""Describe a payload's binaries in one file, in which protocol/machine/restarts.py finds the changed ones."""

import hashlib
import json
from collections.abc import Iterable

from nodebake.builder.model.files import File
from nodebake.protocol import paths
from nodebake.protocol.machine import restarts


def file(files: Iterable[File], *, agent: str, debian: str) -> File:
    """Return paths.PROGRAM_DIGESTS for the files of components and overlays, and the IDs of two layers."""
    digests = {restarts.AGENT: agent, restarts.DEBIAN: debian}
    for item in files:
        if item.path.startswith(f"{paths.CURRENT_PAYLOAD}/") and not item.path.startswith(f"{restarts.AGENT}/"):
            digests[item.path] = item.link or item.sha256 or hashlib.sha256(item.data or b"").hexdigest()
    return File(paths.PROGRAM_DIGESTS, data=json.dumps(digests, indent=1, sort_keys=True).encode() + b"\n")
