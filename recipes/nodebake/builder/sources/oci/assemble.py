"""Assemble images from blobs. Each blob is one file in the cache, so images and their versions share equal layers."""

import os
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from importlib.metadata import version
from pathlib import Path
from typing import Any

from nodebake.builder.formats import targz
from nodebake.builder.model.cluster import Arch
from nodebake.builder.model.files import Fetched, File, Image, Origin
from nodebake.builder.sources.cache import Cache
from nodebake.builder.sources.oci.pull import Blob, ImageParts, violation
from nodebake.builder.sources.oci.registry import MANIFEST
from nodebake.builder.util.compact_json import canonical_json
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_file, sha256_of
from nodebake.protocol.images.image_archive import ArchivedImage, check_name
from nodebake.protocol.images.image_names import containerd_names, parse
from nodebake.protocol.untrusted import InvalidArchive

_CONFIG = "application/vnd.oci.image.config.v1+json"
_LAYER = "application/vnd.oci.image.layer.v1.tar"
_LEVEL = 4  # the sample cluster's 187 MB become 56 MB. Level 1 gives 60 MB, and is hardly faster
_SAMPLES = 128  # evenly spread over a layer, to estimate its compression
_SAMPLE_BYTES = 1 << 15
_WORTHWHILE_RATIO = 0.98


def build_layer(files: Sequence[File], cache: Cache) -> Blob:
    """Return an uncompressed layer. Equal files always give equal bytes, which are written only once.

    Raises:
        BakeError: A file has changed while it was read.
    """
    digests = {file.source: cache.digest_of(file.source) for file in files if file.source}

    def pack() -> Path:
        layer = cache.store(targz.chunks(files, mtime=0, with_folders=True))
        for source, digest in digests.items():
            if cache.digest_of(source) != digest:  # later builds would take this layer for the earlier content
                remedy = "wait until no program writes the file, then run doit again"
                raise BakeError("cannot pack this file: it changed while it was read", where=source, remedy=remedy)
        return layer

    code = [sha256_of(Path(path)) for path in (__file__, targz.__file__)]
    contents = repr([replace(file, source=None) for file in files])
    return _blob(_LAYER, cache.derived([code, contents, *digests.values()], pack))


def build_parts(layers: Sequence[Blob], arch: Arch, config: dict[str, Any], cache: Cache) -> ImageParts:
    """Add a configuration and a manifest to the results of build_layer().

    Args:
        config: The `config` object of the OCI image configuration, such as User and Entrypoint.
    """
    document: dict[str, Any] = {
        "architecture": arch,
        "os": "linux",
        "config": {"Env": ["PATH=/"], **config},
        "rootfs": {"type": "layers", "diff_ids": [layer.digest for layer in layers]},
        "history": [{"created_by": "nodebake"}] * len(layers),
    }
    configuration = _blob(_CONFIG, cache.store([canonical_json(document)]))
    document = {
        "schemaVersion": 2,
        "mediaType": MANIFEST,
        "config": configuration.descriptor,
        "layers": [layer.descriptor for layer in layers],
    }
    return ImageParts(_blob(MANIFEST, cache.store([canonical_json(document)])), configuration, tuple(layers))


def from_parts(name: str, reference: str, arch: Arch, parts: ImageParts, origin: Origin) -> Image:
    """Return an image without compressed layers. The manifest is unchanged, so its digest stays valid.

    Raises:
        BakeError: The reference is invalid.
    """
    try:
        for full_name in containerd_names(reference):
            check_name(full_name)
    except InvalidArchive as error:
        raise violation(reference, error) from error
    blobs = _fetched((blob.path for blob in parts.blobs), origin)
    return Image(name, reference, blobs, {arch: parts.manifest.descriptor})


def from_artifact(reference: str, blobs: Sequence[Blob]) -> Image:
    """Return the result of pull_artifact() as an image."""
    name = parse(reference)
    origin = Origin(str(name._replace(digest="")), blobs[0].digest, "operator")
    files = _fetched((blob.path for blob in blobs), origin)
    return Image(reference, str(name), files, {}, digest=blobs[0].digest, is_artifact=True)


def from_archive(archived: ArchivedImage, extracted: Path, cache: Cache) -> Image:
    """Return an image of an archive. Move its new blobs from the directory that read_archive() has filled."""
    paths = [cache.store([archived.manifest])]
    paths += [cache.find(digest) or cache.add(extracted / digest, digest) for digest in archived.blobs]
    blobs = _fetched(paths, Origin(archived.name, "", "operator"))
    return Image(archived.name, archived.name, blobs, archived.platforms)


def with_compressed_layers(image: Image, cache: Cache) -> Image:
    """Write the files of Image.compressed into the cache. Layers that would not shrink are left out."""
    return replace(image, compressed=tuple(_compressed(image.blobs[1:], cache)))


def _blob(media_type: str, path: Path) -> Blob:
    return Blob(media_type, f"sha256:{path.name}", path.stat().st_size, path)


def _fetched(paths: Iterable[Path], origin: Origin) -> tuple[Fetched, ...]:
    """Describe files in the cache, each once. Layers can be equal."""
    return tuple(Fetched(path.name, path, path.name, path.stat().st_size, origin) for path in dict.fromkeys(paths))


def _compressed(blobs: Sequence[Fetched], cache: Cache) -> Iterator[Fetched]:
    for blob in filter(_is_compressible, blobs):
        path = cache.derived([blob.sha256, version("deflate"), _LEVEL, targz.BLOCK], partial(_compress, blob, cache))
        yield Fetched(blob.sha256, path, path.name, path.stat().st_size, blob.origin)


def _compress(blob: Fetched, cache: Cache) -> Path:
    with cache.temporary() as temporary:
        with blob.path.open("rb") as file, temporary.open("wb") as out:
            targz.compress_range(file, blob.size, out, method=partial(targz.compress, level=_LEVEL))
        return cache.add(temporary, hash_file(temporary))


@lru_cache(maxsize=1024)  # for each site
def _is_compressible(blob: Fetched) -> bool:
    starts = range(0, blob.size - _SAMPLE_BYTES, max(blob.size // _SAMPLES, _SAMPLE_BYTES))
    with blob.path.open("rb") as file:
        sample = b"".join(os.pread(file.fileno(), _SAMPLE_BYTES, start) for start in starts)
    return len(targz.compress(sample)) < _WORTHWHILE_RATIO * len(sample)
