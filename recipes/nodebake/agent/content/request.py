"""Requests to the content service: routing, authorization, and answers."""

from __future__ import annotations

import json
import logging
import re
import ssl
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from enum import IntEnum
from http import HTTPStatus
from threading import Semaphore
from typing import IO, NamedTuple, cast
from urllib.parse import parse_qsl, urlsplit

from cheroot.server import HTTPRequest

from nodebake.protocol.images.image_archive import parts_at
from nodebake.protocol.images.image_files import Span

from ..host import https
from .store import RequestError, Store

log = logging.getLogger(__name__)

_READ_BYTES = 1 << 17
# Each download holds one part in memory. Large parts need less processor time, but thousands of them would not fit.
_SMALL_PART_BYTES = 16 << 10  # one TLS record
_LARGE_PART_BYTES = 512 << 10
_LARGE_PARTS = Semaphore(8)
_JSON = {"Content-Type": "application/json"}
_OCI_ERROR_CODES = {403: "DENIED", 404: "NAME_UNKNOWN", 413: "DENIED"}  # OCI distribution specification 1.1


class AccessLevel(IntEnum):
    """Kinds of clients. Each level includes the permissions of the lower levels."""

    ANYBODY = 0
    MACHINE = 1
    NODE = 2
    ADMINISTRATOR = 3
    CONTROL_PLANE = 4


class Peer(NamedTuple):
    """The client at the other end of a connection.

    Attributes:
        address: IP address.
        user: User name in the client certificate. Empty if the client has no certificate of a current user.
        access: What the client may do.
        refusal: Why an administrator's certificate gives no access, or None.
        machine: The name of the machine, if the client has a current kubelet certificate or machine certificate.
    """

    address: str
    user: str
    access: AccessLevel
    refusal: RequestError | None = None
    machine: str = ""

    def speaks_for(self, name: str) -> bool:
        """Return whether the client is this machine. A worker's machine certificate permits only downloads."""
        return self.user in (f"system:node:{name}", f"server:{name}")

    @property
    def is_trusted(self) -> bool:
        """Return whether the client may send large or slow requests, and occupy a thread between requests."""
        return self.access >= AccessLevel.ADMINISTRATOR


class Route(NamedTuple):
    """A kind of request.

    Attributes:
        pattern: Regular expression for "METHOD /path".
        access: The lowest level that may send this request.
        handle: Answers the request. Its arguments are the Request and the groups of the pattern.
    """

    pattern: str
    access: AccessLevel
    handle: Callable[..., None]


