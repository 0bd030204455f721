"""The agent's client for the Kubernetes API.

Connection sends single requests, also to the health endpoints of daemons. Api adds what the controller needs in
addition: watches, and a client certificate that is renewed. Both are hand-written, because the agent uses only
Python's standard library.
"""

from __future__ import annotations

import http.client
import json
import socket
import ssl
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple, Protocol
from urllib.parse import urlencode, urlsplit

from ..protocol.errors import AgentError
from ..protocol.types import Json

MERGE = "application/merge-patch+json"
STRATEGIC_MERGE = "application/strategic-merge-patch+json"
APPLY = "application/apply-patch+yaml"  # JSON is valid YAML
# Request only the metadata of objects, so that this program never receives the contents of Secrets.
METADATA = "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io"
METADATA_LIST = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io"

_WATCHED = 540  # seconds after which the API server ends a watch
# Seconds without data after which a watch counts as broken. The API server sends a bookmark about every minute, so a
# longer silence means that the connection is dead, even if TCP has not noticed.
_SILENT = 100.0
_LARGEST = 16 << 20  # bytes; the API server stores no single object of this size


class ApiError(AgentError):
    """The API server returned an error.

    Attributes:
        status: HTTP status of the response.
    """

    def __init__(self, status: int, message: str) -> None:
        super().__init__(f"the API server returned HTTP {status}: {message}")
        self.status = status


def is_unavailable(error: Exception) -> bool:
    """Return True if the API server is overloaded or does not answer. Any other error concerns only one request."""
    return isinstance(error, OSError) or (isinstance(error, ApiError) and error.status in (429, 503))


class Response(NamedTuple):
    """An HTTP response. date: its header Date, or "" """

    status: int
    body: bytes = b""
    date: str = ""

    def checked(self) -> bytes:
        """Return the body. Raises ApiError if the status is an error."""
        if not 200 <= self.status < 300:
            raise ApiError(self.status, _message(self.body))
        return self.body


class Connection(http.client.HTTPConnection):
    """A connection for one thread. The first request opens it, and so does the first request after an error."""

    def __init__(self, server: str, context: ssl.SSLContext | None, seconds: float, *, name: str = "") -> None:
        """Store the settings.

        server: URL with host and port
        context: for TLS, or None for plain HTTP
        seconds: time limit for connecting, and for each part of an answer
        name: the name that the server's certificate must have, if it is not the host
        """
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
        target: str,
        data: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        *,
        limit: int | None = _LARGEST,
    ) -> Response:
        """Send a request, and return the answer, whatever its status.

        target: path and query
        limit: bytes after which the body is cut off, or None

        Raises OSError if the server does not answer.
        """
        try:
            self.request(method, target, data, headers or {})
            response = self.getresponse()
            return Response(response.status, response.read(limit), response.headers.get("Date", ""))
        except http.client.HTTPException as error:
            self.close()
            raise _broken(error) from error
        except OSError:
            self.close()
            raise


class ClientCertificate(Protocol):
    """A certificate that is renewed. file: certificate and key, PEM"""

    file: Path

    def renew_if_due(self) -> int:
        """Renew the certificate if it is due. Return a number that changes with each renewal."""

    def mark_rejected(self, version: int) -> None:
        """Report that the API server has rejected this version."""


