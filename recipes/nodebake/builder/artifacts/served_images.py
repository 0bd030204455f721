"""Turn container images into parts of a payload, with the catalog from which machines import and serve them."""

import hashlib
from collections import defaultdict
from collections.abc import Mapping, Sequence

from nodebake.builder.formats.archive import Blob
from nodebake.builder.model.cluster import Arch
from nodebake.builder.model.files import File, Image
from nodebake.builder.render.overlays import CURRENT
from nodebake.builder.util.compact_json import canonical_json
from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.artifacts.payload import IMAGES
from nodebake.protocol.images import image_catalog
from nodebake.protocol.images.image_archive import OCI, unpacked_size
from nodebake.protocol.images.image_catalog import BakedBlob, Catalog
from nodebake.protocol.images.image_names import containerd_names


def for_payload(images: Sequence[Image], served: Mapping[Arch, Sequence[Image]]) -> tuple[list[File], list[Blob]]:
    """Return the catalog, and the blobs of all images, sorted by digest. Without images, both lists are empty.

    Args:
        images: The images that the machines keep in containerd.
        served: For control planes, each architecture of the cluster's nodes -> the images to serve.
    """
    if not images and not served:
        return [], []
    builder = _Builder()
    pinned: dict[str, list[str]] = {}
    for image in images:
        pinned |= dict.fromkeys(containerd_names(image.reference), builder.add_image(image))
    by_name: dict[str, dict[Arch, Image]] = defaultdict(dict)
    sources: dict[str, list[Image]] = defaultdict(list)
    public: dict[str, set[str]] = defaultdict(set)
    for arch, listed in sorted(served.items()):
        for image in listed:
            digests = builder.add_image(image)
            for name in containerd_names(image.reference):
                by_name[name][arch] = image
                sources[name].append(image)
                if image.is_public:
                    public[name].update(digests)
    names = {}
    for name, variants in by_name.items():
        digest, *others = {image.digest for image in sources[name]}
        if digest and not others:  # the lock file and signatures name upstream's digest
            names[name] = digest.removeprefix("sha256:")
            continue
        manifest = _manifest_for_all(variants, len(served))
        for image in sources[name]:
            names[name] = builder.add_document(manifest, image.pools)
    readable = {name: sorted({names[name], *digests}) for name, digests in public.items()}
    catalog = Catalog(sorted(served), names, pinned, builder.blobs, readable)
    parts = [builder.parts[digest] for digest in sorted(builder.parts)]
    return [File(f"{CURRENT}/{image_catalog.FILE}", data=catalog.encode())], parts


def containerd_bytes(files: Sequence[File]) -> dict[str, int]:
    """Return pool -> space in containerd for the images that are limited to pools, and "" -> that for pinned images.

    Args:
        files: From for_payload().
    """
    catalog = image_catalog.parse(files[0].data or b"") if files else Catalog()
    digests = defaultdict(set, {"": {digest for blobs in catalog.pinned.values() for digest in blobs}})
    for digest, blob in catalog.blobs.items():
        for pool in blob.pools:
            digests[pool].add(digest)
    return {pool: catalog.containerd_bytes(blobs) for pool, blobs in digests.items()}


def _manifest_for_all(variants: Mapping[Arch, Image], architectures: int) -> bytes:
    """Return the manifest or index for a name from an archive, or for one of Nodebake's own images.

    containerd accepts a plain manifest for any architecture. So a cluster with several architectures needs an index,
    or a node would replace its working image by one that it cannot run.
    """
    manifests = {image.manifest.path for image in variants.values()}
    if len(manifests) == 1 and len(variants) == architectures:
        return manifests.pop().read_bytes()
    entries = [
        {**image.platforms[arch], "platform": {"os": "linux", "architecture": arch}} for arch, image in variants.items()
    ]
    return canonical_json({"schemaVersion": 2, "mediaType": f"{OCI}.index.v1+json", "manifests": entries})


class _Builder:
    """Collects the blobs of the catalog, and the parts that contain them."""

    def __init__(self) -> None:
        self.blobs: dict[str, BakedBlob] = {}
        self.parts: dict[str, Blob] = {}

    def add_image(self, image: Image) -> list[str]:
        """Add the blobs of an image, and return their SHA-256 (hex), beginning with the manifest's."""
        compressed = {file.name: file for file in image.compressed}
        for blob in image.blobs:
            stored = compressed.get(blob.sha256, blob)
            self._add_blob(blob.sha256, blob.size, Blob(_part(stored.sha256, stored.size), stored.path), image.pools)
        return [blob.sha256 for blob in image.blobs]

    def add_document(self, content: bytes, pools: Sequence[str]) -> str:
        """Add a manifest or an index, and return its SHA-256 (hex)."""
        digest = hashlib.sha256(content).hexdigest()
        self._add_blob(digest, len(content), Blob(_part(digest, len(content)), content), pools)
        return digest

    def _add_blob(self, digest: str, size: int, stored: Blob, pools: Sequence[str]) -> None:
        """Add a blob. If images share the blob, a node may pull it if the node may pull one of the images."""
        unpacked = unpacked_size(stored.head(2), size) if stored.part.digest == digest else size
        first = self.blobs.get(digest, BakedBlob(stored.part.digest, size, pools, unpacked))
        self.blobs[digest] = first._replace(pools=sorted({*first.pools, *pools}) if first.pools and pools else [])
        self.parts.setdefault(first.part, stored)


def _part(digest: str, size: int) -> Part:
    return Part(IMAGES + digest, digest, size)
