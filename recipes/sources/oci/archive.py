"""Write image archives in the OCI image layout, and check the archives that the operator provides.

An archive is a tar file with oci-layout, index.json and the blobs. containerd names an imported image by the annotation
io.containerd.image.name in index.json.

Members are sorted, and have the same time and owner, so that equal images give equal archives. This module compresses
nothing, because the payload is compressed as a whole.

No Python library is suitable: oras (0.2.43) reads image layouts only from directories, not from archives.
"""

from __future__ import annotations

import hashlib
import io
import json
import re
import tarfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import IO, Any, cast

from recipes.clusterfile import fields
from recipes.formats import untrusted
from recipes.formats.untrusted import InvalidArchive
from recipes.model.cluster import Arch
from recipes.model.files import Fetched, Image, Origin
from recipes.sources.build_host import BuildHost
from recipes.sources.oci.pull import Blob, ImageParts
from recipes.sources.oci.reference import NAME, REF_NAME, annotated_name, containerd_name, containerd_names
from recipes.sources.oci.registry import MANIFEST
from recipes.util.compact_json import canonical_json
from recipes.util.hashing import hash_file

_CONFIG = "application/vnd.oci.image.config.v1+json"
_LAYER = "application/vnd.oci.image.layer.v1.tar"
_MOST_DOCUMENTS = 200  # per archive; reading one document can mean reading the whole archive


@dataclass(frozen=True, slots=True)
class Member:
    """A file to write into a tar file, with its content in data or source. A name with a final "/" is a directory."""

    name: str
    mode: int
    data: bytes | None = None
    source: Path | None = None


def build_image(
    name: str,
    reference: str,
    arch: Arch,
    members: Sequence[Member],
    config: dict[str, Any],
    build_host: BuildHost,
    origin: Origin,
) -> Image:
    """Build an image with one layer, and return its archive in the cache.

    Args:
        members: Files of the layer.
        config: The `config` object of the OCI image configuration, such as User and Entrypoint.
    """
    with build_host.cache.temporary_folder() as folder:
        with (folder / "layer").open("wb") as out:
            write_tar(members, out)
        layer = _blob(_LAYER, folder / "layer")
        document: dict[str, Any] = {
            "architecture": arch,
            "os": "linux",
            "config": {"Env": ["PATH=/"], **config},
            "rootfs": {"type": "layers", "diff_ids": [layer.digest]},
            "history": [{"created_by": "nodebake"}],
        }
        (folder / "config").write_bytes(canonical_json(document))
        configuration = _blob(_CONFIG, folder / "config")
        document = {
            "schemaVersion": 2,
            "mediaType": MANIFEST,
            "config": configuration.descriptor,
            "layers": [layer.descriptor],
        }
        (folder / "manifest").write_bytes(canonical_json(document))
        parts = ImageParts(_blob(MANIFEST, folder / "manifest"), configuration, (layer,))
        return pack_image(name, reference, parts, build_host, origin)


def _blob(media_type: str, path: Path) -> Blob:
    return Blob(media_type, f"sha256:{hash_file(path)}", path.stat().st_size, path)


def pack_image(name: str, reference: str, parts: ImageParts, build_host: BuildHost, origin: Origin) -> Image:
    """Write an image into an archive in the cache. The manifest is unchanged, so its digest stays valid."""
    index = [
        {**parts.manifest.descriptor, "annotations": {NAME: full_name, REF_NAME: full_name.rpartition(":")[2]}}
        for full_name in containerd_names(reference)
    ]
    blobs = {blob.digest: blob.path for blob in (parts.manifest, parts.config, *parts.layers)}  # layers can be equal
    members = [
        *(Member(_blob_path(digest), 0o644, source=path) for digest, path in blobs.items()),
        Member("index.json", 0o644, canonical_json({"schemaVersion": 2, "manifests": index})),
        Member("oci-layout", 0o644, b'{"imageLayoutVersion":"1.0.0"}'),
    ]
    with build_host.cache.temporary() as archive:
        with archive.open("wb") as out:
            write_tar(members, out)
        size = archive.stat().st_size
        sha256 = hash_file(archive)
        fetched = Fetched(f"{name}.tar", build_host.cache.add(archive, sha256), sha256, size, origin)
        return Image(name, reference, fetched)


def write_tar(members: Sequence[Member], out: IO[bytes]) -> None:
    """Write a reproducible tar file: equal members always give equal bytes."""
    with tarfile.open(fileobj=out, mode="w", format=tarfile.PAX_FORMAT) as tar:
        for member in sorted(members, key=lambda member: member.name):
            info = tarfile.TarInfo(member.name.rstrip("/"))
            info.mode = member.mode
            if member.name.endswith("/"):
                info.type = tarfile.DIRTYPE
                tar.addfile(info)
            elif member.source is not None:
                with member.source.open("rb") as file:
                    info.size = member.source.stat().st_size
                    tar.addfile(info, file)
            else:
                data = member.data or b""
                info.size = len(data)
                tar.addfile(info, io.BytesIO(data))


def _blob_path(digest: str) -> str:
    return f"blobs/{digest.replace(':', '/')}"


@dataclass(frozen=True, slots=True)
class ArchivedImage:
    """An image in an archive.

    Attributes:
        names: As containerd will name the image; empty if it has no name.
        architectures: Those in the archive; several if the image is an index.
        digest: "sha256:<hex>" of the manifest or index; empty in an archive of `docker save`.
    """

    names: tuple[str, ...]
    architectures: tuple[str, ...]
    digest: str = ""


