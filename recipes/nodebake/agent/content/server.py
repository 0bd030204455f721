"""The HTTPS server of the content service: TLS, client certificates, and limits for connections.

cheroot accepts connections, parses HTTP and decodes request bodies. Two of its parts are replaced, because anybody on
the network can connect. Its TLS handshake runs in the only thread that accepts connections, so one silent client would
block all others. Its pool has a fixed number of threads, which a few slow clients would occupy. Here each connection
gets its own thread, and that thread performs the handshake.
"""

from __future__ import annotations

import io
import logging
import ssl
import sys
import threading
from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any

from cheroot.server import Gateway, HTTPConnection, HTTPRequest, HTTPServer

from nodebake.protocol.administrators import ADMIN_USER

from ..host.connections import ConcurrencyLimit, Input, Limits, UntrustedInput
from .request import AccessLevel, Peer, Request, Route, dispatch
from .store import RequestError

log = logging.getLogger(__name__)

_HEADER_BYTES = 64 << 10
_HEADER_COUNT = 100  # a parsed header needs about 20 times the memory of a short line
_CHUNK_BYTES = 16 << 20  # cheroot holds each chunk of a body in memory


def tls_context(certificate: str | Path, key: str | Path, client_authorities: Iterable[str | Path]) -> ssl.SSLContext:
    """Return the server's TLS context. A client may have no certificate, or a certificate from one of these CAs."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.verify_mode = ssl.CERT_OPTIONAL
    context.num_tickets = 0
    context.load_cert_chain(certificate, key)
    for authority in client_authorities:
        context.load_verify_locations(authority)
    return context


class ContentServer(HTTPServer):  # type: ignore[misc]
    """The server. `prepare()` opens the port, and `serve()` accepts connections until `stop()`.

    Certificates cannot be revoked. So a certificate gives access only while its user is a current node or
    administrator.

    Args:
        address: IP address and port to listen on.
        context: The result of tls_context().
        routes: The requests that the server answers.
        check_administrator: Raises RequestError unless its argument is the user name of a current administrator.
        nodes: User names of the current nodes. They are looked up for each connection, which has one request.
        limits: Limits for connections. Clients below AccessLevel.ADMINISTRATOR are untrusted.
    """

    request_queue_size = 1024
    max_request_header_size = _HEADER_BYTES

    def __init__(
        self,
        address: tuple[str, int],
        context: ssl.SSLContext,
        routes: Sequence[Route],
        check_administrator: Callable[[str], None],
        nodes: Container[str],
        limits: Limits,
    ) -> None:
        super().__init__(address, _Gateway, server_name="nodebake-content")
        self.requests.min = 0  # start no threads in cheroot's pool
        self.routes = routes
        self._context = context
        self._check_administrator = check_administrator
        self._limits = limits
        self._open_connections = ConcurrencyLimit(limits.connections, limits.connections_per_address)
        self._nodes = nodes

    def process_conn(self, conn: HTTPConnection) -> None:
        """Start a thread for a new TCP connection, or close the connection if a limit is reached."""
        address = conn.remote_addr
        if not self._open_connections.acquire(address):
            log.debug("closing a new connection from %s: too many connections are open", address)
            conn.socket.close()
            return
        try:
            threading.Thread(target=self._serve_connection, args=(conn,), daemon=True).start()
        except RuntimeError as error:
            log.debug("cannot start a thread for a connection from %s: %s", address, error)
            self._open_connections.release(address)
            conn.socket.close()

    def confirm(self, peer: Peer) -> Peer:
        """Return the same client, but without any rights if it is not confirmed as a current administrator."""
        if peer.access == AccessLevel.ADMINISTRATOR:
            try:
                self._check_administrator(peer.user)
            except RequestError as error:
                return Peer(peer.address, "", AccessLevel.ANYBODY, error)
        return peer

    def error_log(self, msg: str = "", level: int = logging.INFO, traceback: bool = False) -> None:
        """Log cheroot's errors only for debugging, because anybody on the network could fill the journal with them."""
        log.debug("cannot serve an HTTP connection: %s", msg, exc_info=sys.exception() if traceback else None)

    def _serve_connection(self, accepted: HTTPConnection) -> None:
        address = accepted.remote_addr
        try:
            accepted.socket.settimeout(self._limits.handshake_s)
            with self._context.wrap_socket(accepted.socket, server_side=True) as tls:
                tls.settimeout(self._limits.idle_s)
                connection = _TlsConnection(self, tls, self._identify(tls, address), self._limits)
                while connection.communicate():  # answers one request
                    pass
        except OSError as error:
            log.debug("the connection from %s has failed: %s", address, error)
        finally:
            self._open_connections.release(address)

    def _identify(self, tls: ssl.SSLSocket, address: str) -> Peer:
        certificate = tls.getpeercert() or {}
        issuer = _common_name(certificate.get("issuer", ()))
        subject = _common_name(certificate.get("subject", ()))
        if issuer == "kubernetes-ca" and subject.startswith(ADMIN_USER):
            return self.confirm(Peer(address, subject, AccessLevel.ADMINISTRATOR))
        if issuer == "kubernetes-ca" and subject in self._nodes:
            return Peer(address, subject, AccessLevel.NODE)
        if (issuer, subject) == ("front-proxy-ca", "nodebake-content"):
            return Peer(address, subject, AccessLevel.CONTROL_PLANE)
        return Peer(address, "", AccessLevel.ANYBODY)


