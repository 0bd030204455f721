"""The catalog of a payload's container images. Nodes import from it, and control planes also serve from it.

Each OCI blob is one part of the payload. An uncompressed layer is stored with gzip, and uncompressed by whoever reads
it. Changing the layer in the image instead would change the image's digest, which pods may name.
"""

from __future__ import annotations

import gzip
import json
from collections.abc import Collection, Container, Mapping, Sequence
from pathlib import Path
from typing import IO, NamedTuple, cast

from ..typed_json import APPLY_AGAIN, Reader

FILE = "images.json"  # in the payload


class BakedBlob(NamedTuple):
    """A manifest, an index, a configuration or a layer.

    Attributes:
        part: SHA-256 (hex) of the payload's part. If it differs from the blob's digest, the part is compressed.
        size: Bytes of the blob.
        pools: The pools whose nodes may pull the blob. Empty if all nodes may.
        unpacked: Bytes that containerd needs for the blob's files, from image_archive.unpacked_size().
    """

    part: str
    size: int
    pools: Sequence[str]
    unpacked: int = 0


class Catalog(NamedTuple):
    """The baked images of a payload. Digests are SHA-256 in hex, and names are complete, with a tag or a digest.

    Attributes:
        architectures: The architectures of the cluster's nodes. Only control planes list them.
        names: Name of an image to serve -> digest of its manifest or index.
        pinned: Name of an image to keep in containerd -> digests of its manifest or index, and then of its other blobs.
        blobs: Digest -> blob.
        public: One of `names` that anybody may read -> digests of all its blobs.
    """

    architectures: Sequence[str] = ()
    names: Mapping[str, str] = {}
    pinned: Mapping[str, Sequence[str]] = {}
    blobs: Mapping[str, BakedBlob] = {}
    public: Mapping[str, Sequence[str]] = {}

    def encode(self) -> bytes:
        """Return the content of FILE."""
        return json.dumps(self._asdict(), sort_keys=True).encode() + b"\n"

    def containerd_bytes(self, digests: Collection[str], stored: Container[str] = ()) -> int:
        """Return the space that containerd needs for the blobs of some images.

        Args:
            stored: The blobs that containerd has already. It still unpacks all layers above a changed layer again.
        """
        unpacked = sum(self.blobs[digest].unpacked for digest in digests)
        return unpacked + sum(self.blobs[digest].size for digest in digests if digest not in stored)

    def open(self, digest: str, store: Path) -> IO[bytes]:
        """Open a blob in the directory that has the payload's parts."""
        path = store / self.blobs[digest].part
        return path.open("rb") if path.name == digest else cast(IO[bytes], gzip.open(path))


CATALOG = Reader(Catalog, f"the payload's file {FILE}", APPLY_AGAIN, required=Catalog._fields)


def parse(content: bytes) -> Catalog:
    """Parse the content of FILE, or raise UnreadableRecord."""
    return CATALOG.parse(content)


def read(path: Path) -> Catalog:
    """Return the catalog in a file, or an empty catalog if the file does not exist."""
    return CATALOG.read(path) or Catalog()