class Request:
    """One HTTP request, with methods to answer it.

    Args:
        http: The request as cheroot has parsed it.
        confirm_peer: Returns the client, with the rights that the client has at the time of the call.

    Attributes:
        peer: The client.
        method: GET, PUT and so on.
        path: Path of the URL, still percent-encoded.
        query: Parameters of the URL, name -> value.
        body: The parts of the body. They can be read only once.
    """

    def __init__(self, http: HTTPRequest, confirm_peer: Callable[[], Peer]) -> None:
        self._http = http
        self._confirm_peer = confirm_peer
        self._has_read_body = False
        uri = urlsplit(http.uri.decode("latin-1"))
        self.peer = confirm_peer()
        self.method: str = http.method.decode("latin-1")
        self.path: str = uri.path
        self.query: dict[str, str] = dict(parse_qsl(uri.query))
        self.body = self._read_body()

    def header(self, name: str) -> str:
        """Return the value of a header, or "" if the request does not have the header."""
        return https.header(self._http, name)

    @property
    def accepts_gzip(self) -> bool:
        """True if the client wants a whole body, and can decompress gzip (RFC 9110, section 12.5.3)."""
        codings = self.header("Accept-Encoding").lower().replace(" ", "").split(",")
        is_accepted = any(re.fullmatch(r"gzip(;q=[0.]*[1-9][\d.]*)?", coding) for coding in codings)
        return is_accepted and self.method == "GET" and not self.header("Range")

    def content(self, limit: int = 4 << 20) -> bytes:
        """Return the whole body.

        Raises:
            RequestError: The body has more than `limit` bytes, or the client has lost its rights meanwhile.
        """
        content = bytearray()
        for part in self.body:
            content += part
            if len(content) > limit:
                raise RequestError(
                    HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
                    f"cannot accept the HTTP request: its body is larger than {limit} bytes",
                )
        if refusal := self._confirm_peer().refusal:  # a client can take days to send a body
            raise refusal
        return bytes(content)

    def answer(self, status: int = HTTPStatus.OK, content: bytes = b"", headers: Mapping[str, str] = {}) -> None:
        self._send(status, headers, len(content), [content])

    def take_connection(self) -> ssl.SSLSocket:
        """Confirm the request, and return its connection for another protocol. The client must wait for this answer."""
        self._http.close_connection = True
        self.answer()
        return cast(ssl.SSLSocket, self._http.conn.socket)

    def answer_json(self, value: object) -> None:
        self.answer(HTTPStatus.OK, json.dumps(value).encode(), _JSON)

    def answer_error(self, status: int, message: str) -> None:
        """Send an error in the format of the OCI distribution specification."""
        error = {"code": _OCI_ERROR_CODES.get(status, "UNKNOWN"), "message": message}
        self.answer(status, json.dumps({"errors": [error]}).encode(), _JSON)

    def answer_blob(self, store: Store, digest: str, headers: Mapping[str, str] = {}, *, verify: bool = True) -> None:
        """Send a blob, or its end if the client resumes a download (RFC 9110, section 14).

        Args:
            store: The store that has the blob.
            digest: SHA-256 of the blob, in hex.
            headers: Further headers of the answer.
            verify: Check the digest while the whole blob is sent. A damaged blob is deleted, and not sent to its end.
        """
        size = store.path(digest).stat().st_size
        if verify and not self._first_byte():
            with self._part_size() as part_bytes:
                parts = store.read(digest, part_bytes)
                # A small blob is read before the headers are sent, so that the client learns what is wrong.
                self._send(HTTPStatus.OK, headers, size, list(parts) if size <= part_bytes else parts)
        else:
            with store.path(digest).open("rb") as file:
                self.answer_span(file, Span(0, size), headers)

    def answer_span(self, file: IO[bytes], span: Span, headers: Mapping[str, str]) -> None:
        """Send a blob that is a part of a file, or its end if the client resumes a download."""
        start = self._first_byte()
        status = HTTPStatus.OK
        if start:
            if start >= span.size:
                raise RequestError(
                    HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE,
                    f"cannot resume the download at byte {start}: the file has only {span.size} bytes",
                )
            status = HTTPStatus.PARTIAL_CONTENT
            headers = {**headers, "Content-Range": f"bytes {start}-{span.size - 1}/{span.size}"}
        rest = Span(span.offset + start, span.size - start)
        with self._part_size() as part_bytes:
            self._send(status, headers, rest.size, parts_at(file, rest, part_bytes))

    @contextmanager
    def _part_size(self) -> Iterator[int]:
        """Yield the number of bytes that a download may read at once."""
        is_large = _LARGE_PARTS.acquire(blocking=False)
        try:
            part_bytes = _LARGE_PART_BYTES if is_large else _SMALL_PART_BYTES
            https.limit_send_queue(self._http, part_bytes // 2)
            yield part_bytes
        finally:
            if is_large:
                _LARGE_PARTS.release()

    def _first_byte(self) -> int:
        byte_range = re.fullmatch(r"bytes=(\d{1,15})-", self.header("Range"))
        return int(byte_range[1]) if byte_range else 0

    def _send(self, status: int, headers: Mapping[str, str], length: int, parts: Iterable[bytes]) -> None:
        http = self._http
        log.debug("answering %s %s from %s with HTTP status %d", self.method, self.path, self.peer.address, status)
        if self.peer.is_trusted:
            for _ in self.body:  # clients read the answer only after they have sent everything
                pass
        # A node keeps its connection after a report, but not after a download, whose handler reads no body.
        may_continue = self.peer.access >= AccessLevel.NODE and self._has_read_body
        if not may_continue or status >= HTTPStatus.BAD_REQUEST:
            http.close_connection = True  # also keeps cheroot from reading the rest of the body
        https.send_headers(http, status, headers, length)
        if self.method == "HEAD":
            return
        try:
            for part in parts:
                http.write(part)
        except (RequestError, FileNotFoundError) as error:  # an error answer would become a part of this body
            raise ConnectionAbortedError(str(error)) from error

    def _read_body(self) -> Iterator[bytes]:
        reader = self._http.rfile
        while part := reader.read(_READ_BYTES):
            yield part
        if self._http.chunked_read:
            for _ in reader.read_trailer_lines():  # otherwise the next request would begin with them
                pass
        elif reader.remaining:
            raise ConnectionResetError("the client closed the connection before the end of the body")
        self._has_read_body = True


def dispatch(request: Request, routes: Iterable[Route]) -> None:
    """Answer a request through the first route that matches and that the client may use, or answer with an error."""
    try:
        _route(request, routes)
    except RequestError as error:
        request.answer_error(error.status, str(error))
    except FileNotFoundError:
        message = "this control plane has no copy of the requested payload or image layer. Try another control plane"
        request.answer_error(HTTPStatus.NOT_FOUND, message)
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
        log.debug("cannot parse the request %s %s", request.method, request.path, exc_info=True)
        request.answer_error(HTTPStatus.BAD_REQUEST, "cannot parse the HTTP request: its content is malformed")
    except OSError:
        raise  # not logged, because anybody on the network can break a connection
    except Exception:
        log.exception(
            "cannot answer the HTTP request %s %s because of a bug in Nodebake. The service continues. Report this:",
            request.method,
            request.path,
        )
        raise


def _route(request: Request, routes: Iterable[Route]) -> None:
    refusal = RequestError(HTTPStatus.NOT_FOUND, "nodebake-content does not support this HTTP method and URL")
    for route in routes:
        match = re.fullmatch(route.pattern, f"{request.method} {request.path}")
        if match is None:
            continue
        if request.peer.access < route.access:
            user = route.access.name.lower().replace("_", " ")
            refusal = request.peer.refusal or RequestError(
                HTTPStatus.FORBIDDEN,
                f"access denied: this request needs the client certificate of a current {user} of the cluster",
            )
            continue
        route.handle(request, *match.groups())
        return
    raise refusal
