"""Give the registry access to the container images in this control plane's payload."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from nodebake.protocol import image_catalog
from nodebake.protocol.image_archive import Span, parts_at

from .node_users import NodeUsers
from .request import AccessLevel, Peer, Request


class BakedImages:
    """The images in the catalog of a mounted payload. The service restarts with each new payload.

    Attributes:
        architectures: The architectures of the cluster's nodes.
        names: Full name -> SHA-256 (hex) of the manifest or index.
    """

    def __init__(self, payload: Path, nodes: NodeUsers) -> None:
        catalog = image_catalog.parse((payload / image_catalog.FILE).read_bytes())
        self.architectures = catalog.architectures
        self.names = catalog.names
        self._blobs = catalog.blobs
        self._payload = payload
        self._nodes = nodes

    def offers(self, digest: str, peer: Peer) -> bool:
        """Return whether the payload has a blob, and the client may pull the blob."""
        if digest not in self._blobs:
            return False
        pools = self._blobs[digest].pools
        return not pools or peer.access >= AccessLevel.ADMINISTRATOR or self._nodes.pool_of(peer.user) in pools

    def pools(self, digest: str) -> str:
        """Return the pools that a blob is limited to, for a message."""
        return ", ".join(self._blobs[digest].pools)

    def read(self, digest: str, limit: int) -> bytes:
        """Return at most `limit` bytes of a blob."""
        blob = self._blobs[digest]
        with (self._payload / blob.file).open("rb") as file:
            return b"".join(parts_at(file, Span(blob.offset, min(blob.size, limit))))

    def send(self, request: Request, digest: str, headers: Mapping[str, str]) -> None:
        """Answer a request with a blob."""
        blob = self._blobs[digest]
        with (self._payload / blob.file).open("rb") as file:
            request.answer_span(file, Span(blob.offset, blob.size), headers)
