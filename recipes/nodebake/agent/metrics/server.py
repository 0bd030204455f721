"""Serve the metrics of the agent and of this machine's daemons to authorized clients: `nodebake serve-metrics`.

The daemons keep listening on loopback only. A request can choose among their fixed URLs, and nothing else.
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
from pathlib import Path

from cheroot.server import HTTPRequest

from nodebake.protocol import paths
from nodebake.protocol.machine import daemons

from ..host import https
from ..host.connections import Limits, UntrustedInput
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


def main(address: str, authority: Path) -> None:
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
    server.expiration_interval = 3600  # otherwise cheroot would wake up twice in a second
    server.start()


def scrape(url: str, authorization: str) -> Response:
    """Return the metrics of a daemon on loopback, or raise OSError. Only daemons with TLS need and get the token."""
    context = loopback_context() if url.startswith("https:") else None
    headers = {"Authorization": authorization} if context else {}
    with closing(Connection(url, context, _TIMEOUT_S)) as connection:
        return connection.exchange("GET", "/metrics", headers=headers, limit=None)


class MetricsServer(https.HttpsServer):
    """The HTTPS server. Each connection has its own thread, and one request.

    Args:
        address: IP address and port to listen on.
        key_pair: File with the certificate and its key. Each connection reads it, because a kubelet renews both.
        permissions: Decides who may read.
        sources: URL path -> its metrics.
    """

    def __init__(
        self, address: tuple[str, int], key_pair: Path, permissions: access.Permissions, sources: Mapping[str, Source]
    ) -> None:
        super().__init__("nodebake-metrics", address, partial(_tls_context, key_pair), _LIMITS)
        self._permissions = permissions
        self._sources = sources

    def open_session(self, tls: ssl.SSLSocket, address: str) -> https.Session:
        return https.Session(io.BufferedReader(UntrustedInput(tls, self.limits)), self._respond)

    def _respond(self, http: HTTPRequest) -> None:
        http.close_connection = True  # also keeps cheroot from reading a body
        if http.method != b"GET":
            https.send_headers(http, HTTPStatus.NOT_IMPLEMENTED, {}, 0)
            return
        response = self._answer(http.uri.decode("latin-1"), https.header(http, "Authorization"))
        body = response.body
        headers = {"Content-Type": CONTENT_TYPE}
        if "gzip" in https.header(http, "Accept-Encoding"):
            body = gzip.compress(body, compresslevel=1)
            headers["Content-Encoding"] = "gzip"
        https.send_headers(http, response.status, headers, len(body))
        http.write(body)

    def _answer(self, path: str, authorization: str) -> Response:
        """Return the response to a GET request with this untrusted path and Authorization header."""
        if path not in self._sources:
            return _error(HTTPStatus.NOT_FOUND, f"the only paths are {', '.join(sorted(self._sources))}")
        if (status := self._permissions.check(authorization)) != HTTPStatus.OK:
            return _error(status, _REFUSALS[status])
        try:
            return self._sources[path](authorization)
        except OSError as error:
            return _error(HTTPStatus.BAD_GATEWAY, f"their source on this machine does not answer: {error}")


def _tls_context(key_pair: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.num_tickets = 0
    context.load_cert_chain(key_pair)
    return context


def _error(status: HTTPStatus, reason: str) -> Response:
    return Response(status, f"cannot serve metrics: {reason}\n".encode())
