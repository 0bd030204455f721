"""Implement `nodebake images`: list, add and remove the container images that control planes serve."""

from __future__ import annotations

import hashlib
import json
import posixpath
import tarfile
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO
from urllib.parse import quote

from ..protocol.types import Json
from .client import Client, Unavailable, parts_of
from .registry import OCI
from .store import IMAGE, parse_entries

_SAVE = "Write it with: docker save NAME:TAG -o FILE"


def usage(client: Client) -> tuple[str, list[str]]:
    """Return a line about the store's size, and warnings. Raises Unavailable."""
    numbers = client.call("GET", "/usage")
    line = f"images and payloads use {numbers['used'] / 1e9:.1f} GB of at most {numbers['limit'] / 1e9:.1f} GB"
    warnings = [
        f"cannot copy {name} from another control plane: {reason}" for name, reason in numbers["problems"].items()
    ]
    crowded = (
        [f"{line}. See what can be removed: sudo nodebake images"] if numbers["used"] > 0.8 * numbers["limit"] else []
    )
    return line, [*crowded, *warnings[:3]]


def show(client: Client, say: Callable[[str], None]) -> None:
    for name, entry in sorted(parse_entries(client.send("GET", "/entries")).items()):
        if name.startswith(IMAGE) and entry.top:
            say(f"{sum(entry.blobs.values()) / 1e6:8.1f} MB  {entry.top[:12]}  {name.removeprefix(IMAGE)}")
    say(usage(client)[0])


def remove(client: Client, name: str) -> None:
    client.send("DELETE", _manifest_path(name))


def add(client: Client, file: Path, say: Callable[[str], None]) -> None:
    """Add all named images of an archive from Docker, Podman, skopeo or ctr. Raises OSError."""
    try:
        with tarfile.open(file) as tar:
            archive = _Archive(tar, client, say)
            manifests = dict(archive.oci_images()) or dict(archive.docker_images())
    except (tarfile.TarError, EOFError, zlib.error, ValueError, LookupError, TypeError, AttributeError):
        raise Unavailable(f"{file} is damaged, or not an image archive. {_SAVE}") from None
    if not manifests:
        raise Unavailable(f"{file} has no image with a name and a tag. {_SAVE}")
    for name, manifest in manifests.items():
        client.send("PUT", _manifest_path(name), manifest)
        say(f"added {name}")


def _manifest_path(name: str) -> str:
    repository, _, tag = name.rpartition(":") if ":" in name.rpartition("/")[2] else (name, "", "latest")
    return quote(f"/v2/{repository}/manifests/{tag}", safe="/:")


class _Archive:
    """An archive. The public methods upload the blobs of each image, and yield its name and manifest."""

    def __init__(self, tar: tarfile.TarFile, client: Client, say: Callable[[str], None]) -> None:
        self._tar = tar
        self._client = client
        self._say = say
        self._members = {posixpath.normpath(member.name): member for member in tar}

    def oci_images(self) -> Iterator[tuple[str, bytes]]:
        for top in json.load(self._open("index.json"))["manifests"] if "index.json" in self._members else ():
            notes = top.get("annotations", {})
            name = notes.get("io.containerd.image.name") or notes.get("org.opencontainers.image.ref.name", "")
            if ":" in name and "@" not in name:
                yield name, self._upload_manifest(_blob(top))

    def docker_images(self) -> Iterator[tuple[str, bytes]]:
        for image in json.load(self._open("manifest.json")) if "manifest.json" in self._members else ():
            config = {"mediaType": f"{OCI}.config.v1+json", **self._upload(image["Config"])}
            layers = [{"mediaType": self._layer_type(name), **self._upload(name)} for name in image["Layers"]]
            manifest = {"schemaVersion": 2, "mediaType": f"{OCI}.manifest.v1+json", "config": config, "layers": layers}
            yield from ((name, json.dumps(manifest).encode()) for name in image["RepoTags"] or ())

    def _layer_type(self, name: str) -> str:
        return f"{OCI}.layer.v1.tar" + {b"\x1f\x8b": "+gzip", b"\x28\xb5": "+zstd"}.get(self._open(name).read(2), "")

    def _upload_manifest(self, name: str) -> bytes:
        content = self._open(name).read()
        document = json.loads(content)
        for platform in self._members.keys() & set(map(_blob, document.get("manifests", ()))):
            self._upload_manifest(platform)
        parts = () if "manifests" in document else map(_blob, (document["config"], *document["layers"]))
        for part in (*parts, name):
            if _blob(self._upload(part)) != part:
                raise ValueError
        return content

    def _upload(self, name: str) -> Json:
        """Upload a file of the archive, and return its digest and size."""
        digest = hashlib.sha256()
        file = self._open(name)
        for part in parts_of(file):
            digest.update(part)
        if file.tell() > 10e6:
            self._say(f"copying a layer of {file.tell() / 1e6:.0f} MB")
        self._client.send(
            "POST", f"/v2/any/blobs/uploads/?digest=sha256:{digest.hexdigest()}", parts_of(self._open(name))
        )
        return {"digest": f"sha256:{digest.hexdigest()}", "size": file.tell()}

    def _open(self, name: str) -> IO[bytes]:
        if (file := self._tar.extractfile(self._members[name])) is None:
            raise ValueError
        return file


def _blob(descriptor: Json) -> str:
    return f"blobs/{descriptor['digest'].replace(':', '/')}"
