"""Plan how machines with thin media download their payload: the URLs, and when each machine begins."""

import hashlib
from dataclasses import dataclass

from nodebake.builder.model import sizing
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.protocol.machine.daemons import CONTENT_PORT


@dataclass(frozen=True, slots=True)
class Fetch:
    """The servers and the time for the download of a machine's payload during first boot.

    Attributes:
        url: One or several base URLs, separated by spaces. Each blob is at URL/DIGEST.
        after: Seconds after power-on before which the download does not begin.
    """

    url: str
    after: int


def fetch(cluster: Cluster, node: Node, *, size: int) -> Fetch | None:
    """Plan how a machine downloads its payload.

    Args:
        cluster: Provides the payload server or the control planes.
        node: The machine.
        size: Bytes of the payload.

    Returns:
        None if the machine has full media, or if no server could provide the payload.
    """
    if node.media != "thin":
        return None
    if cluster.payload_server is None:
        planes = [plane.address for plane in cluster.control_planes if plane.name != node.name]
        urls = " ".join(f"https://{address}:{CONTENT_PORT}/payloads" for address in planes)
        return Fetch(urls, _after(cluster, node, size)) if urls else None
    return Fetch(cluster.payload_server.rstrip("/"), _after(cluster, node, size))


def served_payloads(cluster: Cluster) -> list[str]:
    """Return ROLE-ARCH of the payloads that machines with thin media download from the control planes."""
    nodes = () if cluster.payload_server else cluster.fetching
    return sorted({f"{node.role}-{node.arch}" for node in nodes if not node.denied})


def _after(cluster: Cluster, node: Node, size: int) -> int:
    """Return after how many seconds a machine begins its download.

    Workers are spread evenly by the hash of their names. The few other machines begin at once, because workers need
    them.
    """
    span = sizing.fetch_window_s(len(cluster.fetching), size)
    if node.role != "worker" or span == 0:
        return 0
    return int.from_bytes(hashlib.sha256(node.name.encode()).digest()[:8]) % span
