"""Implement `nodebake images`: list, add and remove the container images that control planes serve."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path
from urllib.parse import quote

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.images import image_names
from nodebake.protocol.images.image_archive import SAVE_AGAIN, Archive, parts_at, read_archive
from nodebake.protocol.images.image_files import Span
from nodebake.protocol.types import Json
from nodebake.protocol.untrusted import InvalidArchive, inflated

from .client import Client
from .index import LOSS_MARKER, parse_entries
from .store import IMAGE

log = logging.getLogger(__name__)

_NEARLY_FULL = 0.8  # share of the store's limit
_MAX_COPY_WARNINGS = 3
_LARGE_LAYER_BYTES = 10_000_000


def usage(client: Client) -> tuple[str, list[str]]:
    """Return a line about the store's size, and warnings about the store.

    Raises:
        ContentError: The content service does not answer.
    """
    report = client.call("GET", "/usage")
    summary = (
        f"container images and software payloads use {report['used'] / 1e9:.1f} GB"
        f" of the {report['limit'] / 1e9:.1f} GB allowed on this control plane"
    )
    warnings = []
    if report["used"] > _NEARLY_FULL * report["limit"]:
        warnings.append(f"{summary}. To find container images to remove, run: sudo nodebake images")
    for name, reason in list(report["problems"].items())[:_MAX_COPY_WARNINGS]:
        warnings.append(f"cannot copy {name} from another control plane: {reason}")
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


def listing(client: Client) -> list[tuple[str, str, str]]:
    """Return the name, the beginning of the digest, and the size of each image."""
    return [
        (name.removeprefix(IMAGE), entry.top[:12], f"{sum(entry.blobs.values()) / 1e6:.1f} MB")
        for name, entry in sorted(parse_entries(client.send("GET", "/entries")).items())
        if name.startswith(IMAGE) and entry.top
    ]


def remove(client: Client, name: str) -> None:
    """Remove the image NAME:TAG from all control planes."""
    client.send("DELETE", _manifest_path(name))


def add(client: Client, file: Path) -> list[str]:
    """Add all images with a tag from an archive, and return their names. Warn of everything else in the archive.

    The whole archive is checked before anything is uploaded.

    Raises:
        AgentError: The archive is damaged, or has no image with a tag that a node can run. Or the content service
            rejects an image.
        OSError: The archive cannot be read.
    """
    machines = client.call("GET", "/architectures")
    try:
        if file.is_dir():
            raise InvalidArchive("it is a directory", f"Pack an image layout first: tar -C {file} -cf FILE .")
        archive = read_archive(file, machines)
        images = [image for image in archive.images if "@" not in image.name]
        if not images:
            raise InvalidArchive("it has no image with a tag")
        _upload(client, file, {digest: span for image in images for digest, span in image.blobs.items()})
    except InvalidArchive as error:
        raise AgentError(
            f"cannot add container images from {file}: {error.problem}",
            error.remedy or f"On the machine that has the image, write a new archive: {SAVE_AGAIN}",
        ) from None
    for image in images:
        client.send("PUT", _manifest_path(image.name), image.manifest)
    for reason in _omitted(archive):
        log.warning("not added from %s: %s", file, reason)
    return [image.name for image in images]


def _omitted(archive: Archive) -> list[str]:
    tagged = {image.digest for image in archive.images if "@" not in image.name}
    untagged = [f"{image.name} has no tag" for image in archive.images if image.digest not in tagged]
    return [*dict.fromkeys(omission.reason for omission in archive.omissions), *untagged]


def _upload(client: Client, file: Path, blobs: Mapping[str, Span]) -> None:
    client.call("POST", "/room?image=yes", {digest: span.size for digest, span in blobs.items()})
    with inflated(file) as plain:
        for digest in sorted(blobs, key=blobs.__getitem__):  # a step back would uncompress the file again
            span = blobs[digest]
            if span.size > _LARGE_LAYER_BYTES:
                log.info("uploading a container image layer of %.0f MB to the cluster's registry", span.size / 1e6)
            client.send("POST", f"/v2/any/blobs/uploads/?digest=sha256:{digest}", parts_at(plain, span))


def _manifest_path(reference: str) -> str:
    name = image_names.parse(reference)
    return quote(f"/v2/{name.registry}/{name.repository}/manifests/{name.tag}", safe="/:")
