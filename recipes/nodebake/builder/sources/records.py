"""Read and write records: JSON lists of the cached files and images that one task obtained for later tasks.

A record contains the digests that later tasks verify files with. Records are in build/, where other programs could
change them. The digest of each record is therefore stored in the secret store's folder.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from nodebake.builder.model.files import Fetched, Image, Origin
from nodebake.builder.util import atomic
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import sha256_of
from nodebake.builder.util.statefile import StateFile

SECTION = "records"  # of the file with the digests of the records


def write(path: Path, entries: Sequence[Fetched | Image], digests: StateFile) -> None:
    atomic.write(path, encode(entries))
    remember(path, digests)


def encode(entries: Sequence[Fetched | Image]) -> bytes:
    """Return the content of a record."""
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
    entries = json.loads(path.read_text())
    files = [file for entry in entries for file in (*entry.get("blobs", [entry]), *entry.get("compressed", ()))]
    return all("path" in file and Path(file["path"]).exists() for file in files)


def read_fetched(path: Path) -> list[Fetched]:
    return [_fetched(entry) for entry in json.loads(path.read_text())]


def read_images(path: Path) -> list[Image]:
    """Return the images in a record. A record in another format has none, until the next build replaces it."""
    return [_image(entry) for entry in json.loads(path.read_text()) if "blobs" in entry]


def _image(entry: dict[str, Any]) -> Image:
    blobs = tuple(map(_fetched, entry["blobs"]))
    compressed = tuple(map(_fetched, entry["compressed"]))
    return replace(Image(**entry), blobs=blobs, pools=tuple(entry["pools"]), compressed=compressed)


def _key(path: Path) -> str:
    return f"{path.parent.name}/{path.name}"


def _fetched(entry: dict[str, Any]) -> Fetched:
    origin = Origin(**entry["origin"])
    return Fetched(entry["name"], Path(entry["path"]), entry["sha256"], entry["size"], origin)
