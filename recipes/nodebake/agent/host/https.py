"""The HTTPS server of the content service and of the metrics.

cheroot accepts connections, parses HTTP and decodes request bodies. Two of its parts are replaced, because anybody on
the network can connect. Its TLS handshake runs in the only thread that accepts connections, so one silent client would
block all others. Its pool has a fixed number of threads, which a few slow clients would occupy. Here each connection
gets its own thread, and that thread performs the handshake.

Thousands of nodes keep a connection for their reports, and a thread for each would need too much memory. Between two
requests, such a connection waits in cheroot's selector. Then it passes the same limits and checks as a new connection.
"""

from __future__ import annotations

import io
import logging
import socket
import ssl
import sys
import threading
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from http import HTTPStatus
from types import SimpleNamespace
from typing import NamedTuple

from cheroot.server import Gateway, HTTPConnection, HTTPRequest, HTTPServer

from nodebake.protocol import linux

from .connections import ConcurrencyLimit, Limits, OpenConnections, has_expired

log = logging.getLogger(__name__)

HEADER_BYTES = 64 << 10
_HEADER_COUNT = 100  # a parsed header needs about 20 times the memory of a short line


class Session(NamedTuple):
    """The server's view of one client.

    Attributes:
        reader: The bytes that the client sends.
        respond: Answers one request.
        node: The user name if the client is a node. Each request of a node gets a new session, so a node must wait for
            the answer before it sends another request.
        user: The user name if a certificate has authenticated the client.
    """

    reader: io.BufferedReader
    respond: Callable[[HTTPRequest], None]
    node: str = ""
    user: str = ""


class HttpsServer(HTTPServer):  # type: ignore[misc]
    """A server. `prepare()` opens the port, and `serve()` accepts connections until `stop()`.

    Args:
        name: Value of the header Server.
        address: IP address and port to listen on.
        context: Returns the TLS context for a new connection, or raises OSError.
        limits: Limits for connections.
    """

    request_queue_size = 1024
    max_request_header_size = HEADER_BYTES
    keep_alive_conn_limit: int | None = None  # Limits.kept_connections replaces it

    def __init__(
        self, name: str, address: tuple[str, int], context: Callable[[], ssl.SSLContext], limits: Limits
    ) -> None:
        super().__init__(address, _Gateway, server_name=name)
        self.requests.min = 0  # start no threads in cheroot's pool
        self.timeout = limits.kept_s
        self.limits = limits
        self._context = context
        self._open_connections = OpenConnections(limits)
        self._kept_connections = ConcurrencyLimit(limits.kept_connections, limits.kept_per_node)

    def open_session(self, tls: ssl.SSLSocket, address: str) -> Session:
        """Return the session of the client at an IP address, after the handshake."""
        raise NotImplementedError

    def process_conn(self, conn: HTTPConnection | _KeptConnection) -> None:
        """Start a thread for a new connection or a kept connection's next request. Without room, close it."""
        if isinstance(conn, _KeptConnection):
            conn.release()
        address = conn.remote_addr
        if not self._open_connections.add(conn.socket, address):
            log.debug("closing a connection from %s: too many connections are open", address)
            conn.socket.close()
            return
        try:
            threading.Thread(target=self._serve_connection, args=(conn,), daemon=True).start()
        except RuntimeError as error:
            log.debug("cannot start a thread for a connection from %s: %s", address, error)
            self._open_connections.remove(conn.socket)
            conn.socket.close()

    def error_log(self, msg: str = "", level: int = logging.INFO, traceback: bool = False) -> None:
        """Log cheroot's errors only for debugging, because anybody on the network could fill the journal with them."""
        log.debug("cannot serve an HTTP connection: %s", msg, exc_info=sys.exception() if traceback else None)

    def _serve_connection(self, accepted: HTTPConnection | _KeptConnection) -> None:
        address = accepted.remote_addr
        kept = None
        try:
            with ExitStack() as cleanup:
                tls = cleanup.enter_context(self._secure(accepted))
                if has_expired(tls):
                    raise ConnectionAbortedError("the client's certificate has expired")
                tls.settimeout(self.limits.idle_s)
                session = self.open_session(tls, address)
                if session.user:
                    self._open_connections.authenticate(accepted.socket, session.user)
                connection = _TlsConnection(self, tls, session)
                is_open = connection.communicate()  # answers one request
                while is_open and not session.node:
                    is_open = connection.communicate()
                if is_open and self._kept_connections.acquire(session.node):
                    release = partial(self._kept_connections.release, session.node)
                    kept = _KeptConnection(tls, address, release)
                    cleanup.pop_all()
        except OSError as error:
            log.debug("the connection from %s failed: %s", address, error)
        finally:
            self._open_connections.remove(accepted.socket)
        if kept:  # only now, because the next request counts the same socket again
            self.put_conn(kept)

    def _secure(self, accepted: HTTPConnection | _KeptConnection) -> ssl.SSLSocket:
        """Perform the handshake, unless the connection was kept."""
        if isinstance(accepted, _KeptConnection):
            return accepted.socket
        accepted.socket.settimeout(self.limits.handshake_s)
        return self._context().wrap_socket(accepted.socket, server_side=True)


def header(http: HTTPRequest, name: str) -> str:
    """Return the value of a header, or "" if the request does not have the header."""
    return str(http.inheaders.get(name.title().encode(), b"").decode("latin-1"))


def limit_send_queue(http: HTTPRequest, unsent_bytes: int) -> None:
    """Keep the kernel from queueing megabytes for a slow client. They would count towards the unit's MemoryMax."""
    http.conn.socket.setsockopt(socket.IPPROTO_TCP, linux.TCP_NOTSENT_LOWAT, unsent_bytes)


def send_headers(http: HTTPRequest, status: int, headers: Mapping[str, str], length: int) -> None:
    """Begin an answer whose body has `length` bytes."""
    http.status = f"{status:d} {HTTPStatus(status).phrase}".encode()
    for name, value in {"Content-Length": str(length), **headers}.items():
        http.outheaders.append((name.encode(), value.encode("latin-1")))
    http.ensure_headers_sent()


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

    def __init__(self, server: HttpsServer, tls: ssl.SSLSocket, session: Session) -> None:
        # cheroot's constructor would add unused buffers, and reference cycles that keep them in memory.
        self.server = server
        self.socket = tls
        self.respond = session.respond
        self.rfile = session.reader
        self.wfile = _Output(tls)


class _KeptConnection:
    """The least that cheroot's selector needs of a connection. It passes this to process_conn(), or closes it."""

    rfile = SimpleNamespace(has_data=lambda: False)

    def __init__(self, tls: ssl.SSLSocket, address: str, release: Callable[[], None]) -> None:
        self.socket = tls
        self.remote_addr = address
        self.release = release

    def close(self) -> None:
        self.release()
        self.socket.close()


class _Gateway(Gateway):  # type: ignore[misc]
    """Passes each request that cheroot has parsed to its session."""

    def respond(self) -> None:
        self.req.conn.respond(self.req)


class _Output:
    """Sends bytes without a buffer.

    cheroot's writer copies the remaining bytes after each TLS record. It also keeps them if the client is gone, and
    then Python 3.13 logs a traceback when the writer is garbage-collected.
    """

    def __init__(self, tls: ssl.SSLSocket) -> None:
        self.write = tls.sendall
