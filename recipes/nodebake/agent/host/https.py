"""The HTTPS server of the content service and of the metrics.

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
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import NamedTuple

from cheroot.server import Gateway, HTTPConnection, HTTPRequest, HTTPServer

from .connections import ConcurrencyLimit, Limits

log = logging.getLogger(__name__)

HEADER_BYTES = 64 << 10
_HEADER_COUNT = 100  # a parsed header needs about 20 times the memory of a short line


class Session(NamedTuple):
    """The bytes that one client sends, and the function that answers each of its requests."""

    reader: io.BufferedReader
    respond: Callable[[HTTPRequest], None]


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

    def __init__(
        self, name: str, address: tuple[str, int], context: Callable[[], ssl.SSLContext], limits: Limits
    ) -> None:
        super().__init__(address, _Gateway, server_name=name)
        self.requests.min = 0  # start no threads in cheroot's pool
        self.limits = limits
        self._context = context
        self._open_connections = ConcurrencyLimit(limits.connections, limits.connections_per_address)

    def open_session(self, tls: ssl.SSLSocket, address: str) -> Session:
        """Return the session of the client at an IP address, after the handshake."""
        raise NotImplementedError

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

    def error_log(self, msg: str = "", level: int = logging.INFO, traceback: bool = False) -> None:
        """Log cheroot's errors only for debugging, because anybody on the network could fill the journal with them."""
        log.debug("cannot serve an HTTP connection: %s", msg, exc_info=sys.exception() if traceback else None)

    def _serve_connection(self, accepted: HTTPConnection) -> None:
        address = accepted.remote_addr
        try:
            accepted.socket.settimeout(self.limits.handshake_s)
            with self._context().wrap_socket(accepted.socket, server_side=True) as tls:
                tls.settimeout(self.limits.idle_s)
                connection = _TlsConnection(self, tls, self.open_session(tls, address))
                while connection.communicate():  # answers one request
                    pass
        except OSError as error:
            log.debug("the connection from %s has failed: %s", address, error)
        finally:
            self._open_connections.release(address)


def header(http: HTTPRequest, name: str) -> str:
    """Return the value of a header, or "" if the request does not have the header."""
    return str(http.inheaders.get(name.title().encode(), b"").decode("latin-1"))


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
        super().__init__(server, tls)
        self.respond = session.respond
        self.rfile = session.reader
        self.wfile = _Output(tls)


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
