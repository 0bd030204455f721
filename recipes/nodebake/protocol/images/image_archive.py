"""Read archives of container images. The build host and `nodebake images add` accept the same archives.

An archive is a tar file, which may be compressed, or a directory. It has an OCI image layout (OCI image specification
1.1), the format of `docker save` before Docker 25, or that of skopeo's dir:. Each format yields entries, and one set of
rules turns the entries into named images.

No Python library is suitable: oras (0.2.43) reads image layouts only from directories, not from archives.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, NamedTuple

from ..types import Json
from ..untrusted import InvalidArchive
from . import image_files, image_names
from .image_files import INDEX, MANIFEST, File, ImageFiles, MissingFile, Span

OCI = "application/vnd.oci.image"  # prefix of the media types of container images
SAVE_AGAIN = "docker save NAME:TAG -o FILE, or skopeo copy SOURCE oci-archive:FILE:REGISTRY/NAME:TAG"

_MAX_DEPTH = 3  # of nested indices
_LAYER_TYPES = (f"{OCI}.layer.", "application/vnd.docker.image.rootfs.", "application/vnd.erofs.layer.")
_LAYER_SUFFIXES = {"": "", "gzip": "+gzip", "zstd": "+zstd"}  # compression of a layer -> end of its media type
_COMPRESSED_LAYERS = (b"\x1f\x8b", b"\x28\xb5")  # the first bytes of gzip and zstd
_IMAGE_CONFIGS = (f"{OCI}.config.v1+json", "application/vnd.docker.container.image.v1+json")
_SAVE_UNCHANGED = (
    "Save the image unchanged: skopeo copy --all --preserve-digests docker://NAME@DIGEST oci-archive:FILE:NAME@DIGEST"
)
_EXPANSION = 3  # an estimate of how much a compressed layer grows


class Unnamed(InvalidArchive):
    """An archive has an image, but no name for it."""


class ArchivedImage(NamedTuple):
    """An image in an archive.

    Attributes:
        name: The name that containerd gives the image, with a tag or a digest.
        manifest: Its manifest or index. Docker's old format has neither, so a manifest is generated.
        platforms: Architecture -> OCI descriptor of its manifest, for the architectures that the archive contains.
        blobs: SHA-256 (hex) -> place, for all blobs of the image except a generated manifest.
    """

    name: str
    manifest: bytes
    platforms: Mapping[str, Json]
    blobs: Mapping[str, Span]

    @property
    def digest(self) -> str:
        """The SHA-256 (hex) of the manifest."""
        return hashlib.sha256(self.manifest).hexdigest()


class Omission(NamedTuple):
    """An entry or name of an archive that pods cannot use.

    Attributes:
        name: The name that pods lack, or "" if the entry has none or shares it with an image.
        reason: A sentence that names the entry.
        remedy: The correction, if it is not SAVE_AGAIN.
    """

    name: str
    reason: str
    remedy: str = ""


class Archive(NamedTuple):
    """The usable images of an archive, one for each name, and everything else that it lists."""

    images: list[ArchivedImage]
    omissions: list[Omission]


class _Entry(NamedTuple):
    """An image or artifact, with a name as the archive spells it. `image` has no name yet."""

    text: str
    image: ArchivedImage
    defect: str = ""  # the reason why `image` is empty


def read_archive(path: Path, machines: Collection[str], extract_to: Path | None = None, name: str = "") -> Archive:
    """Check an archive or an image directory, and return its images. The caller must report the omissions.

    Args:
        machines: The architectures of the machines.
        extract_to: A directory that gets a copy of each file in the archive, named by its SHA-256 (hex).
        name: Replaces the names of the archive's only image.

    Raises:
        InvalidArchive: The archive is damaged or unsafe, a part of an image is missing, or no image is usable.
        OSError: The file cannot be read.
    """
    with image_files.opened(path, extract_to) as files:
        entries = _entries(files, machines)
        archive = _named_images(files, _renamed(entries, name) if name else entries, machines)
    if archive.images:
        return archive
    if not entries:
        raise InvalidArchive("it contains no image")
    has_names = name or any(image_names.archived_names(entry.text) for entry in entries)
    kind = Unnamed if not has_names and any(entry.image.platforms for entry in entries) else InvalidArchive
    raise kind(summary(archive.omissions), archive.omissions[0].remedy)


def summary(omissions: Sequence[Omission], most: int = 5) -> str:
    """Return the first reasons as one text."""
    reasons = list(dict.fromkeys(omission.reason for omission in omissions))
    more = f"; and {len(reasons) - most} more" if len(reasons) > most else ""
    return "; ".join(reasons[:most]) + more


def architecture_of(config: Json) -> str:
    """Return the architecture in an image's configuration, such as "amd64" or "windows/amd64". It may be empty."""
    system = config.get("os") or "linux"
    architecture = str(config.get("architecture") or "")
    return architecture if system == "linux" else f"{system}/{architecture}"


