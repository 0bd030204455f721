"""The catalog of baked container images, from which control planes serve them.

The build host writes the catalog into the payload of control planes. Blobs are sent straight from the payload's
archives. So baked images need no second copy on the disk, and follow each update and rollback.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import NamedTuple

FILE = "registry/catalog.json"  # in the payload


class BakedBlob(NamedTuple):
    """A manifest, an index, a configuration or a layer.

    Attributes:
        file: Path in the payload of the file that contains the blob.
        offset: Bytes before the blob in that file.
        size: Bytes of the blob.
        pools: The pools whose nodes may pull the blob. Empty if all nodes may.
    """

    file: str
    offset: int
    size: int
    pools: Sequence[str]


class Catalog(NamedTuple):
    """The baked images of a cluster.

    Attributes:
        architectures: The architectures of the cluster's nodes.
        names: Full name with a tag or a digest -> SHA-256 (hex) of the manifest or index.
        blobs: SHA-256 (hex) -> blob.
    """

    architectures: Sequence[str]
    names: Mapping[str, str]
    blobs: Mapping[str, BakedBlob]

    def encode(self) -> bytes:
        """Return the content of FILE."""
        return json.dumps(self._asdict(), sort_keys=True).encode() + b"\n"


def parse(content: bytes) -> Catalog:
    """Parse the content of FILE."""
    document = json.loads(content)
    blobs = {digest: BakedBlob(*fields) for digest, fields in document["blobs"].items()}
    return Catalog(document["architectures"], document["names"], blobs)
