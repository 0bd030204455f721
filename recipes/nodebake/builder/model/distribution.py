"""Plan how machines with thin media download their payload: the URLs, and when each machine begins."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

from nodebake.builder.model import sizing
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.protocol.daemons import CONTENT_PORT


@dataclass(frozen=True, slots=True)
class Fetch:
    """The file that a machine downloads during first boot.

    Attributes:
        url: One or several URLs, separated by spaces.
        sha256: Digest of the file as downloaded, in hex.
        size: Bytes of the file as downloaded.
        after: Seconds after power-on before which the download does not begin.
    """

    url: str
    sha256: str
    size: int
    after: int


def fetch(cluster: Cluster, node: Node, *, sha256: str, size: int) -> Fetch | None:
    """Plan how a machine downloads its payload.

    Args:
        cluster: Provides the payload server or the control planes.
        node: The machine.
        sha256: Digest of the payload image, in hex.
        size: Bytes of the payload image.

    Returns:
        None if the machine has full media, or if no server could provide the payload.
    """
    if node.media != "thin":
        return None
    if cluster.payload_server is None:
        planes = [plane.address for plane in cluster.control_planes if plane.name != node.name]
        urls = " ".join(f"https://{address}:{CONTENT_PORT}/payloads/{sha256}" for address in planes)
        return Fetch(urls, sha256, size, _after(cluster, node, size)) if urls else None
    url = f"{cluster.payload_server.rstrip('/')}/{node.role}-{node.arch}.img"
    return Fetch(url, sha256, size, _after(cluster, node, size))


def _after(cluster: Cluster, node: Node, size: int) -> int:
    """Return after how many seconds a machine begins its download.

    Workers are spread evenly by the hash of their names. The few other machines begin at once, because workers need
    them.
    """
    span = sizing.fetch_window_s(len(cluster.fetching), size)
    if node.role != "worker" or span == 0:
        return 0
    return int.from_bytes(hashlib.sha256(node.name.encode()).digest()[:8]) % span
