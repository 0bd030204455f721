"""Implement `nodebake images`: list, add and remove the container images that control planes serve."""

from __future__ import annotations

import hashlib
import json
import logging
import posixpath
import tarfile
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import IO
from urllib.parse import quote

from ..protocol import paths
from ..protocol.errors import AgentError
from ..protocol.types import Json
from .client import Client, parts_of
from .index import LOSS_MARKER, parse_entries
from .store import IMAGE, OCI

log = logging.getLogger(__name__)

_SAVE_AGAIN = "On the machine that has the image, write a new archive: docker save NAME:TAG -o FILE"
_NEARLY_FULL = 0.8  # share of the store's limit
_MAX_COPY_WARNINGS = 3
_LARGE_LAYER_BYTES = 10_000_000
_COMPRESSION_SUFFIXES = {b"\x1f\x8b": "+gzip", b"\x28\xb5": "+zstd"}  # first bytes of a layer -> end of its media type


def usage(client: Client) -> tuple[str, list[str]]:
    """Return a line about the store's size, and warnings about the store.

    Raises:
        ContentError: The content service does not answer.
    """
    report = client.call("GET", "/usage")
    summary = (
        f"container images and software payloads use {report['used'] / 1e9:.1f} GB"
        f" of the {report['limit'] / 1e9:.1f} GB that they may use on this control plane"
    )
    warnings = []
    if report["used"] > _NEARLY_FULL * report["limit"]:
        warnings.append(f"{summary}. To find container images to remove, run: sudo nodebake images")
    for name, reason in list(report["problems"].items())[:_MAX_COPY_WARNINGS]:
        warnings.append(f"cannot copy {name} from another control plane: {reason}; trying again")
    return summary, warnings + _damage_warnings(report)


def _damage_warnings(report: Json) -> list[str]:
    warnings = []
    damaged_images = [name.removeprefix(IMAGE) for name in report["incomplete"] if name.startswith(IMAGE)]
    if damaged_images:
        warnings.append(
            f"these container images are damaged on this control plane: {', '.join(damaged_images)}."
            " No other control plane has sent an intact copy so far. Add them again: sudo nodebake images add FILE"
        )
    if len(damaged_images) < len(report["incomplete"]):
        warnings.append(
            "a software payload or update bundle for other machines is damaged on this control plane."
            " No other control plane has sent an intact copy so far."
            " Update the cluster with a full bundle. Build it on the build host: doit update include=all"
        )
    if report["has_lost_entries"]:
        warnings.append(
            "this control plane has lost its list of container images, and deletes no unused files for now."
            " List the images that other control planes have sent since then: sudo nodebake images."
            f" Add the missing images again, and then run: sudo rm {paths.CONTENT_STORE}/{LOSS_MARKER}"
        )
    return warnings


def listing(client: Client) -> list[str]:
    """Return one line for each image, with its size, the beginning of its digest, and its name."""
    lines = []
    for name, entry in sorted(parse_entries(client.send("GET", "/entries")).items()):
        if name.startswith(IMAGE) and entry.top:
            lines.append(f"{sum(entry.blobs.values()) / 1e6:8.1f} MB  {entry.top[:12]}  {name.removeprefix(IMAGE)}")
    return lines


def remove(client: Client, name: str) -> None:
    """Remove the image NAME:TAG from all control planes."""
    client.send("DELETE", _manifest_path(name))


def add(client: Client, file: Path) -> list[str]:
    """Add all named images of an archive from Docker, Podman, skopeo or ctr, and return their names.

    Raises:
        AgentError: The archive is damaged or has no named image, or the content service rejects an image.
        OSError: The archive cannot be read.
    """
    try:
        with tarfile.open(file) as tar:
            archive = _ImageArchive(tar, client)
            manifests = dict(archive.upload_oci_images()) or dict(archive.upload_docker_images())
    except (tarfile.TarError, EOFError, zlib.error, ValueError, LookupError, TypeError, AttributeError):
        raise AgentError(
            f"cannot add container images from {file}: the file is damaged, or not an image archive", _SAVE_AGAIN
        ) from None
    if not manifests:
        raise AgentError(
            f"cannot add container images from {file}: the archive has no image with a name and a tag", _SAVE_AGAIN
        )
    for name, manifest in manifests.items():
        client.send("PUT", _manifest_path(name), manifest)
    return list(manifests)


