"""Write and read the file of `doit export`: a tar archive with a manifest, wheels/NAME and downloads/SHA256.

The exporting host has no key, so the manifest is not signed. The operator carries the file's SHA-256 by another route.
"""

import hashlib
import io
import os
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Any

from pydantic import AwareDatetime, BaseModel, NonNegativeInt, ValidationError

from nodebake.builder.formats import archive, split
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.util import atomic, filecopy
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_file
from nodebake.protocol.artifacts import pieces
from nodebake.protocol.artifacts.archive import BadPartError, header, padding, read_manifest
from nodebake.protocol.artifacts.manifest import MAX_BYTES

DOWNLOADS = "downloads/"
CHECKSUMS = ".pieces"  # suffix of the list of an export's pieces, in the format of sha256sum
INSTALL = "install Nodebake from this export, and import it again: recipes/docs/build-hosts.md"
_COPY_AGAIN = "compare the digest with the output of doit export, and copy the file again"


class Manifest(BaseModel):
    """The first member of an export, as JSON.

    Attributes:
        created: By the clock of the exporting host. The importing host's clock is never compared with it.
        nodebake: SHA-256 (hex) of Nodebake's wheel.
        lock: The lock file: section -> key -> value.
        verified: Section and key of each entry that the exporting host has verified against its source.
        parts: Name, SHA-256 (hex) and size in bytes of each further member, in their order.
        omitted: SHA-256 (hex) of each download, or of Nodebake's wheel, that an earlier export carried -> that export.
    """

    created: AwareDatetime
    nodebake: str
    lock: dict[str, dict[str, Any]]
    verified: set[tuple[str, str]]
    parts: list[tuple[str, str, NonNegativeInt]]
    omitted: dict[str, str] = {}


def write(
    path: Path, manifest: Manifest, blobs: Sequence[archive.Blob], host: BuildHost, max_bytes: int | None = None
) -> str:
    """Write an export, and return its SHA-256 (hex). Only the owner can read it, because images may be private."""
    with host.progress.step("write the export", None, "bytes") as advance, split.writing(path, max_bytes) as whole:
        with atomic.atomic_write(whole) as out:
            archive.write(out, manifest.model_dump_json().encode(), blobs)
            advance(out.tell())
        digest = hash_file(whole)
    checksums = path.with_name(path.name + CHECKSUMS)
    checksums.unlink(missing_ok=True)
    if max_bytes:
        atomic.write(checksums, "".join(f"{hash_file(file)}  {file.name}\n" for file in split.existing(path)).encode())
    return digest


def verify(file: IO[bytes], sha256: str, host: BuildHost) -> Manifest:
    """Hash a whole export, and only then parse its manifest. Leave the file at the first part.

    Raises:
        BakeError: The file has another SHA-256 (hex), or is not an export.
    """
    size = file.seek(0, os.SEEK_END)
    file.seek(0)
    beginning = file.read(MAX_BYTES)  # stays in memory: a hostile drive could answer a second read with other bytes
    digest = hashlib.sha256(beginning)
    with host.progress.step("verify the export", size, "bytes") as advance:
        while chunk := file.read(filecopy.CHUNK):
            digest.update(chunk)
            advance(file.tell())
    if digest.hexdigest() != sha256:  # the message omits the actual digest, which would invite a retry with it
        if pieces.is_piece(Path(file.name)):
            _check_pieces(Path(file.name))
        problem = "cannot import this file: its SHA-256 does not match, so it is truncated, damaged or a different file"
        raise BakeError(problem, where=file.name, remedy=_COPY_AGAIN)
    verified = io.BytesIO(beginning)
    try:
        manifest = Manifest.model_validate_json(read_manifest(verified))
    except BadPartError, ValidationError:
        problem = "cannot import this file: it is not an export that this Nodebake can read"
        raise BakeError(problem, where=file.name, remedy=f"if doit export wrote the file, {INSTALL}") from None
    file.seek(verified.tell())
    return manifest


def _check_pieces(path: Path) -> None:
    """Raise BakeError unless the pieces of a refused export agree with their list."""
    checksums = path.with_suffix(CHECKSUMS)
    digests = pieces.listed(path, checksums)
    problem = f"cannot import {path.stem}: its SHA-256 does not match"
    if not digests:
        raise BakeError(problem, remedy=f"check the digest. To name a damaged piece, put {checksums.name} next to it")
    if faults := pieces.faults(path.parent, digests):
        remedy = "copy only these pieces again, from the run of doit that wrote the other pieces and their list"
        raise BakeError(f"{problem}, because {', '.join(faults)}", remedy=remedy)
    if (surplus := pieces.piece(path.with_suffix(""), len(digests))).exists():
        raise BakeError(f"{problem}, because {surplus.name} is from another export", remedy="move that piece away")


def unpack(file: IO[bytes], manifest: Manifest, host: BuildHost) -> None:
    """Copy the downloads into the cache, after verify(). No name from the file becomes a path.

    Raises:
        BakeError: A part differs from the manifest, or the disk is full.
    """
    with host.progress.step("unpack the export", sum(size for _, _, size in manifest.parts), "bytes") as advance:
        for name, sha256, size in manifest.parts:
            file.seek(len(header(name, size)), os.SEEK_CUR)
            with host.cache.temporary() as copy:
                with copy.open("wb") as out:
                    for remaining in range(size, 0, -filecopy.CHUNK):
                        out.write(file.read(min(remaining, filecopy.CHUNK)))
                if hash_file(copy) != sha256:
                    problem = f"cannot import {name}: it differs from the export's list of files"
                    raise BakeError(problem, where=file.name, remedy=_COPY_AGAIN)
                if name.startswith(DOWNLOADS) and host.cache.find(sha256) is None:
                    host.cache.add(copy, sha256)
            advance(file.seek(len(padding(size)), os.SEEK_CUR))
