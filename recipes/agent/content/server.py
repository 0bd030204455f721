"""The HTTPS server of the content service: who is asking, what they may do, and how much at a time."""

from __future__ import annotations

import io
import json
import re
import socketserver
import ssl
import sys
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from enum import IntEnum
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, urlsplit

from ..protocol.daemons import CONTENT_PORT
from .client import parts_of
from .store import Rejected

_HANDSHAKE_S = 10
_IDLE_S = 60
_CODES = {401: "UNAUTHORIZED", 403: "DENIED", 404: "NAME_UNKNOWN", 413: "DENIED"}  # OCI distribution 1.1


class Rank(IntEnum):
    """Kinds of clients. Each may do what the ones before it may do."""

    ANYBODY = 0
    NODE = 1
    ADMINISTRATOR = 2
    CONTROL_PLANE = 3


class Route(NamedTuple):
    """A kind of request. pattern: matches "METHOD /path"; handle() gets the Request and the pattern's groups."""

    pattern: str
    rank: Rank
    handle: Callable[..., None]


class Slots:
    """A limit for all clients together, and for each address, so that one client cannot lock the others out."""

    def __init__(self, total: int, per_address: int) -> None:
        self._total = total
        self._per_address = per_address
        self._taken = Counter[str]()
        self._lock = threading.Lock()

    def take(self, address: str) -> bool:
        with self._lock:
            is_full = self._taken.total() >= self._total and address != "127.0.0.1"
            if is_full or self._taken[address] >= self._per_address:
                return False
            self._taken[address] += 1
            return True

    def release(self, address: str) -> None:
        with self._lock:
            self._taken[address] -= 1
            if not self._taken[address]:
                del self._taken[address]


class Server(socketserver.ThreadingTCPServer):
    """The server.

    admins, nodes: user names whose certificates count. Certificates cannot be revoked, so all others count as none.
    """

    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = 1024

    def __init__(
        self,
        address: str,
        context: ssl.SSLContext,
        routes: Sequence[Route],
        admins: Collection[str],
        nodes: Collection[str],
    ) -> None:
        self.routes = routes
        self._context = context
        self._connections = Slots(4096, 64)
        self.ranks = {("front-proxy-ca", "nodebake-content"): Rank.CONTROL_PLANE}  # (issuer, subject) -> rank
        self.ranks |= {("kubernetes-ca", name): Rank.ADMINISTRATOR for name in admins}
        self.ranks |= {("kubernetes-ca", name): Rank.NODE for name in nodes}
        super().__init__((address, CONTENT_PORT), Request)

    def verify_request(self, request: Any, client_address: Any) -> bool:
        return self._connections.take(client_address[0])

    def finish_request(self, request: Any, client_address: Any) -> None:
        try:
            request.settimeout(_HANDSHAKE_S)
            with self._context.wrap_socket(request, server_side=True) as connection:
                super().finish_request(connection, client_address)
        finally:
            self._connections.release(client_address[0])

    def handle_error(self, request: Any, client_address: Any) -> None:
        if not isinstance(sys.exception(), OSError):  # anybody on the network can cause those
            super().handle_error(request, client_address)


class _SmallRequest(io.RawIOBase):
    """The input of an untrusted client, who could otherwise send huge headers, or one byte in a minute."""

    def __init__(self, connection: ssl.SSLSocket) -> None:
        self._connection = connection
        self._left = 1 << 15
        self._end = time.monotonic() + _HANDSHAKE_S

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if self._left <= 0 or (seconds := self._end - time.monotonic()) <= 0:
            raise TimeoutError
        self._connection.settimeout(seconds)
        count = self._connection.recv_into(buffer)
        self._connection.settimeout(_IDLE_S)
        self._left -= count
        return count


