"""Let a node's restic use one claim's repository, for the duration of one job.

The gateway speaks restic's REST protocol, version 2 (https://restic.readthedocs.io/en/stable/100_references.html).
The node is untrusted. It may read the repository, add data, indexes and snapshots, and add and remove its own locks.
`rclone serve restic --append-only` is not enough: in version 1.60 it accepts any name, and counts no bytes.
"""

from __future__ import annotations

import json
import logging
import re
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from typing import Any, cast

from nodebake.protocol.errors import AgentError

from ..backup_store import repository_files
from ..backup_store.repository import REMEDY, Repository, RepositoryError
from ..backup_store.repository_files import Disconnected, Storage
from ..etcd import watchdog
from ..host.log import printable
from ..volumes import tar_stream, tunnel
from ..volumes.calls import Access

log = logging.getLogger(__name__)

OUTAGE_S = 180.0  # for which a bucket may fail
_UNLOCK_S = 15
_FILE = re.compile(r"/(data|index|keys|locks|snapshots)/([0-9a-f]{64})")
_DIRECTORY = re.compile(r"/(data|index|keys|locks|snapshots)/")
_MAX_BYTES = {"data": 256 << 20, "index": 64 << 20, "snapshots": 1 << 16, "locks": 1 << 12}  # of one new file
_MAX_SNAPSHOTS = 16  # for one job, and the same for its locks
_LISTING = "application/vnd.x.restic.rest.v2"


class _Refusal(Exception):
    """A request gets this HTTP status, after which restic does not try again."""

    def __init__(self, status: HTTPStatus) -> None:
        self.status = status


class Gateway:
    """The state of a job's gateway.

    Attributes:
        moved: The bytes that were read and written.
        snapshots: The IDs of the snapshots that the node has added.
        fault: Why the job cannot succeed, or None.
    """

    def __init__(self, repository: Repository, files: Storage, admit: Callable[[int], None] | None) -> None:
        self._repository = repository
        self._files = files
        self._admit = admit
        self._admitting = threading.Lock()
        self._locks: set[str] = set()
        self._failing_since: dict[str, float] = {}  # by method, because a full bucket can still be read
        self.moved = 0
        self.snapshots: set[str] = set()
        self.fault: AgentError | None = None

    def serve(self, connection: socket.socket) -> None:
        """Answer the requests of one connection."""
        _Handler(connection, ("", 0), cast(Any, self))

    def answer(self, request: _Handler) -> None:
        """Answer one request."""
        try:
            if self.fault:
                raise _Refusal(HTTPStatus.FORBIDDEN)
            self._route(request)
            self._failing_since.pop(request.command, None)
        except _Refusal as refusal:
            request.fail(refusal.status)
        except Disconnected:
            request.close_connection = True
        except (AgentError, OSError) as error:
            self._note_failure(request.command, error)
            request.fail(HTTPStatus.FORBIDDEN if self.fault else HTTPStatus.SERVICE_UNAVAILABLE)

    def remove_locks(self) -> None:
        """Delete the locks of a restic that was killed. The next run does so too, if the target has failed."""
        if not self._failing_since:
            with suppress(AgentError, OSError):
                for name in self._locks.copy():
                    watchdog.call(partial(self._files.remove, name), _UNLOCK_S)

    def _route(self, request: _Handler) -> None:
        if request.command == "GET" and (directory := _DIRECTORY.fullmatch(request.path)):
            entries = self._files.listing(directory[1]).items()
            body = json.dumps([{"name": name.rpartition("/")[2], "size": size} for name, size in entries]).encode()
            request.reply(HTTPStatus.OK, len(body), {"Content-Type": _LISTING}, body)
            return
        kind, name = _locate(request.path)
        if request.command == "POST":
            self._add(request, kind, name)
        elif request.command == "DELETE":
            self._remove(request, name)
        else:
            self._send(request, name)

    def _send(self, request: _Handler, name: str) -> None:
        size = self._files.size(name)
        if size is None and name == "config":
            raise FileNotFoundError("its file config is missing")
        if size is None:
            raise _Refusal(HTTPStatus.NOT_FOUND)
        span = re.fullmatch(r"bytes=(\d{1,15})-(\d{0,15})", request.headers.get("Range", "bytes=0-"))
        if not span or int(span[1]) > (end := min(size, int(span[2] or size) + 1)):
            raise _Refusal(HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE)
        missing = end - int(span[1])
        request.reply(HTTPStatus.OK if missing == size else HTTPStatus.PARTIAL_CONTENT, missing)
        if request.command == "GET" and missing:
            for count in self._files.send(name, int(span[1]), missing, request.connection):
                missing -= count
                self.moved += count
            if missing:
                raise AgentError(f"{name} is shorter than its listed size")

    def _add(self, request: _Handler, kind: str, name: str) -> None:
        length = request.unread
        if not self._admit or not 0 < length <= _MAX_BYTES.get(kind, 0):
            raise _Refusal(HTTPStatus.FORBIDDEN)
        if max(len(self._locks), len(self.snapshots)) >= _MAX_SNAPSHOTS:
            raise _Refusal(HTTPStatus.FORBIDDEN)
        try:
            with self._admitting:
                self._admit(length)
        except AgentError as error:
            self.fault = self.fault or error
            raise _Refusal(HTTPStatus.FORBIDDEN) from None
        is_new = self._files.size(name) is None  # restic repeats a request whose answer was lost
        self._files.add(name, request.body())
        if kind == "locks" and is_new:
            self._locks.add(name)
        elif kind == "snapshots" and is_new:
            self.snapshots.add(name.rpartition("/")[2])
        if kind != "locks":  # a restic that hangs still renews its lock
            self.moved += length
        request.reply(HTTPStatus.OK)

    def _remove(self, request: _Handler, name: str) -> None:
        if name not in self._locks:
            raise _Refusal(HTTPStatus.FORBIDDEN)
        self._files.remove(name)
        self._locks.discard(name)
        request.reply(HTTPStatus.OK)

    def _note_failure(self, method: str, error: AgentError | OSError) -> None:
        """Give up at once for a disk. For a bucket, restic tries again until the outage has lasted too long."""
        log.debug("the target has failed: %s", error)
        since = self._failing_since.setdefault(method, time.monotonic())
        if isinstance(error, OSError) or time.monotonic() - since > OUTAGE_S:
            self.fault = self.fault or _unusable(self._repository, error)


