"""Pull container images and other OCI artifacts by digest."""

import hashlib
import re
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, get_args

from nodebake.builder.model.cluster import Arch
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.http.http_client import NotServed
from nodebake.builder.sources.oci.registry import MANIFEST, Registry
from nodebake.builder.util.errors import BakeError
from nodebake.protocol import untrusted
from nodebake.protocol.images.image_archive import is_container_image, manifest_for
from nodebake.protocol.images.image_names import parse, server_of

MALFORMED = (ValueError, LookupError, TypeError, AttributeError)  # raised by reading JSON of an unexpected shape
MAX_MANIFESTS = 1000  # of one artifact; nested indices could have any number
USE_AN_IMAGE = "use a container image. For an image volume, list a directory with the files in images"
_IMAGE_CONFIGS = (
    "application/vnd.oci.image.config.v1+json",
    "application/vnd.docker.container.image.v1+json",
    "application/octet-stream",  # early Docker versions
)


@dataclass(frozen=True, slots=True)
class Blob:
    """A verified part of an image, in the cache: an index, a manifest, a configuration or a layer."""

    media_type: str
    digest: str  # "sha256:<hex>"
    size: int  # bytes
    path: Path

    @property
    def descriptor(self) -> dict[str, Any]:
        """The OCI content descriptor, by which other documents refer to this blob."""
        return {"mediaType": self.media_type, "digest": self.digest, "size": self.size}


@dataclass(frozen=True, slots=True)
class ImageParts:
    """All parts of one image for one architecture.

    Attributes:
        indices: The index that led to the manifest, if any. A node that pulls by the index's digest asks for it.
    """

    manifest: Blob
    config: Blob
    layers: tuple[Blob, ...]
    indices: tuple[Blob, ...] = ()

    @property
    def blobs(self) -> list[Blob]:
        """All parts, beginning with the manifest."""
        return [self.manifest, self.config, *self.layers, *self.indices]


class OtherPlatform(BakeError):
    """The image exists, but only for the platforms in `available`, such as "linux/amd64"."""

    def __init__(self, problem: str, available: Sequence[str], *, where: str) -> None:
        super().__init__(problem, where=where, remedy="use an image for the architecture of the nodes that run it")
        self.available = available


class NotAnImage(OtherPlatform):
    """The reference names an artifact that no platform can run, such as a Helm chart."""

    def __init__(self, reference: str) -> None:
        super().__init__("cannot use this OCI artifact: it is not a container image", (), where=reference)
        self.remedy = USE_AN_IMAGE


def pull_image(reference: str, digest: str, arch: Arch, build_host: BuildHost) -> ImageParts:
    """Download the image for linux/arch into the cache.

    Args:
        reference: Names the registry and the repository; its tag is ignored, because a tag can move to another image.
        digest: "sha256:<hex>" of the image's index or manifest.

    Raises:
        Unreachable: If the registry does not answer.
        NotServed: If the registry refuses a request.
        WrongBytes: If a download does not match its digest.
        NotAnImage: If the digest names another kind of artifact.
        BakeError: If the image does not exist for this architecture, or violates the specification.
    """
    registry = registry_of(reference, build_host)
    try:
        top, document = _document(registry, digest)
        indices = (top,) if "manifests" in document else ()
        if indices:
            top, document = _document(registry, _for_arch(document, arch, reference))
        if document["config"]["mediaType"] not in _IMAGE_CONFIGS:
            raise NotAnImage(reference)
        config = _blob(registry, document["config"], untrusted.LARGEST_DOCUMENT)
        settings = untrusted.document(config.path.read_bytes())
        if not is_container_image(document, settings):
            raise NotAnImage(reference)
        architecture = settings["architecture"]
        if architecture != arch:
            problem = f"cannot use this image: it is for {architecture}, not for {arch}"
            available = [] if indices else [f"linux/{architecture}"]  # nodes would follow an index that is wrong
            raise OtherPlatform(problem, available, where=f"{reference}@{digest}")
        layers = tuple(_blob(registry, layer, int(layer["size"])) for layer in document["layers"])
        if not all(blob.digest.startswith("sha256:") for blob in (top, config, *layers, *indices)):
            raise ValueError("one of its digests is not SHA-256")  # payloads name their parts by SHA-256
    except MALFORMED as error:
        raise violation(f"{reference}@{digest}", error) from error
    return ImageParts(top, config, layers, indices)