class Request(BaseHTTPRequestHandler):
    """One request, and the means to answer it.

    user: the name in the client's certificate, if that counts
    body: the parts of the request's body
    """

    protocol_version = "HTTP/1.1"
    timeout = _IDLE_S
    disable_nagle_algorithm = True
    server: Server

    def setup(self) -> None:
        super().setup()
        certificate = self.connection.getpeercert() or {}
        issuer, subject = (_common_name(certificate.get(field, ())) for field in ("issuer", "subject"))
        self.rank = self.server.ranks.get((issuer, subject), Rank.ANYBODY)
        self.user = subject if self.rank else ""
        if self.rank < Rank.ADMINISTRATOR:
            self.rfile.close()
            self.rfile = io.BufferedReader(_SmallRequest(self.connection))

    def _dispatch(self) -> None:
        self.body = self._read_body()
        try:
            target = urlsplit(self.path)
            self.query = dict(parse_qsl(target.query))
            for route in self.server.routes:
                if match := re.fullmatch(route.pattern, f"{self.command} {target.path}"):
                    if self.rank < route.rank:
                        raise Rejected(403, f"this needs the certificate of a current {route.rank.name.lower()}")
                    route.handle(self, *match.groups())
                    return
            raise Rejected(404, "not found")
        except Rejected as error:
            self._reject(error.status, str(error))
        except FileNotFoundError:
            self._reject(404, "not found")
        except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
            self._reject(400, "the request is malformed")

    do_GET = do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = _dispatch

    def content(self, limit: int = 4 << 20) -> bytes:
        """Return the whole body. Raises Rejected if it has more bytes than the limit."""
        content = bytearray()
        for part in self.body:
            content += part
            if len(content) > limit:
                raise Rejected(413, "the request is too large")
        return bytes(content)

    def answer(self, status: int = 200, content: bytes = b"", headers: Mapping[str, str] = {}) -> None:
        self._begin(status, len(content), headers)
        if self.command != "HEAD":
            self.wfile.write(content)

    def answer_json(self, value: object) -> None:
        self.answer(200, json.dumps(value).encode(), {"Content-Type": "application/json"})

    def answer_file(self, path: Path, headers: Mapping[str, str] = {}) -> None:
        """Send a file, or its end if the client continues a download (RFC 9110, section 14)."""
        with path.open("rb") as file:
            wanted = re.fullmatch(r"bytes=(\d{1,15})-", self.headers.get("Range", ""))
            start = int(wanted[1]) if wanted else 0
            size = file.seek(0, 2)
            if start and start >= size:
                raise Rejected(416, "the file is shorter")
            extent = {"Content-Range": f"bytes {start}-{size - 1}/{size}"} if start else {}
            self._begin(206 if start else 200, size - file.seek(start), {**headers, **extent})
            if self.command != "HEAD":
                self.wfile.writelines(parts_of(file))

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing, because anybody on the network could fill the journal."""

    def _begin(self, status: int, length: int, headers: Mapping[str, str]) -> None:
        if self.rank >= Rank.ADMINISTRATOR:
            deque(self.body, maxlen=0)  # clients read the answer only after they have sent everything
        self.send_response_only(status)
        ending = {"Connection": "close"} if self.rank < Rank.ADMINISTRATOR or status >= 400 else {}
        for name, value in {"Content-Length": str(length), **headers, **ending}.items():
            self.send_header(name, value)
        self.end_headers()

    def _reject(self, status: int, message: str) -> None:
        errors = json.dumps({"errors": [{"code": _CODES.get(status, "UNKNOWN"), "message": message}]})
        self.answer(status, errors.encode(), {"Content-Type": "application/json"})

    def _read_body(self) -> Iterator[bytes]:
        if self.headers.get("Transfer-Encoding") != "chunked":
            yield from self._read(int(self.headers.get("Content-Length", 0)))
            return
        while (size := int(self.rfile.readline(64), 16)) > 0:
            yield from self._read(size)
            self.rfile.readline(2)
        self.rfile.readline(2)

    def _read(self, size: int) -> Iterator[bytes]:
        while size > 0:
            if not (part := self.rfile.read(min(size, 1 << 17))):
                raise ConnectionResetError
            size -= len(part)
            yield part


def _common_name(name: Any) -> str:
    return str(dict(pair for group in name for pair in group).get("commonName", ""))