class Api:
    """A client for one thread. It reuses its connection, and reconnects when the connection breaks."""

    def __init__(self, server: str, authority: Path, identity: ClientCertificate, answered: float = 30.0) -> None:
        """Check the URL. The first request opens the connection.

        server: URL of the API server, https://host:port
        authority: certificate of the CA that signed the API server's certificate
        identity: client certificate
        answered: seconds to wait for the connection, and for each part of an answer
        """
        parts = urlsplit(server)
        if parts.scheme != "https" or parts.hostname is None:
            raise ValueError(f"{server} is not an https:// URL")
        self._server = server
        self._authority = authority
        self._identity = identity
        self._answered = answered
        self._version = 0
        self._context: ssl.SSLContext | None = None
        self._kept: Connection | None = None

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
        """Send a request, and return the answer's JSON.

        kind: media type of the body
        accept: media type of the answer

        Raises ApiError if the API server returns an error, and OSError if it does not answer.
        """
        target = f"{path}?{urlencode(query)}" if query else path
        data = None if body is None else json.dumps(body).encode()
        return json.loads(self._answer(method, target, data, {"Accept": accept, "Content-Type": kind}))

    def items(self, path: str, *, accept: str = "application/json", **query: str) -> Iterator[Json]:
        """Yield the objects of a list, which is read in pages. Raises the same errors as call()."""
        while True:
            page = self.call("GET", path, query={**query, "limit": "500"}, accept=accept)
            yield from page["items"] or ()
            if not (following := page["metadata"].get("continue")):
                return
            query["continue"] = following

    def text(self, path: str) -> str:
        """Return an answer that is not JSON. Raises the same errors as call()."""
        return self._answer("GET", path, None, {}).decode()

    def ready(self) -> None:
        """Check that the API server is ready. Raises ApiError or OSError if it is not."""
        self._answer("GET", "/readyz", None, {})

    def _answer(self, method: str, target: str, data: bytes | None, headers: dict[str, str]) -> bytes:
        reused = self._fresh()
        try:
            answer = self._ask(method, target, data, headers)
        except TimeoutError:
            raise
        except OSError:
            if not reused:
                raise
            answer = self._ask(method, target, data, headers)  # the API server had closed an idle connection
        if answer.status == 401:  # the certificate may have expired: try once more with a new one
            self._identity.mark_rejected(self._version)
            self._fresh()
            answer = self._ask(method, target, data, headers)
        return answer.checked()

    def watch(self, path: str, query: Mapping[str, str], accept: str) -> Iterator[tuple[str, Json]]:
        """Yield (type, object) for each event until the API server ends the watch. Raises the same errors as call()."""
        asked = {**query, "watch": "true", "allowWatchBookmarks": "true", "timeoutSeconds": str(_WATCHED)}
        self._fresh()
        connection = Connection(self._server, self._context, _SILENT)
        try:
            connection.request("GET", f"{path}?{urlencode(asked)}", headers={"Accept": accept})
            response = connection.getresponse()
            if response.status != 200:
                if response.status == 401:
                    self._identity.mark_rejected(self._version)
                raise ApiError(response.status, _message(response.read()))
            for line in response:
                event = json.loads(line)
                if event["type"] == "ERROR":
                    raise ApiError(int(event["object"].get("code", 500)), str(event["object"].get("message")))
                yield event["type"], event["object"]
        except (http.client.HTTPException, json.JSONDecodeError) as error:
            raise _broken(error) from error
        finally:
            connection.close()

    def close(self) -> None:
        if self._kept is not None:
            self._kept.close()
            self._kept = None

    def _fresh(self) -> bool:
        """Load the client certificate if it was renewed, and close the connection that used the old one.

        The API server checks the certificate's dates on every request, also on an open connection. Returns True if an
        open connection is left.
        """
        version = self._identity.renew_if_due()
        if version != self._version or self._context is None:
            self.close()
            context = ssl.create_default_context(cafile=self._authority)
            context.verify_flags |= ssl.VERIFY_X509_STRICT  # the default since Python 3.13
            context.load_cert_chain(self._identity.file)
            self._context = context
            self._version = version
        return self._kept is not None and self._kept.sock is not None

    def _ask(self, method: str, target: str, data: bytes | None, headers: dict[str, str]) -> Response:
        self._kept = self._kept or Connection(self._server, self._context, self._answered)
        return self._kept.exchange(method, target, data, headers, limit=None)  # lists grow with the cluster


def _broken(error: Exception) -> OSError:
    return ConnectionError(f"the API server closed the connection during its answer ({type(error).__name__})")


def _message(answer: bytes) -> str:
    """Return the message of a Kubernetes Status, or the beginning of any other answer."""
    try:
        return str(json.loads(answer)["message"])
    except (ValueError, KeyError, TypeError):
        return answer[:200].decode("utf-8", "replace").strip() or "nothing"