@contextmanager
def opened(repository: Repository, node: str, admit: Callable[[int], None] | None) -> Iterator[tuple[Gateway, Access]]:
    """Run a gateway for a node.

    Args:
        repository: The repository, which must belong to one claim, because the node gets its password.
        node: The name of the node.
        admit: Gets the size of each new file, and raises AgentError to end the job. Without it, the node can only read.
    """
    target = repository.target
    with repository_files.opened(target, repository.name, is_writable=admit is not None) as files:
        gateway = Gateway(repository, files, admit)
        try:
            with tunnel.opened(target.system, node, gateway.serve) as route:
                yield gateway, Access(route, repository.password)
        finally:
            gateway.remove_locks()


def _unusable(repository: Repository, error: AgentError | OSError) -> RepositoryError:
    reason = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
    return RepositoryError(f"cannot use the repository {repository.name}: {printable(reason, 500)}", REMEDY)


def _locate(path: str) -> tuple[str, str]:
    """Return the kind of a file, and its name in the repository."""
    if path == "/config":
        return "config", "config"
    if not (match := _FILE.fullmatch(path)):
        raise _Refusal(HTTPStatus.FORBIDDEN)
    kind, file = match.groups()
    return kind, f"data/{file[:2]}/{file}" if kind == "data" else f"{kind}/{file}"


class _Handler(BaseHTTPRequestHandler):
    """One connection. Its `server` is the Gateway."""

    protocol_version = "HTTP/1.1"
    unread = 0  # bytes of the request's body
    _has_replied = False

    def do_GET(self) -> None:
        self._has_replied = False
        length = self.headers.get("Content-Length", "")
        self.unread = int(length) if re.fullmatch("[0-9]{1,12}", length) else 0
        cast(Gateway, self.server).answer(self)

    do_HEAD = do_POST = do_DELETE = do_GET

    def body(self) -> Iterator[bytes]:
        """Yield the body of the request, or raise Disconnected."""
        while self.unread:
            try:
                chunk = self.rfile.read(min(self.unread, tar_stream.CHUNK_BYTES))
            except OSError as error:
                raise Disconnected from error
            if not chunk:
                raise Disconnected
            self.unread -= len(chunk)
            yield chunk

    def reply(
        self, status: HTTPStatus, length: int = 0, headers: dict[str, str] | None = None, body: bytes = b""
    ) -> None:
        """Begin the answer, or raise Disconnected."""
        self._has_replied = True
        try:
            self.send_response_only(status)
            for name, value in {"Content-Length": str(length), **(headers or {})}.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)
        except OSError as error:
            raise Disconnected from error

    def fail(self, status: HTTPStatus) -> None:
        """Send an error if the answer has not begun, and end the connection."""
        self.close_connection = True
        if not self._has_replied:
            with suppress(Disconnected):
                for _ in self.body():  # otherwise restic would see only a broken connection, and try again
                    pass
                self.reply(status, headers={"Connection": "close"})

    def log_message(self, format: str, *arguments: Any) -> None:
        log.debug("%s", printable(format % arguments))