def read_archive(path: Path, *, check_blobs: bool = False) -> list[ArchivedImage]:
    """Return the images in an archive, which is an OCI image layout or was written by `docker save`.

    If the archive has both formats, the image layout is read, as containerd does.

    Args:
        check_blobs: Also compare the content of every blob with its digest.

    Raises:
        InvalidArchive: If the archive is damaged or unsafe, or if a part of an image is missing.
    """
    with untrusted.opened(path) as tar:
        members: dict[str, tarfile.TarInfo] = {}
        for member in untrusted.members(tar):
            _check_path(member)
            name = str(PurePosixPath(member.name))
            if name in members and not member.isdir():
                raise InvalidArchive(f"it contains {name} twice")
            members[name] = member
            if check_blobs and member.isfile() and (blob := re.fullmatch(r"blobs/(sha256|sha512)/([0-9a-f]+)", name)):
                content = cast(io.BufferedReader, tar.extractfile(member))
                if hashlib.file_digest(content, blob[1]).hexdigest() != blob[2]:
                    raise InvalidArchive(f"the content of {name} does not match its digest")
        documents = _Documents(tar, members)
        if "index.json" in members and "oci-layout" in members:
            return [_from_layout(documents, entry) for entry in documents.read("index.json")["manifests"]]
        if "manifest.json" in members:
            return [_from_docker(documents, entry) for entry in documents.read("manifest.json")]
    raise InvalidArchive("it has neither index.json nor manifest.json")


def inspect_archive(path: Path, arch: Arch) -> tuple[str, str]:
    """Check an operator's archive. Return the name and the architecture of its only image.

    If the image exists for several architectures and `arch` is one of them, the result has `arch`.

    Raises:
        InvalidArchive: If read_archive() rejects the archive, if the archive does not contain exactly one image, or if
            pods could not use the image by its name.
    """
    images = read_archive(path, check_blobs=True)
    names = {next(iter(image.names), "") for image in images}
    if len(names) != 1:
        raise InvalidArchive(f"it contains {len(names)} images")
    name = names.pop()
    if not name:
        raise InvalidArchive("its image has no name")
    if containerd_name(name) != name:
        raise InvalidArchive(f"its image has the name {name!r}, but containerd looks for {containerd_name(name)!r}")
    try:
        fields.image_name(name)  # lists and command lines on the machines contain the name
    except fields.Malformed as error:
        raise InvalidArchive(f"its image has an invalid name: {error}") from None
    architectures = [architecture for image in images for architecture in image.architectures]
    if not architectures:
        raise InvalidArchive("it contains no image")
    return name, arch if arch in architectures else architectures[0]


def _check_path(member: tarfile.TarInfo) -> None:
    """Raise InvalidArchive for a member that could be written outside the target directory, and for special files."""
    paths = [PurePosixPath(member.name)]
    if member.issym():
        paths.append(PurePosixPath(member.name).parent / member.linkname)
    elif member.islnk():
        paths.append(PurePosixPath(member.linkname))
    elif not (member.isfile() or member.isdir()):
        raise InvalidArchive(f"{member.name} is neither a file nor a directory")
    for path in paths:
        depth = 0
        for part in path.parts:
            depth += -1 if part == ".." else 1
            if depth < 0 or path.is_absolute():
                raise InvalidArchive(f"the path or link {member.name} leads out of the archive")


class _Documents:
    """Reader for the JSON documents of an archive, with limits on their size and number."""

    def __init__(self, tar: tarfile.TarFile, members: Mapping[str, tarfile.TarInfo]) -> None:
        self.members = members
        self._tar = tar
        self._count = 0

    def read(self, name: str) -> Any:
        self._count += 1
        if name not in self.members:
            raise InvalidArchive(f"{name} is missing")
        if self._count > _MOST_DOCUMENTS:
            raise InvalidArchive(f"it contains more than {_MOST_DOCUMENTS} JSON documents")
        content = self._tar.extractfile(self.members[name])
        if content is None or self.members[name].size > untrusted.LARGEST_DOCUMENT:
            raise InvalidArchive(f"{name} is not a file, or larger than {untrusted.LARGEST_DOCUMENT} bytes")
        return untrusted.document(content.read())


def _from_layout(documents: _Documents, entry: dict[str, Any]) -> ArchivedImage:
    name = annotated_name(entry.get("annotations", {}))
    architectures = tuple(str(config.get("architecture")) for config in _configs(documents, [entry]))
    return ArchivedImage((name,) if name else (), architectures, str(entry["digest"]))


def _configs(documents: _Documents, entries: Sequence[dict[str, Any]], depth: int = 0) -> Iterator[dict[str, Any]]:
    """Yield the image configuration of every image in the archive that `entries` lead to, also through nested indices.

    Raises:
        InvalidArchive: If a part of such an image is missing.
    """
    for entry in entries:
        name = _blob_path(entry["digest"])
        if depth and name not in documents.members:
            continue  # an index may list architectures that were not saved into the archive
        document = documents.read(name)
        if "manifests" in document:
            if depth > 2:
                raise InvalidArchive("its indices are nested too deeply")
            yield from _configs(documents, document["manifests"], depth + 1)
            continue
        if "attestation-manifest" in json.dumps(entry.get("annotations", {})):
            continue
        for part in (document["config"], *document["layers"]):
            if _blob_path(part["digest"]) not in documents.members:
                raise InvalidArchive(f"the blob {part['digest']} is missing")
        yield documents.read(_blob_path(document["config"]["digest"]))


def _from_docker(documents: _Documents, entry: dict[str, Any]) -> ArchivedImage:
    for layer in entry["Layers"]:
        if layer not in documents.members:
            raise InvalidArchive(f"the layer {layer} is missing")
    architecture = str(documents.read(entry["Config"]).get("architecture"))
    return ArchivedImage(tuple(map(containerd_name, entry["RepoTags"] or ())), (architecture,))
