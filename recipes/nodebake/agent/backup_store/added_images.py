"""Keep the images from `nodebake images add` in the repository: one snapshot each, with a tar archive of its blobs.

All functions raise AgentError or OSError.
"""

from __future__ import annotations

import logging
import tarfile
from collections.abc import Iterator
from urllib.parse import unquote

from nodebake.protocol.artifacts import archive
from nodebake.protocol.types import Json

from ..content.client import Client, parts_of
from ..content.index import Entry, parse_entries
from ..content.store import IMAGE
from .repository import Repository

log = logging.getLogger(__name__)

_FILE = "image.tar"


def exist(content: Client) -> bool:
    """Return whether the store has an added image, or remembers the removal of one."""
    return any(name.startswith(IMAGE) for name in content.call("GET", "/entries"))


def save(content: Client, repository: Repository) -> None:
    """Copy new images, and forget those that were replaced or removed. An image that the store has never had stays."""
    entries = parse_entries(content.send("GET", "/entries"))
    saved = list(_saved(repository))
    current = {(name, top) for name, top, _ in saved}
    for name, entry in entries.items():
        if name.startswith(IMAGE) and entry.top and (name, entry.top) not in current:
            log.info("copying the container image %s", name.removeprefix(IMAGE))
            repository.save(_pack(content, entry), _FILE, {"image": name.removeprefix(IMAGE), "digest": entry.top})
    if outdated := [snapshot["id"] for name, top, snapshot in saved if name in entries and entries[name].top != top]:
        repository.run("forget", *outdated)


def restore(content: Client, repository: Repository) -> list[str]:
    """Add the images that the store has never had, and return their names. The store checks each blob's digest."""
    entries = parse_entries(content.send("GET", "/entries"))
    newest = {name: (top, snapshot) for name, top, snapshot in _saved(repository) if name not in entries}
    for name, (top, snapshot) in newest.items():
        log.info("restoring the container image %s", name.removeprefix(IMAGE))
        digests = [top]
        with repository.dump(snapshot["id"], _FILE) as stream, tarfile.open(fileobj=stream, mode="r|") as blobs:
            for member in blobs:
                if blob := blobs.extractfile(member):
                    content.send("PUT", f"/blobs/{member.name}", parts_of(blob))
                    digests.append(member.name)
        content.call("PUT", f"/entries/{name}", digests)
    return [name.removeprefix(IMAGE) for name in newest]


def _saved(repository: Repository) -> Iterator[tuple[str, str, Json]]:
    """Yield the name of the entry, the digest of the manifest and the snapshot of each image, the oldest first."""
    for snapshot in sorted(repository.snapshots(), key=lambda snapshot: snapshot["time"]):
        tags = dict(unquote(tag).partition("=")[::2] for tag in snapshot.get("tags") or ())
        if "image" in tags:
            yield IMAGE + tags["image"], tags["digest"], snapshot


def _pack(content: Client, entry: Entry) -> Iterator[bytes]:
    for digest, size in entry.blobs.items():
        yield archive.header(digest, size)
        yield from content.stream("GET", f"/blobs/{digest}")
        yield archive.padding(size)
    yield archive.END
