"""The tunnel through which a volume's data travels between a control plane and a node.

The control plane listens on a Unix socket for as long as the job runs. Its own programs connect directly. Another node
connects to the content service with its kubelet's certificate, and that service passes the connection on.
"""

from __future__ import annotations

import os
import re
import socket
import ssl
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.machine.daemons import CONTENT_PORT

from ..host import identity, sockets
from ..host.system import System

_CONNECT_S = 180
_MAX_ANSWER_BYTES = 4096


@dataclass(frozen=True)
class Tunnel:
    """The facts with which a node reaches its job.

    Attributes:
        node: The node that is admitted.
        address: The IP address of the control plane, or "" if the node is that control plane.
        token: A random name of the job.
    """

    node: str
    address: str
    token: str = field(repr=False)


@contextmanager
def opened(system: System, node: str, handle: Callable[[socket.socket], None]) -> Iterator[Tunnel]:
    """On a control plane, call `handle` in a thread for each connection of a node."""
    tunnel = Tunnel(node, _address_for(system, node), os.urandom(16).hex())
    with sockets.serving(sockets.gateway_path(system, node, tunnel.token), handle):
        yield tunnel


def connect(system: System, tunnel: Tunnel) -> socket.socket:
    """On a node, return a connection to the job, or raise AgentError."""
    if tunnel.address:
        return _connect_remotely(system, tunnel)
    return sockets.connect(sockets.gateway_path(system, tunnel.node, tunnel.token))


@contextmanager
def as_socket(system: System, tunnel: Tunnel) -> Iterator[Path]:
    """On a node, yield a Unix socket that leads to the job. restic then needs neither a network nor a certificate."""
    if not tunnel.address:
        yield sockets.gateway_path(system, tunnel.node, tunnel.token)
        return

    def forward(connection: socket.socket) -> None:
        try:
            remote = _connect_remotely(system, tunnel)
        except AgentError as error:  # restic tries again, so the content service may restart
            raise ConnectionError(error.problem) from error
        with remote:
            sockets.join(remote, connection)

    _connect_remotely(system, tunnel).close()  # restic would try for 15 minutes, and could not name the reason
    system.path(paths.VOLUME_RUNTIME).mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="tunnel-", dir=system.path(paths.VOLUME_RUNTIME)) as directory:
        path = Path(directory, "socket")
        with sockets.serving(path, forward):
            yield path


def _address_for(system: System, node: str) -> str:
    return "" if node == identity.identity(system).node else identity.environment(system)["NODE_IP"]


def _connect_remotely(system: System, tunnel: Tunnel) -> ssl.SSLSocket:
    try:
        context = ssl.create_default_context(cafile=system.path(paths.CONTENT_CA))
        context.load_cert_chain(system.path(paths.KUBELET_CERTIFICATE))
        with socket.create_connection((tunnel.address, CONTENT_PORT), _CONNECT_S) as connection:
            tls = context.wrap_socket(connection, server_hostname=tunnel.address)
        try:
            _ask_for_job(tls, tunnel)
        except BaseException:
            tls.close()
            raise
    except OSError as error:
        raise AgentError(
            f"cannot reach port {CONTENT_PORT} of the control plane {tunnel.address}: {error}",
            "Check the firewall, and run on that control plane: sudo nodebake status",
        ) from error
    return tls


def _ask_for_job(tls: ssl.SSLSocket, tunnel: Tunnel) -> None:
    tls.sendall(f"POST /tunnels/{tunnel.token} HTTP/1.1\r\nHost: nodebake\r\nContent-Length: 0\r\n\r\n".encode())
    answer = b""
    # The job's own bytes follow the headers, so a buffered reader would lose some of them.
    while not answer.endswith(b"\r\n\r\n") and len(answer) < _MAX_ANSWER_BYTES and (byte := tls.recv(1)):
        answer += byte
    if not re.match(rb"HTTP/1\.1 200 ", answer):
        status = answer.partition(b"\r")[0].decode(errors="replace")
        raise ConnectionRefusedError(f"nodebake-content has answered {status or 'nothing'}")
