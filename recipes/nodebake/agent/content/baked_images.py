"""Give the registry access to the container images of all generations that this control plane keeps."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path
from threading import Lock

from nodebake.protocol import paths
from nodebake.protocol.images import image_catalog
from nodebake.protocol.images.image_catalog import Catalog
from nodebake.protocol.images.image_files import Span

from .membership import Membership, is_withheld
from .node_users import NodeUsers
from .request import AccessLevel, Peer, Request


class BakedImages:
    """The images in the generations' catalogs, which come and go while the service runs."""

    def __init__(self, nodes: NodeUsers, membership: Membership) -> None:
        self._membership = membership
        self._nodes = nodes
        self._catalogs: list[Catalog] = []
        self._merged = Catalog()
        self._merging = Lock()

    @property
    def current(self) -> Catalog:
        """The catalog of the running generation."""
        return _catalog_of(Path(paths.CURRENT_PAYLOAD))

    @property
    def kept(self) -> Catalog:
        """The names and blobs of all generations. The running generation wins, and then the newest."""
        trees = sorted(Path(paths.GENERATIONS).glob("[0-9]*/tree"), key=lambda tree: int(tree.parent.name))
        catalogs = [*map(_catalog_of, trees), self.current]
        with self._merging:  # thousands of requests must not have a copy each
            if catalogs != self._catalogs:
                names = {name: digest for catalog in catalogs for name, digest in catalog.names.items()}
                blobs = {digest: blob for catalog in catalogs for digest, blob in catalog.blobs.items()}
                self._merged = Catalog(names=names, blobs=blobs)
                self._catalogs = catalogs
            return self._merged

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
        blob = self.kept.blobs[digest]
        is_compressed = blob.part != digest
        if not is_compressed or request.accepts_gzip:  # containerd accepts gzip, and checks the uncompressed digest
            part = Path(paths.BLOBS, blob.part)
            encoding = {"Content-Encoding": "gzip"} if is_compressed else {}
            with part.open("rb", buffering=0) as stored:
                request.answer_span(stored, Span(0, part.stat().st_size), {**headers, **encoding})
            return
        with self.kept.open(digest, Path(paths.BLOBS)) as file:
            request.answer_span(file, Span(0, blob.size), headers)


def _catalog_of(tree: Path) -> Catalog:
    try:
        return _parsed((tree / image_catalog.FILE).resolve(strict=True))
    except OSError:  # the generation is incomplete or damaged, or was collected a moment ago
        return Catalog()


@lru_cache(maxsize=16)
def _parsed(file: Path) -> Catalog:
    """Read a catalog in a layer, whose path changes with its content."""
    return image_catalog.parse(file.read_bytes())
