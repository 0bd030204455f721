"""Read archives of container images. The build host and `nodebake images add` accept the same archives.

An archive is a tar file, which may be compressed with gzip or zstd. It has an OCI image layout (OCI image specification
1.1), or the format of `docker save` before Docker 25. The archive is read once from start to end, because each step
back in a compressed file would uncompress the file again.

No Python library is suitable: oras (0.2.43) reads image layouts only from directories, not from archives.
"""

from __future__ import annotations

import hashlib
import json
import os
import posixpath
import re
import tarfile
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain
from pathlib import Path, PurePosixPath
from typing import IO, Any, NamedTuple, cast

from . import image_names, untrusted
from .types import Json
from .untrusted import InvalidArchive

OCI = "application/vnd.oci.image"  # prefix of the media types of container images
SAVE_AGAIN = "docker save NAME:TAG -o FILE, or skopeo copy SOURCE oci-archive:FILE:REGISTRY/NAME:TAG"

_MAX_DOCUMENTS = 2000  # visits per archive; nested indices could cause billions
_MAX_DOCUMENT_BYTES = 64 << 20  # of all documents together, which stay in memory
_MAX_DEPTH = 3  # of nested indices, and of links to links
_LAYER_TYPES = (f"{OCI}.layer.", "application/vnd.docker.image.rootfs.", "application/vnd.erofs.layer.")
_COMPRESSION_SUFFIXES = {b"\x1f\x8b": "+gzip", b"\x28\xb5": "+zstd"}  # first bytes of a layer -> end of its media type
_EXPANSION = 3  # an estimate of how much a compressed layer grows


class FalseDigest(InvalidArchive):
    """An image's name has a digest that the archive's content does not prove."""


class Span(NamedTuple):
    """The place of a blob in the uncompressed archive, in bytes."""

    offset: int
    size: int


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


def read_archive(path: Path, extract_to: Path | None = None) -> list[ArchivedImage]:
    """Check an archive, and return its named images, one for each name.

    If the archive has both formats, the image layout is read, as containerd does.

    Args:
        extract_to: A directory that gets a copy of each file in the archive, named by its SHA-256 (hex).

    Raises:
        InvalidArchive: The archive is damaged or unsafe, a part of an image is missing, no image has a name, or pods
            could not use an image by its name.
        FalseDigest: The digest in a name is not that of the image.
        OSError: The file cannot be read.
    """
    images: dict[str, ArchivedImage] = {}
    with untrusted.opened(path) as tar:
        contents = _Contents(tar, extract_to)
        for image in contents.images():
            check_name(image.name)
            if not image.platforms:
                raise InvalidArchive(f"it contains {image.name} for no architecture, or as an OCI artifact")
            if not contents.proves_digest(image):
                raise FalseDigest(f"the image with the name {image.name} has the digest sha256:{image.digest}")
            if images.setdefault(image.name, image).manifest != image.manifest:
                raise InvalidArchive(f"two different images have the name {image.name}")
    if not images:
        raise InvalidArchive("it has no image with a name")
    return list(images.values())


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
    return size * _EXPANSION if head in _COMPRESSION_SUFFIXES else size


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


def _check_path(member: tarfile.TarInfo) -> None:
    """Raise InvalidArchive for a member that could be written outside the destination, and for special files."""
    paths = [PurePosixPath(member.name)]
    if member.issym() or member.islnk():
        paths.append(_link_destination(member))
    elif not (member.isfile() or member.isdir()):
        raise InvalidArchive(f"{member.name} is neither a file nor a directory")
    for path in paths:
        if path.is_absolute() or posixpath.normpath(path).partition("/")[0] == "..":
            raise InvalidArchive(f"the path or link {member.name} points outside the archive")


def _link_destination(member: tarfile.TarInfo) -> PurePosixPath:
    return PurePosixPath(member.name).parent / member.linkname if member.issym() else PurePosixPath(member.linkname)


def _blob_path(digest: str) -> str:
    return f"blobs/{digest.replace(':', '/')}"


class _File(NamedTuple):
    digest: str  # SHA-256 (hex)
    span: Span
    head: bytes  # the whole content if the file may be a JSON document, otherwise the first two bytes

    def descriptor(self, media_type: str) -> Json:
        return {"mediaType": media_type, "digest": f"sha256:{self.digest}", "size": self.span.size}


