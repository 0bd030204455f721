"""The client for the content service of one control plane."""

from __future__ import annotations

import copy
import http.client
import json
import logging
import ssl
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import IO, Any

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.machine.daemons import CONTENT_PORT

from ..host.connections import has_expired
from ..kube.client import Connection
from .index import parse_entries

log = logging.getLogger(__name__)

_CONNECT_TIMEOUT_S = 3.0
_MAX_ANSWER_BYTES = 256 << 20  # the node files of 5,000 machines are much smaller
_SLOWEST_COPY = 2e6  # bytes per second


class ContentError(AgentError, OSError):
    """The content service does not answer, or rejects a request."""


class NotFoundError(ContentError):
    """The content service does not have what the request names."""


def parts_of(file: IO[bytes], part_bytes: int = 1 << 20) -> Iterator[bytes]:
    """Return the rest of a file in parts."""
    return iter(partial(file.read, part_bytes), b"")


def client_context(*certificate: str | Path, authority: str | Path = paths.CONTENT_CA) -> ssl.SSLContext:
    """Return a TLS context for a client of the content service.

    Args:
        certificate: The files with the client's certificate and key: two files, one file with both, or none.
        authority: The file with the CA that has signed the service's certificate.
    """
    context = ssl.create_default_context(cafile=authority)
    if certificate:
        context.load_cert_chain(certificate[0], certificate[-1])
    return context


def local_client(timeout_s: float = 3600) -> Client:
    """Return a client with all permissions for the service on this control plane. Only root can read its key."""
    return Client("127.0.0.1", client_context(paths.CONTENT_CERTIFICATE, paths.CONTENT_KEY), timeout_s)


class Client:
    """A client that is thread-safe, except for poll() and close(). All methods raise ContentError if a request fails.

    Args:
        address: IP address of the control plane.
        context: The TLS context, with the client's certificate if it has one.
        timeout_s: Seconds to wait for each part of an answer.
        token: Bootstrap token of a worker. The context must verify the control plane.
    """

    def __init__(self, address: str, context: ssl.SSLContext, timeout_s: float, token: str = "") -> None:
        self.address = address
        self.context = context
        self._timeout_s = timeout_s
        self.headers = {"Authorization": f"Bearer {token}"} if token else {}
        self._url = f"https://{address}:{CONTENT_PORT}"
        self._kept: Connection | None = None

    def waiting_for(self, size: int) -> Client:
        """Return a client for requests that the service answers only after it has copied `size` bytes."""
        patient = copy.copy(self)
        patient._timeout_s += size / _SLOWEST_COPY
        return patient

    def stream(self, method: str, path: str, body: bytes | Iterable[bytes] | None = None) -> Iterator[bytes]:
        """Send a request, and yield the parts of the answer."""
        with self._reporting_errors(), closing(self._connect()) as connection:
            yield from self._parts(self._request(connection, method, path, body))

    def send(self, method: str, path: str, body: bytes | Iterable[bytes] | None = None) -> bytes:
        """Send a request, and return the whole answer."""
        return self._join(self.stream(method, path, body))

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Send JSON, and return the answer's JSON."""
        return json.loads(self.send(method, path, json.dumps(body).encode()) or "null")

    def poll(self, path: str, body: object = None, method: str = "POST") -> Any:
        """Like call(), but keep the connection if the service allows that. The request may arrive twice."""
        try:
            with self._reporting_errors(), self._send_on_kept(method, path, json.dumps(body).encode()) as response:
                answer = self._join(self._parts(response))
        except ContentError:
            self.close()  # otherwise the next request could get a late answer to this request
            raise
        return json.loads(answer or "null")

    def close(self) -> None:
        """Close the connection that poll() has kept."""
        if self._kept:
            self._kept.close()

    def stored_blobs(self) -> set[str]:
        """Return the digests that a new entry may list without an upload. The store refuses a lost blob."""
        if self._lost_blobs():
            self.send("POST", "/entries")  # copies them if another control plane has them
        entries = parse_entries(self.send("GET", "/entries"))
        return {digest for entry in entries.values() for digest in entry.blobs} - self._lost_blobs()

    def _lost_blobs(self) -> set[str]:
        return set(self.call("GET", "/usage")["lost_blobs"])

    def _send_on_kept(self, method: str, path: str, body: bytes) -> http.client.HTTPResponse:
        try:
            if self._kept and isinstance(self._kept.sock, ssl.SSLSocket) and not has_expired(self._kept.sock):
                return self._request(self._kept, method, path, body)
        except OSError as error:
            if isinstance(error, TimeoutError) and not error.errno:  # with an errno, TCP's keepalive gave up earlier
                raise
            log.debug("the kept connection to %s has ended: %s", self.address, error)
        self.close()
        self._kept = self._connect()
        return self._request(self._kept, method, path, body)

    def _connect(self) -> Connection:
        connection = Connection(self._url, self.context, _CONNECT_TIMEOUT_S)
        connection.connect()
        connection.sock.settimeout(self._timeout_s)
        return connection

    def _request(
        self, connection: Connection, method: str, path: str, body: bytes | Iterable[bytes] | None
    ) -> http.client.HTTPResponse:
        log.debug("sending the request %s %s%s", method, self._url, path)
        connection.request(method, path, body, self.headers)
        return connection.getresponse()

    def _parts(self, response: http.client.HTTPResponse) -> Iterator[bytes]:
        if response.status >= HTTPStatus.MULTIPLE_CHOICES:
            message = self._error_message(response)
            raise NotFoundError(message) if response.status == HTTPStatus.NOT_FOUND else ContentError(message)
        yield from parts_of(response)
        if response.length:  # read() does not report that the connection was closed too early
            raise http.client.IncompleteRead(b"", response.length)

    def _join(self, parts: Iterable[bytes]) -> bytes:
        """Return a whole answer. Its size is limited, because some peers are not verified."""
        answer = bytearray()
        for part in parts:
            answer += part
            if len(answer) > _MAX_ANSWER_BYTES:
                raise ContentError(f"cannot read the response from the control plane {self.address}: it is too large")
        return bytes(answer)

    @contextmanager
    def _reporting_errors(self) -> Iterator[None]:
        try:
            yield
        except ContentError:
            raise
        except (OSError, http.client.HTTPException, ValueError) as error:
            raise ContentError(
                f"nodebake-content on the control plane {self.address} does not answer: {error}"
            ) from error

    def _error_message(self, response: http.client.HTTPResponse) -> str:
        try:
            return str(json.loads(response.read(1 << 16))["errors"][0]["message"])
        except (ValueError, LookupError, TypeError):  # errors of the HTTP server itself have no JSON
            return (
                f"nodebake-content on the control plane {self.address} cannot process the request:"
                f" HTTP status {response.status}"
            )