def is_container_image(manifest: Json, config: Json) -> bool:
    """Return whether containerd can unpack a manifest's layers, for a container or for an image volume.

    Some OCI artifacts have an image's configuration. containerd skips layers of other media types, and needs a diff ID
    for each remaining layer (v2.3, core/unpack/unpacker.go).
    """
    layers = [layer for layer in manifest["layers"] if layer["mediaType"].startswith(_LAYER_TYPES)]
    diff_ids = (config.get("rootfs") or {}).get("diff_ids") or ()
    has_only_other_data = bool(manifest["layers"]) and not layers
    return bool(config.get("architecture")) and len(layers) == len(diff_ids) and not has_only_other_data


def manifest_for(index: Json, architecture: str) -> str | None:
    """Return the digest of the manifest that a Linux node chooses from an index, or None."""
    platforms = [(entry.get("platform", {}), entry["digest"]) for entry in index["manifests"]]
    # containerd takes the baseline variant even if amd64/v3 comes first.
    platforms.sort(key=lambda entry: entry[0].get("variant", "") not in ("", "v1", "v8"))
    for platform, digest in platforms:
        if (platform.get("os"), platform.get("architecture")) == ("linux", architecture):
            return str(digest)
    return None


def media_type_of(document: Json) -> str:
    """Return the media type of a manifest or an index, in which that field is optional."""
    kind = "index" if "manifests" in document else "manifest"
    return str(document.get("mediaType") or f"{OCI}.{kind}.v1+json")


def check_architectures(name: str, architectures: Collection[str], machines: Collection[str]) -> None:
    """Raise InvalidArchive unless an image has at least one of the machines' architectures."""
    if set(architectures).isdisjoint(machines):
        raise InvalidArchive(
            f"the image {name} is for {', '.join(sorted(architectures))},"
            f" but the machines are {', '.join(sorted(machines))}"
        )


def unpacked_size(head: bytes, size: int) -> int:
    """Return about how many bytes a layer's files take, from the layer's first two bytes and its size."""
    return size * _EXPANSION if head in _COMPRESSED_LAYERS else size


def parts_at(file: IO[bytes], span: Span, part_bytes: int = 1 << 20) -> Iterator[bytes]:
    """Yield a blob in parts. If the file is too short, the blob is too."""
    file.seek(span.offset)
    remaining = span.size
    while part := file.read(min(remaining, part_bytes)):
        remaining -= len(part)
        yield part


def check_name(name: str) -> None:
    """Raise InvalidArchive unless a name is valid, and containerd would look for exactly this name."""
    expected = image_names.containerd_name(name)
    if name != expected:
        raise InvalidArchive(f"an image has the name {name!r}, but containerd looks for {expected!r}")
    if not image_names.is_valid(name):  # lists and command lines on the machines contain the name
        raise InvalidArchive(f"{name!r} is not a valid image name")


