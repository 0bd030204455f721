"""Write image archives in the OCI image layout.

An archive is a tar file with oci-layout, index.json and the blobs. containerd names an imported image by the annotation
io.containerd.image.name in index.json.

Members are sorted, and have the same time and owner, so that equal images give equal archives.
"""

from __future__ import annotations

import io
import os
import tarfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from importlib.metadata import version
from pathlib import Path
from typing import IO, Any, cast

from nodebake.builder.formats import targz
from nodebake.builder.model.cluster import Arch
from nodebake.builder.model.files import Fetched, Image, Origin
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.oci.pull import Blob, ImageParts, violation
from nodebake.builder.sources.oci.registry import MANIFEST
from nodebake.builder.util.compact_json import canonical_json
from nodebake.builder.util.hashing import hash_file, sha256_of
from nodebake.protocol.image_archive import ArchivedImage, Span, read_archive
from nodebake.protocol.image_names import NAME, REF_NAME, containerd_names, parse
from nodebake.protocol.untrusted import InvalidArchive

_CONFIG = "application/vnd.oci.image.config.v1+json"
_LAYER = "application/vnd.oci.image.layer.v1.tar"
_LEVEL = 4  # the sample cluster's 187 MB become 56 MB. Level 1 gives 60 MB, and is hardly faster
_SAMPLES = 128  # evenly spread over a layer, to estimate its compression
_SAMPLE_BYTES = 1 << 15
_WORTHWHILE_RATIO = 0.98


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
    contents = [replace(member, source=None) for member in members]
    digests = [sha256_of(member.source) for member in members if member.source]
    inputs = [sha256_of(Path(__file__)), containerd_names(reference), arch, config, repr(contents), digests]
    archive = build_host.cache.derived(inputs, lambda: _build(reference, arch, members, config, build_host))
    return _image(name, reference, archive, build_host, origin)


def _build(
    reference: str, arch: Arch, members: Sequence[Member], config: dict[str, Any], build_host: BuildHost
) -> Path:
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
        return _pack(reference, parts.blobs, build_host)


def _blob(media_type: str, path: Path) -> Blob:
    return Blob(media_type, f"sha256:{hash_file(path)}", path.stat().st_size, path)


def pack_image(name: str, reference: str, parts: ImageParts, build_host: BuildHost, origin: Origin) -> Image:
    """Write an image into an archive in the cache. The manifest is unchanged, so its digest stays valid.

    Raises:
        BakeError: The parts contradict each other.
    """
    try:
        return _image(name, reference, _pack(reference, parts.blobs, build_host), build_host, origin)
    except InvalidArchive as error:
        raise violation(reference, error) from error


def pack_artifact(reference: str, blobs: Sequence[Blob], build_host: BuildHost) -> Image:
    """Write the result of pull_artifact() into an archive in the cache."""
    name = parse(reference)
    archive = _pack(reference, blobs, build_host)
    origin = Origin(str(name._replace(digest="")), blobs[0].digest, "operator")
    fetched = Fetched(f"{reference}.tar", archive, archive.name, archive.stat().st_size, origin)
    return Image(reference, str(name), fetched, digest=blobs[0].digest, is_artifact=True)


def _pack(reference: str, parts: Sequence[Blob], build_host: BuildHost) -> Path:
    """Write an archive in which the reference names the first part."""
    index = [
        {**parts[0].descriptor, "annotations": {NAME: full_name, REF_NAME: full_name.rpartition(":")[2]}}
        for full_name in containerd_names(reference)
    ]
    blobs = {blob.digest: blob.path for blob in parts}  # layers can be equal
    members = [
        *(Member(_blob_path(digest), 0o644, source=path) for digest, path in blobs.items()),
        Member("index.json", 0o644, canonical_json({"schemaVersion": 2, "manifests": index})),
        Member("oci-layout", 0o644, b'{"imageLayoutVersion":"1.0.0"}'),
    ]
    with build_host.cache.temporary() as archive:
        with archive.open("wb") as out:
            write_tar(members, out)
        return build_host.cache.add(archive, hash_file(archive))


def _image(name: str, reference: str, archive: Path, build_host: BuildHost, origin: Origin) -> Image:
    fetched = Fetched(f"{name}.tar", archive, archive.name, archive.stat().st_size, origin)
    return Image(name, reference, fetched, compressed=tuple(compress_layers(fetched, build_host)))


def compress_layers(archive: Fetched, build_host: BuildHost) -> Iterator[Fetched]:
    """Write the files of Image.compressed into the cache. Layers that would not shrink are left out."""
    spans = {digest: span for image in images_in(archive.path, archive.sha256) for digest, span in image.blobs.items()}
    with archive.path.open("rb") as file:
        for digest, span in spans.items():
            if _is_compressible(file, span):
                inputs = [archive.sha256, span, version("deflate"), _LEVEL, targz.BLOCK]
                path = build_host.cache.derived(inputs, partial(_compress, file, span, build_host))
                yield Fetched(digest, path, path.name, path.stat().st_size, archive.origin)


def _compress(file: IO[bytes], span: Span, build_host: BuildHost) -> Path:
    with build_host.cache.temporary() as temporary:
        with temporary.open("wb") as out:
            file.seek(span.offset)
            targz.compress_range(file, span.size, out, level=_LEVEL)
        return build_host.cache.add(temporary, hash_file(temporary))


def _is_compressible(file: IO[bytes], span: Span) -> bool:
    starts = range(0, span.size - _SAMPLE_BYTES, max(span.size // _SAMPLES, _SAMPLE_BYTES))
    sample = b"".join(os.pread(file.fileno(), _SAMPLE_BYTES, span.offset + start) for start in starts)
    return len(targz.compress(sample)) < _WORTHWHILE_RATIO * len(sample)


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


def upstream_manifest(image: Image) -> bytes:
    """Return the index or manifest that Image.digest names."""
    with tarfile.open(image.archive.path) as tar:
        return cast(IO[bytes], tar.extractfile(_blob_path(image.digest))).read()


def contents_of(image: Image) -> list[ArchivedImage]:
    """Return an image or artifact as its archive has it, once for each of its names."""
    names = containerd_names(image.reference)
    if not image.is_artifact:
        return [entry for entry in images_in(image.archive.path, image.archive.sha256) if entry.name in names]
    with tarfile.open(image.archive.path) as tar:
        blobs = {Path(file.name).name: Span(file.offset_data, file.size) for file in tar if "blobs/" in file.name}
    return [ArchivedImage(name, upstream_manifest(image), {}, blobs) for name in names]


@cache
def images_in(archive: Path, _sha256: str | None) -> list[ArchivedImage]:
    """Return read_archive(), but read each content only once. Several payloads and checks need the same archive."""
    return read_archive(archive)
