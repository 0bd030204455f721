"""Turn a directory, such as a model's weights, into an image that pods mount as an image volume.

containerd unpacks only tar layers, so OCI artifacts with raw files would give an empty volume. A bundle carries whole
layers, so each large file gets its own. The layers are not compressed, because that is slow for gigabytes of weights.
"""

import hashlib
import json
import zlib
from collections import defaultdict
from collections.abc import Sequence

from nodebake.builder.model.cluster import Arch, ImageFolder
from nodebake.builder.model.files import File, Image, Origin
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.oci import assemble
from nodebake.builder.util.errors import os_errors

_LARGE_BYTES = 1 << 20
# Together at most 256 layers. containerd passes all of them to overlayfs in one page of 4,096 bytes.
_OWN_LAYERS = 224
_GROUPS = 16  # for small files, and as many for the large files that get no layer of their own
_REMEDY = "wait until no program changes the directory, then run doit again"


def build(folder: ImageFolder, arch: Arch, build_host: BuildHost) -> Image:
    """Build a directory's image in the cache. All architectures share its layers.

    Raises:
        BakeError: A file is unreadable or changes meanwhile, or the cache's disk is full.
    """
    layers = []
    with os_errors(f"cannot pack {folder.name}", where=folder.path, remedy=_REMEDY):
        files = _files(folder)
        with build_host.progress.step(f"pack {folder.name}", sum(file.size for file in files), "bytes") as advance:
            for group in _grouped(files):
                layers.append(assemble.build_layer(group, build_host.cache))
                advance(sum(layer.size for layer in layers))
    parts = assemble.build_parts(layers, arch, {}, build_host.cache)
    return assemble.from_parts(folder.name, folder.name, arch, parts, Origin(folder.name, "", "operator"))


def digest_of(folder: ImageFolder, build_host: BuildHost) -> str:
    """Return a SHA-256 (hex) that changes with the image, without building the image. Raises BakeError."""
    listing = []
    with (
        os_errors(f"cannot read {folder.name}", where=folder.path, remedy=_REMEDY),
        build_host.progress.step(f"read {folder.name}", len(folder.files), "files") as advance,
    ):
        for file, source in zip(_files(folder), folder.files, strict=True):
            listing.append((file.path, file.mode, build_host.cache.digest_of(source)))
            advance(len(listing))
    return hashlib.sha256(json.dumps(listing).encode()).hexdigest()


def _files(folder: ImageFolder) -> list[File]:
    """Return the files with modes that let a pod of any user read them."""
    return [
        File(f"/{path.relative_to(folder.path)}", source=path, mode=0o755 if path.stat().st_mode & 0o100 else 0o644)
        for path in folder.files
    ]


def _grouped(files: Sequence[File]) -> list[list[File]]:
    """Return the files of each layer.

    A file's group depends on its path, so adding a file changes only one layer. The smallest layers come last, because
    containerd unpacks a changed layer and all later layers again.
    """
    by_size = sorted(files, key=lambda file: (-file.size, file.path))
    alone = [file for file in by_size[:_OWN_LAYERS] if file.size >= _LARGE_BYTES]
    groups: dict[tuple[bool, int], list[File]] = defaultdict(list)
    for file in by_size[len(alone) :]:
        groups[file.size < _LARGE_BYTES, zlib.crc32(file.path.encode()) % _GROUPS].append(file)
    return [[file] for file in alone] + [groups[key] for key in sorted(groups)]
