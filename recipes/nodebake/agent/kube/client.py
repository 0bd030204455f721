"""The agent's client for the Kubernetes API.

Connection sends single requests, also to the health endpoints of daemons. Api adds watches, and a client certificate
that is renewed. Both are hand-written, because Kubernetes' client libraries start slowly and need much memory.
"""

from __future__ import annotations

import http.client
import json
import logging
import socket
import ssl
import time
from collections.abc import Callable, Container, Iterator, Mapping
from contextvars import ContextVar
from http import HTTPStatus
from pathlib import Path
from typing import Any, NamedTuple, Protocol
from urllib.parse import urlencode, urlsplit

from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes import api_json
from nodebake.protocol.types import Json

log = logging.getLogger(__name__)

MERGE = "application/merge-patch+json"
STRATEGIC_MERGE = "application/strategic-merge-patch+json"
APPLY = "application/apply-patch+yaml"  # JSON is valid YAML
# Request only the metadata of objects, so that this program never receives the contents of Secrets.
METADATA = "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io"
METADATA_LIST = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io"

_WATCH_S = 80  # seconds after which the API server ends a watch
# Seconds without data after which a watch counts as broken, even if TCP has not noticed. A working watch has ended by
# then. Bookmarks cannot show that: the API server need not send any, and sends none for Events.
_WATCH_SILENCE_S = 100.0
# The API server fills its cache of a custom resource at the first request, and meanwhile refuses lists with selectors.
_RETRY_DELAYS_S = (0.2, 1.0, 2.0)
_MAX_BODY = 16 << 20  # bytes; the API server stores no single object of this size

# Every Api in a thread calls this function before each request. The function raises to prevent the request.
before_request: ContextVar[Callable[[], None]] = ContextVar("before_request", default=lambda: None)


class ApiError(AgentError):
    """The API server returned an error.

    Attributes:
        status: HTTP status of the response.
        message: The reason, without the status.
    """

    def __init__(self, status: int, message: str) -> None:
        super().__init__(f"the API server returned HTTP {status}: {message}")
        self.status = status
        self.message = message


def is_unavailable(error: Exception) -> bool:
    """Return True if the API server is overloaded or does not answer. Any other error concerns only one request."""
    if isinstance(error, ApiError):
        return error.status in (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE)
    return isinstance(error, OSError)


class Response(NamedTuple):
    """An HTTP response.

    Attributes:
        status: The status code.
        body: The content.
        date: The header Date, or "".
    """

    status: int
    body: bytes = b""
    date: str = ""

    def checked(self) -> bytes:
        """Return the body.

        Raises:
            ApiError: The status is an error.
        """
        if not 200 <= self.status < 300:
            raise ApiError(self.status, _message(self.body))
        return self.body


