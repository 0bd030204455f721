"""Read the archives and image directories that `images` names."""

import hashlib
import json
import re
from collections.abc import Sequence
from pathlib import Path

from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.files import Image
from nodebake.builder.sources import records
from nodebake.builder.sources.cache import Cache
from nodebake.builder.sources.oci import assemble
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import sha256_of
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning
from nodebake.protocol.images import image_archive, image_files, image_names
from nodebake.protocol.images.image_archive import SAVE_AGAIN, Archive, Omission, Unnamed, read_archive
from nodebake.protocol.untrusted import InvalidArchive


def paths_of(cluster: Cluster) -> list[Path]:
    """Return the archives and image directories among a cluster's images."""
    folders = dict(cluster.image_folders)
    return [Path(source) for source in cluster.images if source.startswith("/") and source not in folders]


def files_of(path: Path) -> list[Path]:
    """Return the files that make up an archive or image directory."""
    return image_files.paths_in(path) if path.is_dir() else [path]


def digest_of(path: Path, cluster: Cluster, cache: Cache) -> str:
    """Return a SHA-256 (hex) that changes with an archive's content and with the name that the operator gives it."""
    name = cluster.origin_of(str(path)).name
    if not (name or path.is_dir()):
        return cache.digest_of(path)
    digests = {str(file.relative_to(path)): cache.digest_of(file) for file in files_of(path)}
    return hashlib.sha256(json.dumps([name, digests]).encode()).hexdigest()


def read(path: Path, cluster: Cluster, extract_to: Path | None = None) -> Archive:
    """Check an archive, as read_archive() does. Raise BakeError if it is not usable."""
    try:
        return read_archive(path, cluster.architectures_of(()), extract_to, cluster.origin_of(str(path)).name)
    except (InvalidArchive, OSError) as error:
        raise _refusal(path, cluster, error) from error


def obtain(path: Path, cluster: Cluster, cache: Cache) -> tuple[list[Image], list[Omission]]:
    """Return an archive's images with their blobs in the cache, and what is left out.

    The cache remembers the result, because each site and architecture needs it again.

    Raises:
        BakeError: The archive is not usable.
    """
    try:
        digest = digest_of(path, cluster, cache)
    except OSError as error:
        raise _refusal(path, cluster, error) from error
    modules = (image_archive, image_files, image_names, assemble, records)
    code = [sha256_of(Path(str(module.__file__))) for module in modules]
    inputs = [code, str(cache.root), cluster.architectures_of(()), digest]
    record = cache.find_derived([*inputs, "images"])
    omissions = cache.find_derived([*inputs, "omissions"])
    if record and omissions:
        images = records.read_images(record)
        if all(cache.find(blob.sha256) for image in images for blob in image.blobs):
            return images, [Omission(*row) for row in json.loads(omissions.read_bytes())]
    with cache.temporary_folder() as extracted:
        archive = read(path, cluster, extracted)
        images = [assemble.from_archive(image, extracted, cache) for image in archive.images]
    if digest_of(path, cluster, cache) == digest:  # otherwise later builds would take this for the earlier content
        cache.note_derived([*inputs, "images"], cache.store([records.encode(images)]).name)
        cache.note_derived([*inputs, "omissions"], cache.store([json.dumps(archive.omissions).encode()]).name)
    return images, archive.omissions


def warnings(path: Path, omissions: Sequence[Omission]) -> list[BakeWarning]:
    """Return the warning that names all of an archive's omissions, if it has any."""
    if not omissions:
        return []
    text = f"parts of {path.name} are left out: {image_archive.summary(omissions, len(omissions))}"
    remedy = "If pods need one of them, add it to images by its reference or as an archive of its own"
    return [BakeWarning(Kind.OMITTED_IMAGES, f"{text}. {remedy}", path.name)]


def _refusal(path: Path, cluster: Cluster, error: InvalidArchive | OSError) -> BakeError:
    remedy = f"Save the image again: {SAVE_AGAIN}"
    if isinstance(error, OSError):
        reason = error.strerror or str(error)
    else:
        reason = error.problem
        remedy = error.remedy or remedy
    if isinstance(error, Unnamed):
        remedy = 'Give the image the name that your pods use: {image: PATH, name: "REGISTRY/NAME:TAG"}'
    elif re.search(r"[._-](part[._-]?)?(\d{2,3}|a[a-z])$", path.name):
        remedy = f"If the file is a part of a split archive, join all parts with cat. Otherwise: {SAVE_AGAIN}"
    where = cluster.origin_of(str(path)).where or path
    return BakeError(f"cannot use the images in {path}: {reason}", where=where, remedy=remedy)