def _renamed(entries: Sequence[_Entry], name: str) -> list[_Entry]:
    images = {entry.image.digest: entry.image for entry in entries if entry.image.platforms}
    if len(images) > 1:
        raise InvalidArchive(f"it contains {len(images)} images, so they cannot all be named {name}", "Remove name")
    artifacts = [entry for entry in entries if not entry.image.platforms]
    return [*(_Entry(name, image) for image in images.values()), *artifacts]


def _named_images(files: ImageFiles, entries: Sequence[_Entry], machines: Collection[str]) -> Archive:
    """Apply the rules for names. An unusable name or entry does not affect the others."""
    images: dict[str, ArchivedImage] = {}
    omissions = []
    named_digests = {entry.image.digest for entry in entries if image_names.archived_names(entry.text)}
    for text, image, defect in entries:
        names = image_names.archived_names(text)
        if defect:
            omissions.append(Omission("", f"an entry without a name is incomplete: {defect}"))
        elif not image.platforms:  # Hauler gives a signature the name of its image
            label = text or f"sha256:{image.digest[:12]}"
            omissions.append(
                Omission("", f"an entry for {label} is not a container image, but may be a signature or chart")
            )
        elif not names and image.digest not in named_digests:
            label = f"only the tag or ID {text!r}" if text else "no name"
            omissions.append(Omission("", f"the image sha256:{image.digest[:12]} has {label}"))
        elif names and (omission := _unusable(files, image._replace(name=names[0]), machines)):
            omissions += [omission._replace(name=name) for name in names]
        else:
            for name in names:
                named = _with_name(files, image, name)
                if images.setdefault(name, named).manifest != image.manifest:
                    raise InvalidArchive(f"two different images have the name {name}")
    return Archive(list(images.values()), list(dict.fromkeys(omissions)))


def _unusable(files: ImageFiles, image: ArchivedImage, machines: Collection[str]) -> Omission | None:
    try:
        check_name(image.name)
        check_architectures(image.name, image.platforms, machines)
    except InvalidArchive as error:
        return Omission(image.name, error.problem)
    if not _proves_digest(files, image):
        reason = f"the image with the name {image.name} has the digest sha256:{image.digest}"
        return Omission(image.name, reason, _SAVE_UNCHANGED)
    return None


def _proves_digest(files: ImageFiles, image: ArchivedImage) -> bool:
    """Return whether a node that pulled the digest in an image's name, if it has one, would get that image.

    containerd imports any name, and reports the name's digest as the image's.
    """
    digest = image.name.partition("@")[2]
    if digest in ("", f"sha256:{image.digest}"):
        return True
    index = files.document(files.blob(digest)) if files.has_blob(digest) else {}
    if "manifests" not in index or "layers" in index:  # clients disagree about a document with both fields
        return False
    return all(manifest_for(index, arch) == f"sha256:{image.digest}" for arch in image.platforms)


def _with_name(files: ImageFiles, image: ArchivedImage, name: str) -> ArchivedImage:
    """Name an image. If it was pulled for one architecture, it may be named after the index that lists all."""
    digest = name.partition("@")[2]
    index = [files.blob(digest)] if digest and files.has_blob(digest) else []
    return image._replace(name=name, blobs={**image.blobs, **_spans(index)})


def _entries(files: ImageFiles, machines: Collection[str]) -> list[_Entry]:
    """Return an entry for each name. If there are two formats, prefer the image layout, which keeps the digests."""
    # `hauler store save --containerd` leaves out the file oci-layout.
    descriptors = files.document(files.file(INDEX))["manifests"] if files.has(INDEX) else None
    entries = [_from_descriptor(files, descriptor, machines) for descriptor in descriptors or ()]
    if not files.has(MANIFEST) or any(image_names.archived_names(entry.text) for entry in entries):
        return entries
    top = files.file(MANIFEST)
    document = files.document(top)
    if isinstance(document, dict):  # skopeo's dir:
        return [_Entry("", _from_manifest(files, top, machines))]
    if files.is_directory:  # no digest protects its layers, so a link could add any file of the build host
        if entries:
            return entries
        raise InvalidArchive("it is an unpacked archive of docker save", "Pack it again: tar -C DIRECTORY -cf FILE .")
    return [_Entry(text, _from_docker(files, item)) for item in document for text in item.get("RepoTags") or [""]]


