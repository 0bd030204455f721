"""Let many nodes pull from one content service at the same time.

README.md describes what is measured.
"""

import gzip
import hashlib
import http.client
import os
import resource
import socket
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from ipaddress import IPv4Address
from pathlib import Path

from nodebake.agent.content.client import client_context
from nodebake.agent.host.files import write_atomic
from nodebake.protocol import paths
from nodebake.protocol.images import image_catalog
from nodebake.protocol.images.image_catalog import BakedBlob, Catalog
from nodebake.protocol.machine.daemons import CONTENT_PORT
from tests.bench import flood, table
from tests.bench.measure import Goal
from tests.support.content_service import content
from tests.support.machines.layout import Layout, Running

NODES = 1_000
_LAYER_BYTES = 32 << 20
_READ_BYTES = 256 << 10  # of each layer, by each node
_ROUNDS = 9


class Site:
    """A control plane with three layers, which is as many as containerd pulls at once.

    Attributes:
        layers: "plain", "gzip" and "added" -> digest. The first two are baked.
    """

    def __init__(self, folder: Path, nodes: int) -> None:
        cluster = flood.cluster_of(nodes)
        self.plane = Layout(folder / "plane", cluster, cluster.nodes[0])
        self._contexts = [
            client_context(
                content.certificate(self.plane, f"system:node:{node.name}"), authority=self.plane.path(paths.CONTENT_CA)
            )
            for node in cluster.workers
        ]
        blobs = {f"{number:064x}": BakedBlob(f"{number:064x}", 1, ()) for number in range(1000)}  # of other images
        self.layers = {}
        for kind in ("plain", "gzip"):
            layer = os.urandom(_LAYER_BYTES // 2).hex().encode()
            stored = gzip.compress(layer, 1) if kind == "gzip" else layer
            self.layers[kind] = _digest(layer)
            blobs[_digest(layer)] = BakedBlob(_digest(stored), len(layer), ())
            write_atomic(self.plane.path(f"{paths.BLOBS}/{_digest(stored)}"), stored)
        write_atomic(self.plane.path(f"{paths.CURRENT_PAYLOAD}/{image_catalog.FILE}"), Catalog(blobs=blobs).encode())

    def add_layer(self) -> None:
        """Put the third layer into the store of the running service."""
        layer = os.urandom(_LAYER_BYTES)
        self.layers["added"] = _digest(layer)
        content.client(self.plane).send("PUT", f"/blobs/{_digest(layer)}", layer)
        content.client(self.plane).call("PUT", "/entries/image/added", [_digest(layer)])

    def pull(self, node: int, kind: str) -> http.client.HTTPResponse:
        """Request a layer like containerd, from the node's own address and with Ethernet's segment size."""
        address = str(self.plane.node.address)
        with self._contexts[node].wrap_socket(socket.socket(), server_hostname=address) as tls:
            tls.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1460)
            tls.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
            tls.settimeout(120)
            tls.bind((str(IPv4Address("127.0.16.1") + node), 0))
            tls.connect((address, CONTENT_PORT))
            line = f"GET /v2/app/blobs/sha256:{self.layers[kind]} HTTP/1.1"
            tls.sendall(f"{line}\r\nAccept-Encoding: zstd;q=1.0, gzip;q=0.8, deflate;q=0.5\r\n\r\n".encode())
            response = http.client.HTTPResponse(tls)  # keeps the connection open
        response.begin()
        assert response.status == 200
        return response

    def seconds_for(self, kind: str, service: Running) -> float:
        """Return the processor time that the service needs to send a layer to one node."""
        before = flood.processor(service.process)
        for _ in range(_ROUNDS):
            with self.pull(0, kind) as response:
                response.read()
        return (flood.processor(service.process) - before) / _ROUNDS

    def send_queues(self) -> list[int]:
        """Return the bytes that the kernel holds for each open connection of the service."""
        local = f"{self.plane.node.address.packed[::-1].hex().upper()}:{CONTENT_PORT:04X}"
        rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines())
        queues = {row[2]: row[4] for row in rows if (row[1], row[3]) == (local, "01")}
        return [int(queue.partition(":")[0], 16) for queue in queues.values()]


def main(build_host: str, nodes: int = NODES) -> None:
    """Print the results."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(16384, hard_limit), hard_limit))  # as in the service's unit
    os.environ["MALLOC_ARENA_MAX"] = "2"  # likewise
    with tempfile.TemporaryDirectory() as folder:
        site = Site(Path(folder), nodes)
        with content.serving(site.plane) as service:
            site.add_layer()
            times = {kind: site.seconds_for(kind, service) for kind in site.layers}
        memory = measure_memory(site, nodes)
    goals = [
        Goal("the content service's memory", sum(memory.values()), 400 << 20, 1, "400 MiB", "MB"),
        Goal("a layer that is stored with gzip", times["gzip"], times["plain"], 1, "another layer"),
    ]
    print(*table.rows(goals), f"\n{nodes} nodes; {build_host}.\n", sep="\n")
    print(*(f"- {name}: {size >> 20} MiB" for name, size in memory.items()), sep="\n")
    print(*(f"- {kind} layer: {_LAYER_BYTES / seconds / 1e6:.0f} MB/s" for kind, seconds in times.items()), sep="\n")


def measure_memory(site: Site, nodes: int) -> dict[str, int]:
    """Return the parts of the service's memory in bytes, while all nodes are in the middle of all layers."""
    with content.serving(site.plane) as service, ExitStack() as stack, ThreadPoolExecutor(32) as pool:
        idle = flood.memory(service.process)
        pulls = [pool.submit(site.pull, node, kind) for node in range(nodes) for kind in site.layers]
        responses = [stack.enter_context(pull.result()) for pull in pulls]
        assert all(len(response.read(_READ_BYTES)) == _READ_BYTES for response in responses)
        queues = site.send_queues()
        assert len(queues) > 0.99 * len(responses), "the service has ended downloads"  # the kernel's list can skip rows
        return {"idle process": idle, "growth": flood.memory(service.process) - idle, "send queues": sum(queues)}


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