def _manifest_path(name: str) -> str:
    has_tag = ":" in name.rpartition("/")[2]  # a colon before the last slash belongs to the registry's port
    repository, _, tag = (name if has_tag else f"{name}:latest").rpartition(":")
    return quote(f"/v2/{repository}/manifests/{tag}", safe="/:")


class _ImageArchive:
    """An archive of images. The public methods upload the blobs of each image, and yield its name and manifest."""

    def __init__(self, tar: tarfile.TarFile, client: Client) -> None:
        self._tar = tar
        self._client = client
        self._members = {posixpath.normpath(member.name): member for member in tar}

    def upload_oci_images(self) -> Iterator[tuple[str, bytes]]:
        if "index.json" not in self._members:
            return
        for descriptor in json.load(self._open("index.json"))["manifests"]:
            names = descriptor.get("annotations", {})
            name = names.get("io.containerd.image.name") or names.get("org.opencontainers.image.ref.name", "")
            if ":" in name and "@" not in name:
                yield name, self._upload_manifest(_blob_path(descriptor))

    def upload_docker_images(self) -> Iterator[tuple[str, bytes]]:
        if "manifest.json" not in self._members:
            return
        for image in json.load(self._open("manifest.json")):
            config = {"mediaType": f"{OCI}.config.v1+json", **self._upload(image["Config"])}
            layers = [{"mediaType": self._layer_type(path), **self._upload(path)} for path in image["Layers"]]
            manifest = {"schemaVersion": 2, "mediaType": f"{OCI}.manifest.v1+json", "config": config, "layers": layers}
            for name in image["RepoTags"] or ():
                yield name, json.dumps(manifest).encode()

    def _layer_type(self, path: str) -> str:
        suffix = _COMPRESSION_SUFFIXES.get(self._open(path).read(2), "")
        return f"{OCI}.layer.v1.tar{suffix}"

    def _upload_manifest(self, path: str) -> bytes:
        """Upload a manifest or an index with all that it refers to, and return its content."""
        content = self._open(path).read()
        document = json.loads(content)
        if "manifests" in document:
            for platform in document["manifests"]:
                if _blob_path(platform) in self._members:  # `docker save` omits other platforms
                    self._upload_manifest(_blob_path(platform))
        else:
            for descriptor in (document["config"], *document["layers"]):
                self._upload_verified(_blob_path(descriptor))
        self._upload_verified(path)
        return content

    def _upload_verified(self, path: str) -> None:
        if _blob_path(self._upload(path)) != path:
            raise ValueError(f"{path} has another digest")

    def _upload(self, path: str) -> Json:
        """Upload a file of the archive, and return its digest and size."""
        sha256 = hashlib.sha256()
        file = self._open(path)
        for part in parts_of(file):
            sha256.update(part)
        digest = f"sha256:{sha256.hexdigest()}"
        size = file.tell()
        if size > _LARGE_LAYER_BYTES:
            log.info("uploading a container image layer of %.0f MB to the cluster's registry", size / 1e6)
        self._client.send("POST", f"/v2/any/blobs/uploads/?digest={digest}", parts_of(self._open(path)))
        return {"digest": digest, "size": size}

    def _open(self, path: str) -> IO[bytes]:
        file = self._tar.extractfile(self._members[path])
        if file is None:
            raise ValueError(f"{path} is not a regular file")
        return file


def _blob_path(descriptor: Json) -> str:
    """Return the path of a blob in an OCI archive."""
    return f"blobs/{descriptor['digest'].replace(':', '/')}"
