"""Write and read the file of `doit export`: a tar archive with a manifest, wheels/NAME and downloads/SHA256.

The exporting host has no key, so the manifest is not signed. The operator carries the file's SHA-256 by another route.
"""

from __future__ import annotations

import hashlib
import io
import os
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Any

from pydantic import AwareDatetime, BaseModel, NonNegativeInt, ValidationError

from nodebake.builder.formats import archive
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.util import atomic, filecopy
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_file
from nodebake.protocol.archive import BadPartError, header, padding, read_manifest
from nodebake.protocol.manifest import MAX_BYTES

DOWNLOADS = "downloads/"
INSTALL = "install Nodebake from this export, and import it again: recipes/docs/how-to/build-inside-the-air-gap.md"
_COPY_AGAIN = "compare the digest with the output of doit export, and copy the file again"


class Manifest(BaseModel):
    """The first member of an export, as JSON.

    Attributes:
        created: By the clock of the exporting host. The importing host's clock is never compared with it.
        nodebake: SHA-256 (hex) of Nodebake's wheel.
        lock: The lock file: section -> key -> value.
        verified: Section and key of each entry that the exporting host has verified against its source.
        parts: Name, SHA-256 (hex) and size in bytes of each further member, in their order.
    """

    created: AwareDatetime
    nodebake: str
    lock: dict[str, dict[str, Any]]
    verified: set[tuple[str, str]]
    parts: list[tuple[str, str, NonNegativeInt]]


def write(path: Path, manifest: Manifest, blobs: Sequence[archive.Blob], host: BuildHost) -> str:
    """Write an export, and return its SHA-256 (hex). Only the owner can read it, because images may be private."""
    with host.progress.step("write the export", None, "bytes") as advance:
        with atomic.atomic_write(path) as out:
            archive.write(out, manifest.model_dump_json().encode(), blobs)
            advance(out.tell())
        return hash_file(path)


def verify(file: IO[bytes], sha256: str, host: BuildHost) -> Manifest:
    """Hash a whole export, and only then parse its manifest. Leave the file at the first part.

    Raises:
        BakeError: The file has another SHA-256 (hex), or is not an export.
    """
    beginning = file.read(MAX_BYTES)  # stays in memory: a hostile drive could answer a second read with other bytes
    digest = hashlib.sha256(beginning)
    with host.progress.step("verify the export", os.fstat(file.fileno()).st_size, "bytes") as advance:
        while chunk := file.read(filecopy.CHUNK):
            digest.update(chunk)
            advance(file.tell())
    if digest.hexdigest() != sha256:  # the message omits the actual digest, which would invite a retry with it
        problem = "cannot import this file: its SHA-256 does not match, so it is truncated, damaged or a different file"
        raise BakeError(problem, where=file.name, remedy=_COPY_AGAIN)
    verified = io.BytesIO(beginning)
    try:
        manifest = Manifest.model_validate_json(read_manifest(verified))
    except (BadPartError, ValidationError):
        problem = "cannot import this file: it is not an export that this Nodebake can read"
        raise BakeError(problem, where=file.name, remedy=f"if doit export wrote the file, {INSTALL}") from None
    file.seek(verified.tell())
    return manifest


def unpack(file: IO[bytes], manifest: Manifest, host: BuildHost) -> None:
    """Copy the downloads into the cache, after verify(). No name from the file becomes a path.

    Raises:
        BakeError: A part differs from the manifest, or the disk is full.
    """
    with host.progress.step("unpack the export", os.fstat(file.fileno()).st_size, "bytes") as advance:
        for name, sha256, size in manifest.parts:
            file.seek(len(header(name, size)), os.SEEK_CUR)
            with host.cache.temporary() as copy:
                with copy.open("wb") as out:
                    filecopy.copy_range(file, out, size)
                if hash_file(copy) != sha256:
                    problem = f"cannot import {name}: it differs from the export's manifest"
                    raise BakeError(problem, where=file.name, remedy=_COPY_AGAIN)
                if name.startswith(DOWNLOADS) and host.cache.find(sha256) is None:
                    host.cache.add(copy, sha256)
            advance(file.seek(len(padding(size)), os.SEEK_CUR))