def loopback_context() -> ssl.SSLContext:
    """Return a TLS context that verifies nothing, for daemons on loopback that sign their own certificates."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


class Connection(http.client.HTTPConnection):
    """A connection for one thread. The first request opens it, and so does the first request after an error.

    Args:
        server: URL with host and port.
        context: TLS settings, or None for plain HTTP.
        seconds: Timeout for connecting, and for each part of a response.
        name: The name that the server's certificate must have, if it is not the host.
    """

    def __init__(self, server: str, context: ssl.SSLContext | None, seconds: float, *, name: str = "") -> None:
        address = urlsplit(server)
        super().__init__(address.hostname or "", address.port or 443, timeout=seconds)
        self._tls = context
        self._name = name or self.host

    def connect(self) -> None:
        super().connect()
        for option, value in ((socket.TCP_KEEPIDLE, 10), (socket.TCP_KEEPINTVL, 5), (socket.TCP_KEEPCNT, 3)):
            self.sock.setsockopt(socket.IPPROTO_TCP, option, value)
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if self._tls is not None:
            self.sock = self._tls.wrap_socket(self.sock, server_hostname=self._name)

    def exchange(
        self,
        method: str,
        uri: str,
        data: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        *,
        limit: int | None = _MAX_BODY,
    ) -> Response:
        """Send a request, and return the response, whatever its status.

        Args:
            method: HTTP method.
            uri: Path and query.
            data: Body of the request.
            headers: Headers of the request.
            limit: Bytes after which the response's body is cut off, or None.

        Raises:
            OSError: The server does not answer.
        """
        try:
            self.request(method, uri, data, headers or {})
            response = self.getresponse()
            body = response.read(limit)
        except (http.client.HTTPException, OSError) as error:
            log.debug("%s %s:%s%s failed: %r", method, self.host, self.port, uri, error)
            self.close()
            if isinstance(error, http.client.HTTPException):
                raise _incomplete_response(error) from error
            raise
        log.debug("%s %s:%s%s returned HTTP %d", method, self.host, self.port, uri, response.status)
        return Response(response.status, body, response.headers.get("Date", ""))


class ClientCertificate(Protocol):
    """A certificate that is renewed.

    Attributes:
        file: The certificate and its key, PEM.
    """

    file: Path

    def renew_if_due(self) -> int:
        """Renew the certificate if it is due. Return a number that changes with each renewal."""

    def mark_rejected(self, version: int) -> None:
        """Report that the API server has rejected this version."""


class Api:
    """A client for one thread. It reuses its connection, and reconnects when the connection breaks.

    All requests raise ApiError if the API server returns an error, and OSError if it does not answer.

    Args:
        server: URL of the API server, https://host:port.
        authority: Certificate of the CA that signed the API server's certificate.
        identity: The client certificate.
        timeout: Seconds to wait for the connection, and for each part of a response.
    """

    def __init__(self, server: str, authority: Path, identity: ClientCertificate, timeout: float = 30.0) -> None:
        parts = urlsplit(server)
        if parts.scheme != "https" or parts.hostname is None:
            raise ValueError(f"cannot use {server} as the API server's address: it is not an https:// URL")
        self._server = server
        self._authority = authority
        self._identity = identity
        self._timeout = timeout
        self._certificate_version = 0
        self._context: ssl.SSLContext | None = None
        self._connection: Connection | None = None

    def call(
        self,
        method: str,
        path: str,
        body: Json | None = None,
        *,
        query: Mapping[str, str] | None = None,
        kind: str = "application/json",
        accept: str = "application/json",
    ) -> Any:
        """Send a request, and return the parsed JSON of the response.

        Args:
            method: HTTP method.
            path: URL path of an object or a collection.
            body: An object or a patch.
            query: Parameters of the URL.
            kind: Media type of the body.
            accept: Media type of the response.
        """
        uri = f"{path}?{urlencode(query)}" if query else path
        data = None if body is None else api_json.encode(body)
        return json.loads(self._request(method, uri, data, {"Accept": accept, "Content-Type": kind}))

    def items(self, path: str, *, accept: str = "application/json", **query: str) -> Iterator[Json]:
        """Yield the objects of a list, which is read in pages."""
        while True:
            page = self.call("GET", path, query={**query, "limit": "500"}, accept=accept)
            yield from page["items"] or ()
            continue_token = page["metadata"].get("continue")
            if not continue_token:
                return
            query["continue"] = continue_token

    def text(self, path: str) -> str:
        """Return a response that is not JSON."""
        return self._request("GET", path, None, {}).decode(errors="replace")

    def ready(self) -> None:
        """Return only if the API server is ready."""
        self._request("GET", "/readyz", None, {})

    def watch(self, path: str, query: Mapping[str, str], accept: str) -> Iterator[tuple[str, Json]]:
        """Yield (type, object) for each event until the API server ends the watch."""
        parameters = {**query, "watch": "true", "allowWatchBookmarks": "true", "timeoutSeconds": str(_WATCH_S)}
        self._load_certificate()
        log.debug("watching %s with %s", path, query)
        connection = Connection(self._server, self._context, _WATCH_SILENCE_S)
        try:
            connection.request("GET", f"{path}?{urlencode(parameters)}", headers={"Accept": accept})
            response = connection.getresponse()
            if response.status == HTTPStatus.UNAUTHORIZED:
                self._identity.mark_rejected(self._certificate_version)
            if response.status != HTTPStatus.OK:
                raise ApiError(response.status, _message(response.read()))
            for line in response:
                event = json.loads(line)
                if event["type"] == "ERROR":
                    raise ApiError(int(event["object"].get("code", 500)), str(event["object"].get("message")))
                yield event["type"], event["object"]
        except (http.client.HTTPException, json.JSONDecodeError) as error:
            raise _incomplete_response(error) from error
        finally:
            connection.close()

    def close(self) -> None:
        """Close the connection. The next request opens a new one."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _request(self, method: str, uri: str, data: bytes | None, headers: dict[str, str]) -> bytes:
        """Return the body of a successful response.

        Retry once for a stale connection, once for a certificate, and a few times for a read that comes too early.
        """
        self._load_certificate()
        is_reused = self._connection is not None and self._connection.sock is not None
        try:
            response = self._exchange(method, uri, data, headers)
        except OSError as error:
            if not is_reused or isinstance(error, TimeoutError):
                raise
            response = self._exchange(method, uri, data, headers)  # the API server had closed an idle connection
        if response.status == HTTPStatus.UNAUTHORIZED:  # the certificate may have expired
            self._identity.mark_rejected(self._certificate_version)
            self._load_certificate()
            response = self._exchange(method, uri, data, headers)
        for delay_s in _RETRY_DELAYS_S:
            if method == "GET" and response.status == HTTPStatus.TOO_MANY_REQUESTS:
                time.sleep(delay_s)
                response = self._exchange(method, uri, data, headers)
        return response.checked()

    def _load_certificate(self) -> None:
        """Load the client certificate if it was renewed, and close the connection that used the old one.

        The API server checks the certificate's dates on every request, also on an open connection.
        """
        version = self._identity.renew_if_due()
        if version != self._certificate_version or self._context is None:
            self.close()
            context = ssl.create_default_context(cafile=self._authority)
            context.verify_flags |= ssl.VERIFY_X509_STRICT  # the default since Python 3.13
            context.load_cert_chain(self._identity.file)
            self._context = context
            self._certificate_version = version

    def _exchange(self, method: str, uri: str, data: bytes | None, headers: dict[str, str]) -> Response:
        before_request.get()()
        if self._connection is None:
            self._connection = Connection(self._server, self._context, self._timeout)
        return self._connection.exchange(method, uri, data, headers, limit=None)  # lists grow with the cluster


def get_object(api: Api, path: str, accept: str = "application/json") -> Json:
    """Return an object, or {} if it does not exist."""
    try:
        return dict(api.call("GET", path, accept=accept))
    except ApiError as error:
        if error.status != HTTPStatus.NOT_FOUND:
            raise
        return {}


def try_call(
    api: Api, method: str, path: str, body: Json | None = None, *, tolerated: Container[int] = (HTTPStatus.CONFLICT,)
) -> bool:
    """Send a request. Return False if it fails with a tolerated status: by default, if another writer was faster."""
    try:
        api.call(method, path, body)
    except ApiError as error:
        if error.status not in tolerated:
            raise
        return False
    return True


def _incomplete_response(error: Exception) -> OSError:
    return ConnectionError(
        f"the server closed the connection before its response was complete ({type(error).__name__})"
    )


def _message(body: bytes) -> str:
    """Return the message of a Kubernetes Status, or the beginning of any other response."""
    try:
        return str(json.loads(body)["message"])
    except (ValueError, KeyError, TypeError):
        return body[:200].decode("utf-8", "replace").strip() or "(empty response)"
