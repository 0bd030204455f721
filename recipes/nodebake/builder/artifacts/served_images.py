"""Add the files to a control plane's payload that it needs to serve the baked images of the whole cluster."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from nodebake.builder.model.cluster import Arch
from nodebake.builder.model.files import File, Image
from nodebake.builder.render.overlays import CURRENT
from nodebake.builder.sources.oci.archive import images_in
from nodebake.builder.util.compact_json import canonical_json
from nodebake.protocol import image_catalog
from nodebake.protocol.image_archive import OCI, ArchivedImage
from nodebake.protocol.image_catalog import BakedBlob, Catalog
from nodebake.protocol.image_names import containerd_names


def files(images: Mapping[Arch, Sequence[Image]], payload: Iterable[File]) -> list[File]:
    """Return the catalog, and the archives and manifests that the payload lacks.

    Args:
        images: Each architecture of the cluster's nodes -> the images to serve.
        payload: The other files of the payload.
    """
    builder = _Builder(payload)
    by_name: dict[str, dict[Arch, ArchivedImage]] = defaultdict(dict)
    pools: dict[str, list[Sequence[str]]] = defaultdict(list)
    for arch, listed in sorted(images.items()):
        for image in listed:
            for archived in images_in(image.archive.path, image.archive.sha256):
                if archived.name in containerd_names(image.reference):
                    builder.add_image(image, archived)
                    by_name[archived.name][arch] = archived
                    pools[archived.name].append(image.pools)
    names = {}
    for name, variants in by_name.items():
        manifest = _manifest_for_all(variants, len(images))
        for allowed in pools[name]:
            names[name] = builder.add_document(manifest, allowed)
    catalog = Catalog(sorted(images), names, builder.blobs)
    return [*builder.files, File(f"{CURRENT}/{image_catalog.FILE}", data=catalog.encode())]


def _manifest_for_all(variants: Mapping[Arch, ArchivedImage], architectures: int) -> bytes:
    """Return the manifest or index that a name stands for.

    containerd accepts a plain manifest for any architecture. So a cluster with several architectures needs an index,
    or a node would replace its working image by one that it cannot run.
    """
    manifests = {image.manifest for image in variants.values()}
    if len(manifests) == 1 and len(variants) == architectures:
        return manifests.pop()
    entries = [
        {**image.platforms[arch], "platform": {"os": "linux", "architecture": arch}} for arch, image in variants.items()
    ]
    return canonical_json({"schemaVersion": 2, "mediaType": f"{OCI}.index.v1+json", "manifests": entries})


class _Builder:
    """Collects the blobs of the catalog, and the new files that contain them."""

    def __init__(self, payload: Iterable[File]) -> None:
        self._archives = {file.sha256: file.path.removeprefix(f"{CURRENT}/") for file in payload if file.sha256}
        self.files: list[File] = []
        self.blobs: dict[str, BakedBlob] = {}

    def add_image(self, image: Image, archived: ArchivedImage) -> None:
        archive = image.archive
        if archive.sha256 not in self._archives:
            path = f"registry/{archive.sha256}.tar"
            self._archives[archive.sha256] = path
            self.files.append(
                File(f"{CURRENT}/{path}", source=archive.path, sha256=archive.sha256, origin=archive.origin)
            )
        for digest, span in archived.blobs.items():
            self._add_blob(digest, BakedBlob(self._archives[archive.sha256], *span, image.pools))
        self.add_document(archived.manifest, image.pools)

    def add_document(self, content: bytes, pools: Sequence[str]) -> str:
        """Add a manifest or an index, and return its SHA-256 (hex)."""
        digest = hashlib.sha256(content).hexdigest()
        path = f"registry/{digest}.json"
        if digest not in self.blobs:
            self.files.append(File(f"{CURRENT}/{path}", data=content))
        self._add_blob(digest, BakedBlob(path, 0, len(content), pools))
        return digest

    def _add_blob(self, digest: str, blob: BakedBlob) -> None:
        """Add a blob. If images share the blob, a node may pull it if the node may pull one of the images."""
        first = self.blobs.get(digest, blob)
        pools = sorted({*first.pools, *blob.pools}) if first.pools and blob.pools else []
        self.blobs[digest] = first._replace(pools=pools)
