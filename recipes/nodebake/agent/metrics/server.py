"""Serve the metrics of the agent and of this machine's daemons to authorized clients: `nodebake serve-metrics`.

The daemons keep listening on loopback only. A request can choose among their fixed URLs, and nothing else.
The server uses the standard library, because only control planes have cheroot.
"""

from __future__ import annotations

import gzip
import io
import logging
import ssl
from collections.abc import Callable, Mapping
from contextlib import closing
from functools import partial
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any, NoReturn

from nodebake.protocol import daemons, paths

from ..host.connections import ConcurrencyLimit, Limits, UntrustedInput
from ..kube import api_servers
from ..kube.client import Connection, Response, loopback_context
from . import access
from .gauges import CONTENT_TYPE

log = logging.getLogger(__name__)

Source = Callable[[str], Response]  # gets the client's Authorization header, and may raise OSError

_LIMITS = Limits(connections=256, connections_per_address=16, idle_s=10)
_TIMEOUT_S = 10
_DAEMONS = {
    "/metrics/kube-etcd": f"http://127.0.0.1:{daemons.ETCD_METRICS_PORT}",
    "/metrics/kube-proxy": f"http://127.0.0.1:{daemons.PROXY_METRICS_PORT}",
    "/metrics/kube-scheduler": f"https://127.0.0.1:{daemons.SCHEDULER_PORT}",
    "/metrics/kube-controller-manager": f"https://127.0.0.1:{daemons.CONTROLLER_MANAGER_PORT}",
}
_REFUSALS = {
    HTTPStatus.UNAUTHORIZED: "the request has no valid bearer token",
    HTTPStatus.FORBIDDEN: "the token's user may not get the non-resource URL /metrics",
    HTTPStatus.SERVICE_UNAVAILABLE: "no API server answers, so the token cannot be checked",
}


def main(address: str, authority: Path) -> NoReturn:
    """Answer requests forever.

    Args:
        address: IP address to listen on.
        authority: File with the CA certificate of the API servers.
    """
    servers = api_servers.listed(Path(paths.API_SERVERS).read_text())

    def review(authorization: str) -> HTTPStatus:
        # A rollback can restore this unit without its credentials. Reading them at the start would then fail forever.
        return access.review(servers, ssl.create_default_context(cafile=authority), authorization)

    permissions = access.Permissions(review)
    sources: dict[str, Source] = {path: partial(scrape, url) for path, url in _DAEMONS.items()}
    sources["/metrics"] = lambda _: Response(HTTPStatus.OK, Path(paths.METRICS_SNAPSHOT).read_bytes())
    server = MetricsServer((address, daemons.METRICS_PORT), Path(paths.METRICS_KEY_PAIR), permissions, sources)
    log.info("serving metrics on port %d", daemons.METRICS_PORT)
    while True:
        server.handle_request()  # serve_forever() would wake up twice in a second


def scrape(url: str, authorization: str) -> Response:
    """Return the metrics of a daemon on loopback, or raise OSError. Only daemons with TLS need and get the token."""
    context = loopback_context() if url.startswith("https:") else None
    headers = {"Authorization": authorization} if context else {}
    with closing(Connection(url, context, _TIMEOUT_S)) as connection:
        return connection.exchange("GET", "/metrics", headers=headers, limit=None)


class MetricsServer(ThreadingTCPServer):
    """The HTTPS server. Each connection has its own thread, and one request.

    Args:
        address: IP address and port to listen on.
        key_pair: File with the certificate and its key. Each connection reads it, because a kubelet renews both.
        permissions: Decides who may read.
        sources: URL path -> its metrics.
    """

    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = _LIMITS.connections

    def __init__(
        self, address: tuple[str, int], key_pair: Path, permissions: access.Permissions, sources: Mapping[str, Source]
    ) -> None:
        super().__init__(address, _Handler)
        self._key_pair = key_pair
        self._permissions = permissions
        self._sources = sources
        self._open_connections = ConcurrencyLimit(_LIMITS.connections, _LIMITS.connections_per_address)

    def process_request(self, request: Any, client_address: Any) -> None:
        """Start a thread for a new TCP connection, or close the connection if a limit is reached."""
        if not self._open_connections.acquire(client_address[0]):
            request.close()
            return
        try:
            super().process_request(request, client_address)
        except RuntimeError:  # no thread has started
            self._open_connections.release(client_address[0])
            request.close()

    def finish_request(self, request: Any, client_address: Any) -> None:
        """Perform the TLS handshake and answer the request, in the connection's thread."""
        try:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.num_tickets = 0
            context.load_cert_chain(self._key_pair)
            request.settimeout(_LIMITS.handshake_s)
            with context.wrap_socket(request, server_side=True) as tls:
                super().finish_request(tls, client_address)
        except OSError as error:
            log.debug("the connection from %s has failed: %s", client_address[0], error)
        finally:
            self._open_connections.release(client_address[0])

    def answer(self, path: str, authorization: str) -> Response:
        """Return the response to a GET request with this untrusted path and Authorization header."""
        if path not in self._sources:
            return _error(HTTPStatus.NOT_FOUND, f"the only paths are {', '.join(sorted(self._sources))}")
        if (status := self._permissions.check(authorization)) != HTTPStatus.OK:
            return _error(status, _REFUSALS[status])
        try:
            return self._sources[path](authorization)
        except OSError as error:
            return _error(HTTPStatus.BAD_GATEWAY, f"their source on this machine does not answer: {error}")


class _Handler(BaseHTTPRequestHandler):
    """Parses one request, and sends the server's answer."""

    server: MetricsServer
    server_version = "nodebake-metrics"
    sys_version = ""
    disable_nagle_algorithm = True

    def setup(self) -> None:
        super().setup()
        self.rfile.close()
        self.rfile = io.BufferedReader(UntrustedInput(self.request, _LIMITS))

    def do_GET(self) -> None:
        response = self.server.answer(self.path, self.headers.get("Authorization", ""))
        body = response.body
        self.send_response(response.status)
        if "gzip" in self.headers.get("Accept-Encoding", ""):
            body = gzip.compress(body, compresslevel=1)
            self.send_header("Content-Encoding", "gzip")
        self.send_header("Content-Type", CONTENT_TYPE)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """Log nothing, because anybody on the network could fill the journal."""


def _error(status: HTTPStatus, reason: str) -> Response:
    return Response(status, f"cannot serve metrics: {reason}\n".encode())
