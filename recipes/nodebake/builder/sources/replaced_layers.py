"""Find the cached layers of earlier versions of the sites' own archives and directories, such as model weights.

Sites share the cache, so each cluster notes there which layers it has made and which it uses. Only layers that were
made from a site's own files ever count as replaced: a download may not be repeatable.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path

from nodebake.builder.model.files import Image
from nodebake.builder.sources.cache import Cache
from nodebake.builder.util import atomic

_NOTES = "layers"  # a directory of the cache, with the files CLUSTER.made and CLUSTER.used. Each line is a SHA-256


def note(cache: Cache, cluster: str, images: Sequence[Image]) -> None:
    """Record the images of a cluster's current build, for all architectures."""
    listed = [image for image in images if image.origin.source == "operator"]
    made = cache.root / _NOTES / f"{cluster}.made"
    used = cache.root / _NOTES / f"{cluster}.used"
    _write(used, _blobs(listed))
    _write(made, _read(made) | _blobs(image for image in listed if not image.digest))


def find(cache: Cache) -> list[Path]:
    """Return the cached files that a cluster has made from its own files, and that no cluster uses any more."""
    notes = cache.root / _NOTES
    made = {sha256 for path in notes.glob("*.made") for sha256 in _read(path)}
    used = {sha256 for path in notes.glob("*.used") for sha256 in _read(path)}
    replaced = made - used
    return sorted(path for path in cache.root.glob("sha256/*") if path.name in replaced)


def _blobs(images: Iterable[Image]) -> set[str]:
    return {file.sha256 for image in images for file in (*image.blobs, *image.compressed)}


def _read(path: Path) -> set[str]:
    return set(path.read_text("ascii", "replace").split()) if path.exists() else set()


def _write(path: Path, digests: set[str]) -> None:
    if digests != _read(path):
        atomic.write(path, "".join(f"{sha256}\n" for sha256 in sorted(digests)).encode())
