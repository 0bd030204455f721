"""Read and write records: JSON lists of the cached files and images that one task obtained for later tasks.

A record contains the digests that later tasks verify files with. Records are in build/, where other programs could
change them. The digest of each record is therefore stored in the secret store's folder.
"""

import json
from collections.abc import Sequence
from dataclasses import asdict
from functools import lru_cache
from pathlib import Path
from typing import Any

from nodebake.builder.model.files import Fetched, Image
from nodebake.builder.util import atomic
from nodebake.builder.util.errors import BakeError, record_errors
from nodebake.builder.util.hashing import sha256_of
from nodebake.builder.util.statefile import StateFile
from nodebake.protocol.typed_json import Reader

SECTION = "records"  # of the file with the digests of the records

_REMEDY = "remove the file, and run doit again"
_ENTRIES = Reader(list[dict[str, Any]], "the record of an earlier task", _REMEDY)
_FETCHED = Reader(list[Fetched], "the record of downloaded files", _REMEDY)
_IMAGES = Reader(list[Image], "the record of downloaded images", _REMEDY)


def write(path: Path, entries: Sequence[Fetched | Image], digests: StateFile) -> None:
    atomic.write(path, encode(entries))
    remember(path, digests)


def encode(entries: Sequence[Fetched | Image]) -> bytes:
    """Return the content of a record."""
    return _encode(tuple(entries))


@lru_cache(maxsize=32)  # most records are the same for all sites
def _encode(entries: tuple[Fetched | Image, ...]) -> bytes:
    return json.dumps([asdict(entry) for entry in entries], indent=1, default=str, sort_keys=True).encode() + b"\n"


def remember(path: Path, digests: StateFile) -> None:
    """Store the digest of a record, or of another file for later tasks. Call this right after writing the file."""
    digests.remember(SECTION, _key(path), sha256_of(path))


def is_intact(path: Path, digests: StateFile) -> bool:
    """Return True if the file exists and has not changed since a build of this cluster wrote it."""
    return path.exists() and digests.get(SECTION, _key(path)) == sha256_of(path)


def verified(path: Path, digests: StateFile) -> Path:
    """Return the path if the file is intact.

    Raises:
        BakeError: The file is missing or has changed.
    """
    if not is_intact(path, digests):
        remedy = "find out which program changed it. Then remove the file, and run doit again"
        raise BakeError(
            "cannot use this file: it is missing or has changed since the last build", where=path, remedy=remedy
        )
    return path


def is_complete(path: Path, digests: StateFile) -> bool:
    """Return True if a record is intact and all files that it lists exist. Their content is not checked."""
    if not is_intact(path, digests):
        return False
    entries = _read(_ENTRIES, path)
    files = [file for entry in entries for file in (*entry.get("blobs", [entry]), *entry.get("compressed", ()))]
    return all("path" in file and Path(file["path"]).exists() for file in files)


def read_fetched(path: Path) -> list[Fetched]:
    return _read(_FETCHED, path)


def read_images(path: Path) -> list[Image]:
    """Return the images in a record. A record in another format has none, until the next build replaces it."""
    with record_errors(path):
        return list(_parse_images(path.read_bytes()))


@lru_cache(maxsize=4)  # each machine's node files need the images
def _parse_images(content: bytes) -> list[Image]:
    return _IMAGES.convert([entry for entry in _ENTRIES.parse(content) if "blobs" in entry])


def _read[T](reader: Reader[T], path: Path) -> T:
    with record_errors(path):
        return reader.parse(path.read_bytes())


def _key(path: Path) -> str:
    return f"{path.parent.name}/{path.name}"