def pull_artifact(reference: str, digest: str, build_host: BuildHost, limit: int = sys.maxsize) -> list[Blob]:
    """Download a manifest or an index, and return it, followed by all blobs that it refers to.

    `limit` is the maximum size of a blob in bytes. The other arguments and the errors are those of pull_image().
    """
    registry = registry_of(reference, build_host)
    blobs = []
    manifests = [digest]
    try:
        for manifest in manifests:
            blob, document = _document(registry, manifest)
            parts = [] if "manifests" in document else [document["config"], *document["layers"]]
            blobs += [blob, *(_blob(registry, part, min(part["size"], limit)) for part in parts)]
            manifests += [entry["digest"] for entry in document.get("manifests", ())]
            if len(manifests) > MAX_MANIFESTS:
                raise ValueError(f"it has more than {MAX_MANIFESTS} manifests")
    except MALFORMED as error:
        raise violation(f"{reference}@{digest}", error) from error
    if not all(blob.digest.startswith("sha256:") for blob in blobs):  # payloads name their parts by SHA-256
        problem = "cannot use this OCI artifact: one of its digests is not SHA-256"
        raise BakeError(problem, where=f"{reference}@{digest}", remedy="push it again with SHA-256 digests")
    return blobs


def violation(where: str, error: Exception) -> BakeError:
    """Return the error for a malformed image."""
    problem = f"cannot use this image: it violates the OCI specification: {error}"
    return BakeError(problem, where=where, remedy="build and push the image again, or use another one")


def resolve_tag(reference: str, build_host: BuildHost) -> str:
    """Return "sha256:<hex>" of the index or manifest that a tag names now.

    Raises:
        Unreachable: If the registry does not answer.
        NotServed: If the registry refuses a request.
    """
    content = registry_of(reference, build_host).fetch_tag(parse(reference).tag)
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def has_manifest(reference: str, digest: str, build_host: BuildHost) -> bool:
    """Return whether the repository itself serves an index or manifest. The cache has those of all repositories."""
    if not re.fullmatch("sha256:[0-9a-f]{64}", digest):
        return False
    try:
        content = registry_of(reference, build_host).fetch_tag(digest)
    except NotServed as refusal:
        if refusal.remedy and refusal.status != 404:  # access is denied, which says nothing about the digest
            raise
        return False
    return digest == f"sha256:{hashlib.sha256(content).hexdigest()}"


def find_index(reference: str, build_host: BuildHost) -> str:
    """Return the SHA-256 (hex) of the index that a tag names now.

    Raises:
        Unreachable: If the registry does not answer.
        NotServed: If the registry refuses a request.
        BakeError: If the tag names no index, or the index lacks an architecture that Nodebake supports.
    """
    content = registry_of(reference, build_host).fetch_tag(parse(reference).tag)
    try:
        index = untrusted.document(content)
        for arch in get_args(Arch):
            _for_arch(index, arch, reference)
    except MALFORMED as error:
        raise BakeError("cannot pin this image: its tag does not refer to an image index", where=reference) from error
    return hashlib.sha256(content).hexdigest()


def registry_of(reference: str, build_host: BuildHost) -> Registry:
    """Return a client for the repository that a reference names."""
    name = parse(reference)
    return Registry(f"https://{server_of(name.registry)}", name.repository, build_host)


def _document(registry: Registry, digest: str) -> tuple[Blob, dict[str, Any]]:
    """Download a manifest or an index. Return it as a blob and as parsed JSON.

    Raises:
        ValueError: If it is neither.
    """
    path = registry.fetch("manifests", digest, untrusted.LARGEST_DOCUMENT)
    document = untrusted.document(path.read_bytes())
    if not isinstance(document, dict) or not ("manifests" in document or {"config", "layers"} <= document.keys()):
        raise ValueError(f"{digest} is neither a manifest nor an index")
    if {"manifests", "layers"} <= document.keys():  # clients disagree about such a document
        raise ValueError(f"{digest} is both a manifest and an index")
    return Blob(str(document.get("mediaType", MANIFEST)), digest, path.stat().st_size, path), document


def _blob(registry: Registry, descriptor: dict[str, Any], limit: int) -> Blob:
    """Download a blob of at most `limit` bytes. A pinned manifest vouches for any size: weights can exceed 100 GB."""
    digest = str(descriptor["digest"])
    path = registry.fetch("blobs", digest, limit)
    return Blob(str(descriptor["mediaType"]), digest, path.stat().st_size, path)


def _for_arch(index: dict[str, Any], arch: Arch, reference: str) -> str:
    """Return the digest of the manifest for linux/arch.

    Raises:
        BakeError: If the index has none.
    """
    if digest := manifest_for(index, arch):
        return digest
    platforms = [entry.get("platform", {}) for entry in index["manifests"]]
    if platforms and not any(platforms):
        raise NotAnImage(reference)
    available = sorted({f"{platform.get('os')}/{platform.get('architecture')}" for platform in platforms})
    raise OtherPlatform(
        f"cannot use this image: it is for {', '.join(available)}, not for linux/{arch}", available, where=reference
    )
