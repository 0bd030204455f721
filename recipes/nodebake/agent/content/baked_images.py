"""Give the registry access to the container images of all generations that this control plane keeps."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path

from nodebake.protocol import image_catalog, paths
from nodebake.protocol.image_archive import Span
from nodebake.protocol.image_catalog import BakedBlob, Catalog

from .membership import Membership, is_withheld
from .node_users import NodeUsers
from .request import AccessLevel, Peer, Request


class BakedImages:
    """The images in the generations' catalogs, which come and go while the service runs."""

    def __init__(self, nodes: NodeUsers, membership: Membership) -> None:
        self._membership = membership
        self._nodes = nodes

    @property
    def current(self) -> Catalog:
        """The catalog of the running generation."""
        return _catalog_of(Path(paths.CURRENT_PAYLOAD))

    @property
    def kept(self) -> Catalog:
        """The names and blobs of all generations. The running generation wins, and then the newest."""
        names: dict[str, str] = {}
        blobs: dict[str, BakedBlob] = {}
        trees = sorted(Path(paths.GENERATIONS).glob("[0-9]*/tree"), key=lambda tree: int(tree.parent.name))
        for catalog in (*map(_catalog_of, trees), self.current):
            names.update(catalog.names)
            blobs.update(catalog.blobs)
        return Catalog(names=names, blobs=blobs)

    def offers(self, digest: str, peer: Peer) -> bool:
        """Return whether a generation has a blob, and the client may pull the blob."""
        blob = self.kept.blobs.get(digest)
        if blob is None:
            return False
        if peer.access >= AccessLevel.ADMINISTRATOR:
            return True
        if digest not in self.current.blobs:  # it may belong to an activation that is unfinished or has failed
            bundles = self._membership.bundles().values()
            if any(blob.part in bundle.parts and is_withheld(bundle, peer.machine) for bundle in bundles):
                return False
        return not blob.pools or self._nodes.pool_of(peer.user) in blob.pools

    def read(self, digest: str, limit: int) -> bytes:
        """Return at most `limit` bytes of a blob."""
        with self.kept.open(digest, Path(paths.BLOBS)) as file:
            return file.read(limit)

    def send(self, request: Request, digest: str, headers: Mapping[str, str]) -> None:
        """Answer a request with a blob."""
        catalog = self.kept
        with catalog.open(digest, Path(paths.BLOBS)) as file:
            request.answer_span(file, Span(0, catalog.blobs[digest].size), headers)


def _catalog_of(tree: Path) -> Catalog:
    try:
        return _parsed((tree / image_catalog.FILE).resolve(strict=True))
    except OSError:  # the generation is incomplete or damaged, or was collected a moment ago
        return Catalog()


@lru_cache(maxsize=16)
def _parsed(file: Path) -> Catalog:
    """Read a catalog in a layer, whose path changes with its content."""
    return image_catalog.parse(file.read_bytes())