class _Contents:
    """The digests and places of all files in an archive, and its JSON documents."""

    def __init__(self, tar: tarfile.TarFile, extract_to: Path | None) -> None:
        self._extract_to = extract_to
        self._files: dict[str, _File] = {}
        self._links: dict[str, str] = {}
        self._kept_bytes = 0
        self._visits = 0
        for member in untrusted.members(tar):
            _check_path(member)
            name = posixpath.normpath(member.name)
            if self._has(name):
                raise InvalidArchive(f"it contains {name} twice")
            if member.isfile():
                self._add(name, member, cast(IO[bytes], tar.extractfile(member)))
            elif not member.isdir():  # `docker save` writes a layer only once, and links to it
                self._links[name] = posixpath.normpath(_link_destination(member))
        while tar.fileobj.read(1 << 20):  # gzip and zstd have their checksums at the end
            pass

    def images(self) -> Iterator[ArchivedImage]:
        if self._has("index.json") and self._has("oci-layout"):
            for entry in self._document("index.json")["manifests"]:
                if name := image_names.annotated_name(entry.get("annotations", {})):
                    yield self._from_layout(name, entry)
        elif self._has("manifest.json"):
            for entry in self._document("manifest.json"):
                yield from self._from_docker(entry)
        else:
            raise InvalidArchive("it has neither index.json nor manifest.json")

    def proves_digest(self, image: ArchivedImage) -> bool:
        """Return whether a node that pulled the digest in an image's name, if it has one, would get that image.

        containerd imports any name, and reports the name's digest as the image's.
        """
        digest = image.name.partition("@sha256:")[2]
        if digest in ("", image.digest):
            return True
        index = self._document(_blob_path(f"sha256:{digest}")) if digest in image.blobs else {}
        if "manifests" not in index or "layers" in index:  # clients disagree about a document with both fields
            return False
        return all(manifest_for(index, arch) == f"sha256:{image.digest}" for arch in image.platforms)

    def _add(self, name: str, member: tarfile.TarInfo, content: IO[bytes]) -> None:
        head = content.read(untrusted.LARGEST_DOCUMENT)
        digest = self._digest_of(chain([head], iter(lambda: content.read(1 << 20), b"")))
        if not re.match(rb"\s*[{\[]", head):
            head = head[:2]
        self._kept_bytes += len(head)
        if self._kept_bytes > _MAX_DOCUMENT_BYTES:
            raise InvalidArchive(f"its JSON documents exceed {_MAX_DOCUMENT_BYTES >> 20} MiB")
        self._files[name] = _File(digest, Span(member.offset_data, member.size), head)

    def _digest_of(self, parts: Iterable[bytes]) -> str:
        """Hash a file, and extract it in the same pass, so that the copy has exactly the checked bytes."""
        sha256 = hashlib.sha256()
        copy = self._extract_to / "incomplete" if self._extract_to else Path(os.devnull)
        with copy.open("wb") as out:
            for part in parts:
                sha256.update(part)
                out.write(part)
        if self._extract_to:
            copy.replace(self._extract_to / sha256.hexdigest())
        return sha256.hexdigest()

    def _has(self, name: str) -> bool:
        return name in self._files or name in self._links

    def _file(self, name: str) -> _File:
        destination = posixpath.normpath(name)
        for _ in range(_MAX_DEPTH):
            destination = self._links.get(destination, destination)
        if destination not in self._files:
            raise InvalidArchive(f"{name} is missing")
        file = self._files[destination]
        if name.startswith("blobs/") and name != _blob_path(f"sha256:{file.digest}"):
            raise InvalidArchive(f"the content of {name} does not match its digest")
        return file

    def _document(self, name: str) -> Any:
        self._visits += 1
        if self._visits > _MAX_DOCUMENTS:
            raise InvalidArchive(f"it contains more than {_MAX_DOCUMENTS} JSON documents")
        file = self._file(name)
        if len(file.head) != file.span.size:
            raise InvalidArchive(f"{name} is not JSON, or larger than {untrusted.LARGEST_DOCUMENT} bytes")
        return untrusted.document(file.head)

    def _from_layout(self, name: str, entry: Json) -> ArchivedImage:
        platforms: dict[str, Json] = {}
        files = list(self._walk(entry, platforms, depth=0))
        # An image that was pulled for one architecture is named after the index that lists all architectures.
        named_index = _blob_path(name.partition("@")[2])
        if self._has(named_index):
            files.append(self._file(named_index))
        return ArchivedImage(name, files[0].head, platforms, _spans(files))

    def _walk(self, entry: Json, platforms: dict[str, Json], depth: int) -> Iterator[_File]:
        """Yield a manifest or an index, and then all files that it refers to. Add its architectures to `platforms`."""
        path = _blob_path(entry["digest"])
        document = self._document(path)
        yield self._file(path)
        if "manifests" in document:
            if depth >= _MAX_DEPTH:
                raise InvalidArchive("its indices are nested too deeply")
            for child in document["manifests"]:
                if self._has(_blob_path(child["digest"])):  # `docker save` omits other platforms
                    yield from self._walk(child, platforms, depth + 1)
            return
        yield from (self._file(_blob_path(part["digest"])) for part in (document["config"], *document["layers"]))
        if "attestation-manifest" not in json.dumps(entry.get("annotations", {})):
            config = self._document(_blob_path(document["config"]["digest"]))
            if is_container_image(document, config):
                platforms.setdefault(architecture_of(config), self._file(path).descriptor(media_type_of(document)))

    def _from_docker(self, entry: Json) -> Iterator[ArchivedImage]:
        config = self._file(entry["Config"])
        layers = [self._file(path) for path in entry["Layers"]]
        media_type = f"{OCI}.manifest.v1+json"
        document = {
            "schemaVersion": 2,
            "mediaType": media_type,
            "config": config.descriptor(f"{OCI}.config.v1+json"),
            "layers": [
                layer.descriptor(f"{OCI}.layer.v1.tar{_COMPRESSION_SUFFIXES.get(layer.head, '')}") for layer in layers
            ],
        }
        manifest = json.dumps(document).encode()
        digest = f"sha256:{hashlib.sha256(manifest).hexdigest()}"
        architecture = architecture_of(self._document(entry["Config"]))
        platforms = {architecture: {"mediaType": media_type, "digest": digest, "size": len(manifest)}}
        for name in entry["RepoTags"] or ():
            yield ArchivedImage(image_names.containerd_name(name), manifest, platforms, _spans([config, *layers]))


def _spans(files: Iterable[_File]) -> dict[str, Span]:
    return {file.digest: file.span for file in files}
