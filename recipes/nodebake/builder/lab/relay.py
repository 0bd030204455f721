"""A TCP relay to the lab's API servers, on one port of 127.0.0.1, on the host and in the lab's network namespace.

The relay runs in the lab's network namespace. It inherits the listening socket that was opened on the host.
"""

import os
import socket
import subprocess
import sys
import threading
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from nodebake.builder.lab.namespaces import Namespaces
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.util.atomic import write

_ROOT = Path(__file__).parents[3]
ADDRESSES = "api-servers"  # a file in the folder with the lab's commands


def start(folder: Path, cluster: Cluster, namespaces: Namespaces) -> int:
    """Start the relay, which ends with the lab. Return its port."""
    set_machines(folder, cluster.nodes)
    with listen(cluster.name) as server:
        command = namespaces.command([sys.executable, "-m", __name__, str(server.fileno()), folder / ADDRESSES])
        subprocess.Popen(
            [os.fspath(word) for word in command], stdin=subprocess.DEVNULL, pass_fds=[server.fileno()], cwd=_ROOT
        )
        port: int = server.getsockname()[1]
    return port


def set_machines(folder: Path, nodes: Sequence[Node]) -> None:
    """Pass further connections on to the control planes among these machines."""
    write(folder / ADDRESSES, "".join(f"{node.address}\n" for node in nodes if node.role == "control-plane").encode())


def listen(cluster: str) -> socket.socket:
    """Listen on a port that depends only on the cluster's name; on any free port if that one is in use."""
    try:
        return socket.create_server(("127.0.0.1", 20_000 + zlib.crc32(cluster.encode()) % 10_000), backlog=128)
    except OSError:
        return socket.create_server(("127.0.0.1", 0), backlog=128)


def serve(server: socket.socket, addresses: Callable[[], Sequence[str]]) -> None:
    """Pass each connection on to the first API server that accepts it."""
    with server:
        while True:
            client, _ = server.accept()
            threading.Thread(target=_pass_on, args=(client, addresses()), daemon=True).start()


def _pass_on(client: socket.socket, addresses: Sequence[str]) -> None:
    with client:
        if (api_server := _connect(addresses)) is None:
            return
        with api_server:
            answers = threading.Thread(target=_copy, args=(api_server, client), daemon=True)
            answers.start()
            _copy(client, api_server)
            answers.join()


def _copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(1 << 16):
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_WR)


def _connect(addresses: Sequence[str]) -> socket.socket | None:
    for address in addresses:
        with suppress(OSError):
            api_server = socket.create_connection((address, 6443), timeout=3)
            api_server.settimeout(None)  # a watch may be silent for hours
            return api_server
    return None


def main(descriptor: int, file: Path) -> None:
    """Run the relay on the host's port, and on the same port of the lab's own loopback interface.

    Args:
        descriptor: The file descriptor of the host's listening socket.
        file: A file with the IP addresses of the API servers.
    """

    def addresses() -> list[str]:
        return file.read_text().split()

    on_host = socket.socket(fileno=descriptor)
    in_lab = socket.create_server(on_host.getsockname())
    threading.Thread(target=serve, args=(in_lab, addresses), daemon=True).start()
    serve(on_host, addresses)


if __name__ == "__main__":
    main(int(sys.argv[1]), Path(sys.argv[2]))