def _from_descriptor(files: ImageFiles, descriptor: Json, machines: Collection[str]) -> _Entry:
    annotations = descriptor.get("annotations") or {}
    text = annotations.get(image_names.NAME) or annotations.get(image_names.REF_NAME, "")
    try:
        return _Entry(text, _from_manifest(files, files.blob(descriptor["digest"]), machines))
    except MissingFile as error:
        if image_names.archived_names(text):
            raise
        return _Entry(text, ArchivedImage("", b"", {}, {}), error.problem)


def _from_manifest(files: ImageFiles, top: File, machines: Collection[str]) -> ArchivedImage:
    platforms: dict[str, Json] = {}
    parts = _walk(files, top, platforms, machines, depth=0)
    return ArchivedImage("", files.content(top), platforms, _spans(parts))


def _walk(
    files: ImageFiles, top: File, platforms: dict[str, Json], machines: Collection[str], depth: int
) -> list[File]:
    """Return a manifest or an index, and then all files that it refers to. Add its architectures to `platforms`."""
    document = files.document(top)
    if "manifests" not in document:
        parts = [files.blob(part["digest"]) for part in (document["config"], *document["layers"])]
        if (architecture := _architecture(files, document)) is not None:
            platforms.setdefault(architecture, top.descriptor(media_type_of(document)))
        return [top, *parts]
    if depth >= _MAX_DEPTH:
        raise InvalidArchive("its indices are nested too deeply")
    parts = [top]
    for child in document["manifests"]:
        if not files.has_blob(child["digest"]):  # `docker save` omits other platforms
            continue
        is_attestation = "attestation-manifest" in json.dumps(child.get("annotations", {}))
        try:
            parts += _walk(files, files.blob(child["digest"]), {} if is_attestation else platforms, machines, depth + 1)
        except MissingFile:  # ctr may have only the manifests of other platforms, and Windows has foreign layers
            if "platform" not in child or architecture_of(child["platform"]) in machines:
                raise
    return parts


def _architecture(files: ImageFiles, manifest: Json) -> str | None:
    """Return the architecture of a container image, or None for an artifact, whose configuration may not be JSON."""
    descriptor = manifest["config"]
    has_image_layers = any(layer["mediaType"].startswith(_LAYER_TYPES) for layer in manifest["layers"])
    if descriptor.get("mediaType") not in _IMAGE_CONFIGS and not has_image_layers:
        return None
    file = files.blob(descriptor["digest"])
    config = files.document(file) if file.span.size else {}
    return architecture_of(config) if is_container_image(manifest, config) else None


def _from_docker(files: ImageFiles, item: Json) -> ArchivedImage:
    """Return an image in Docker's old format, with a generated manifest."""
    config = files.file(item["Config"])
    layers = [files.file(path) for path in item["Layers"]]
    if others := {layer.compression for layer in layers} - _LAYER_SUFFIXES.keys():
        raise InvalidArchive(f"a layer is compressed with {min(others)}, which containerd cannot unpack")
    media_type = f"{OCI}.manifest.v1+json"
    document = {
        "schemaVersion": 2,
        "mediaType": media_type,
        "config": config.descriptor(f"{OCI}.config.v1+json"),
        "layers": [layer.descriptor(f"{OCI}.layer.v1.tar{_LAYER_SUFFIXES[layer.compression]}") for layer in layers],
    }
    manifest = json.dumps(document).encode()
    digest = f"sha256:{hashlib.sha256(manifest).hexdigest()}"
    descriptor = {"mediaType": media_type, "digest": digest, "size": len(manifest)}
    return ArchivedImage("", manifest, {architecture_of(files.document(config)): descriptor}, _spans([config, *layers]))


def _spans(files: Iterable[File]) -> dict[str, Span]:
    return {file.digest: file.span for file in files}