class _Headers(dict[bytes, bytes]):
    """The headers of one request. cheroot answers 400 if there are too many."""

    def __setitem__(self, name: bytes, value: bytes) -> None:
        if len(self) >= _HEADER_COUNT:
            raise ValueError(f"the request has more than {_HEADER_COUNT} headers")
        super().__setitem__(name, value)


class _BoundedRequest(HTTPRequest):  # type: ignore[misc]
    """A request with a limit for the number of its headers. cheroot limits only their bytes."""

    def __init__(self, server: HTTPServer, connection: HTTPConnection) -> None:
        super().__init__(server, connection)
        self.inheaders = _Headers()


class _TlsConnection(HTTPConnection):  # type: ignore[misc]
    """A connection after the TLS handshake."""

    RequestHandlerClass = _BoundedRequest

    def __init__(self, server: ContentServer, tls: ssl.SSLSocket, peer: Peer, limits: Limits) -> None:
        super().__init__(server, tls)
        self.peer = peer
        self.rfile = _BoundedReader(Input(tls) if peer.is_trusted else UntrustedInput(tls, limits))
        self.wfile = _Output(tls)


class _Gateway(Gateway):  # type: ignore[misc]
    """Passes each request that cheroot has parsed to its route."""

    def respond(self) -> None:
        confirm_peer = partial(self.req.server.confirm, self.req.conn.peer)  # a connection may outlast a revocation
        dispatch(Request(self.req, confirm_peer), self.req.server.routes)


class _Output:
    """Sends bytes without a buffer.

    cheroot's writer copies the remaining bytes after each TLS record. It also keeps them if the client is gone, and
    then Python 3.13 logs a traceback when the writer is garbage-collected.
    """

    def __init__(self, tls: ssl.SSLSocket) -> None:
        self.write = tls.sendall


class _BoundedReader(io.BufferedReader):
    """Limits single reads. cheroot reads chunks, their size lines and trailers with any length that a client sends."""

    def read(self, size: int | None = -1) -> bytes:
        if size is None or size < 0:
            raise ValueError("negative Content-Length")
        if size > _CHUNK_BYTES:
            raise RequestError(
                HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
                f"cannot read the HTTP request: a chunk of its body is larger than {_CHUNK_BYTES >> 20} MiB",
            )
        return super().read(size)

    def readline(self, size: int | None = -1) -> bytes:
        line = super().readline(_HEADER_BYTES if size is None or size < 0 else size)
        if len(line) >= _HEADER_BYTES:
            raise ValueError("a line of the request is too long")
        return line


def _common_name(name: Any) -> str:
    """Return the common name in an issuer or subject of SSLSocket.getpeercert()."""
    attributes = dict(pair for group in name for pair in group)
    return str(attributes.get("commonName", ""))
