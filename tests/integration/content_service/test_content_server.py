"""Test the limits of the content service's HTTPS server with real sockets. Anybody on the network can reach it."""

import gc
import hashlib
import http.client
import logging
import os
import resource
import socket
import ssl
import struct
import threading
import time
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from http import HTTPStatus
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.content.client import client_context
from nodebake.agent.content.request import AccessLevel, Request, Route
from nodebake.agent.content.server import ContentServer, tls_context
from nodebake.agent.content.store import RequestError
from nodebake.agent.host.connections import Limits
from nodebake.builder.credentials.profiles import CONTENT_CA, PKI
from nodebake.protocol.machine.daemons import CONTENT_PORT
from tests.support import samples
from tests.support.content_service.content import certificate, client, serving
from tests.support.kubernetes.plane import eventually
from tests.support.machines.layout import Layout, on_loopback

ADMIN = "nodebake:admin:alice:1"
NODE = "system:node:worker-1"
GET = b"GET /healthz HTTP/1.1\r\nHost: test\r\n\r\n"
POST = b"POST /digest HTTP/1.1\r\nHost: test\r\n"
CHUNKED = POST + b"Transfer-Encoding: chunked\r\n\r\n"
PATIENCE_S = 60
LIMITS = Limits(handshake_s=600, untrusted_request_s=600, idle_s=600)  # only a time limit that a test sets can expire


def answer_digest(request: Request) -> None:
    digest = hashlib.sha256()
    for part in request.body:
        digest.update(part)
    request.answer(200, digest.digest())


def answer_late(request: Request) -> None:
    time.sleep(1)
    request.answer()


def fail(request: Request) -> None:
    raise ZeroDivisionError


ROUTES = [
    Route("GET /healthz", AccessLevel.ANYBODY, Request.answer),
    Route("GET /large", AccessLevel.ANYBODY, lambda request: request.answer(200, bytes(32 << 20))),
    Route("GET /late", AccessLevel.ANYBODY, answer_late),
    Route("GET /bug", AccessLevel.ANYBODY, fail),
    Route("POST /digest", AccessLevel.ANYBODY, answer_digest),
    Route("POST /small", AccessLevel.ANYBODY, lambda request: request.answer(200, request.content(10))),
    Route("POST /private", AccessLevel.CONTROL_PLANE, Request.answer),
    Route("POST /push", AccessLevel.ADMINISTRATOR, lambda request: request.answer(200, request.content())),
    Route("DELETE /push", AccessLevel.ADMINISTRATOR, Request.answer),
]


class Clients:
    """Opens connections to one server, and closes them at the end of a test."""

    def __init__(self, plane: Layout, port: int, stack: ExitStack) -> None:
        self._plane = plane
        self._port = port
        self._stack = stack

    def tcp(self, source: str = "127.0.9.1") -> socket.socket:
        address = (str(self._plane.node.address), self._port)
        return self._stack.enter_context(socket.create_connection(address, PATIENCE_S, (source, 0)))

    def tls(self, user: str = "", source: str = "127.0.9.1") -> ssl.SSLSocket:
        files = [certificate(self._plane, user)] if user else []
        context = client_context(*files, authority=self._plane.path(CONTENT_CA))
        connection = context.wrap_socket(self.tcp(source), server_hostname=str(self._plane.node.address))
        return self._stack.enter_context(connection)

    def authenticated(self, source: str = "127.0.9.1") -> ssl.SSLSocket:
        """Return an idle connection whose user the server has recognized."""
        connection = self.tls(ADMIN, source)
        assert exchange(connection, GET)[0] == 200
        return connection

    def is_served(self, source: str = "127.0.9.1") -> bool:
        try:
            return exchange(self.tls(source=source), GET)[0] == 200
        except OSError:
            return False


Start = Callable[..., Clients]


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Layout:
    folder = tmp_path_factory.mktemp("content-server")
    cluster = on_loopback(samples.ha())
    return Layout(folder / "plane", cluster, cluster.control_planes[0], folder)


class Administrators:
    """A stand-in for the API server. confirmations: how often it has confirmed an administrator"""

    def __init__(self) -> None:
        self.names = {ADMIN}
        self.confirmations = 0

    def check(self, user: str) -> None:
        if user not in self.names:
            raise RequestError(HTTPStatus.FORBIDDEN, "revoked")
        self.confirmations += 1


@pytest.fixture
def administrators() -> Administrators:
    return Administrators()


@pytest.fixture
def start(plane: Layout, administrators: Administrators) -> Iterator[Start]:
    """A function that starts a server in this process. Its keyword arguments replace fields of LIMITS."""
    with ExitStack() as stack:

        def start_server(**limits: int) -> Clients:
            authorities = [plane.path(CONTENT_CA), plane.path(f"{PKI}/kubernetes-ca.crt")]
            context = tls_context(plane.path(f"{PKI}/content.crt"), plane.path(f"{PKI}/content.key"), authorities)
            address = (str(plane.node.address), 0)
            nodes = Mock(has_node=lambda user: user == NODE)
            server = ContentServer(address, context, ROUTES, administrators.check, nodes, replace(LIMITS, **limits))
            server.prepare()
            threading.Thread(target=server.serve, daemon=True).start()
            stack.callback(server.stop)
            return Clients(plane, int(server.bind_addr[1]), stack)

        yield start_server


def exchange(connection: socket.socket, request: bytes) -> tuple[int, bytes]:
    """Send a request. Return the status and the body of the answer, or 0 if the server only closes the connection."""
    try:
        connection.sendall(request)
        with http.client.HTTPResponse(connection) as response:
            response.begin()
            return response.status, response.read()
    except ConnectionError, ssl.SSLError:
        return 0, b""


def read_until_closed(connection: socket.socket) -> bytes:
    """Return what the server sends before it closes the connection. A connection that stays open fails the test."""
    received = bytearray()
    with suppress(ConnectionError, ssl.SSLError):
        while part := connection.recv(1 << 20):
            received += part
    return bytes(received)


def chunk(content: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(content), content)


# ---- connections


@pytest.mark.slow
def test_silent_clients_do_not_delay_others(start: Start) -> None:
    clients = start()
    for number in range(100):
        clients.tcp(f"127.0.8.{number + 1}")
        clients.tls(source=f"127.0.8.{number + 1}").sendall(b"GET /hea")
    assert clients.is_served()


def test_one_address_gets_64_connections(start: Start) -> None:
    clients = start()
    connections = [clients.authenticated() for _ in range(64)]
    assert not clients.is_served()
    assert clients.is_served("127.0.9.2")
    connections[0].close()
    eventually(clients.is_served, "a closed connection no longer counts")


@pytest.mark.parametrize("limit", ["connections", "connections_per_address"])
@pytest.mark.parametrize("has_handshake", [False, True])
def test_anonymous_connections_give_way_to_a_node(start: Start, limit: str, *, has_handshake: bool) -> None:
    clients = start(**{limit: 3})
    administrator = clients.authenticated()
    idle = [clients.tls() if has_handshake else clients.tcp() for _ in range(2)]
    assert exchange(clients.tls(NODE), GET)[0] == 200
    assert read_until_closed(idle[0]) == b""
    assert exchange(administrator, GET)[0] == 200


def test_one_user_cannot_fill_the_server_from_many_addresses(start: Start) -> None:
    clients = start(connections=3, connections_per_address=2)
    for number in (1, 2, 3):
        clients.authenticated(f"127.0.8.{number}")
    assert exchange(clients.tls(NODE), GET)[0] == 200


def test_a_full_server_accepts_only_its_own_machine(start: Start) -> None:
    clients = start(connections=3)
    connections = [clients.authenticated(f"127.0.8.{number}") for number in (1, 2, 3)]
    assert not clients.is_served()
    assert clients.is_served("127.0.0.1")
    connections[0].close()
    eventually(clients.is_served, "a closed connection no longer counts")


@pytest.mark.slow
def test_the_server_holds_more_connections_than_select_can(start: Start) -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 4096), limits[1]))
    clients = start()
    for number in range(1100):
        clients.tcp(f"127.0.8.{number % 50 + 1}")
    eventually(clients.is_served, "the server has accepted all waiting connections, and serves another")


# ---- time limits


def test_the_handshake_has_a_time_limit(start: Start) -> None:
    assert read_until_closed(start(handshake_s=1).tcp()) == b""


@pytest.mark.parametrize("beginning", [b"GET /healthz HTTP/1.1\r\nSlow: ", POST + b"Content-Length: 999\r\n\r\n"])
def test_an_untrusted_client_cannot_send_slowly(start: Start, beginning: bytes) -> None:
    connection = start(untrusted_request_s=1).tls(NODE)
    connection.sendall(beginning)
    with pytest.raises((ConnectionError, ssl.SSLError)):
        for _ in range(PATIENCE_S * 10):
            connection.sendall(b"x")
            time.sleep(0.1)


def test_an_administrator_may_send_slowly(start: Start) -> None:
    connection = start(untrusted_request_s=1).tls(ADMIN)
    connection.sendall(GET[:5])
    time.sleep(1.5)
    assert exchange(connection, GET[5:])[0] == 200


@pytest.mark.slow
def test_an_administrator_may_not_stay_idle(start: Start) -> None:
    """This limit replaces the limit of the handshake."""
    connection = start(idle_s=3).tls(ADMIN)
    assert exchange(connection, GET)[0] == 200
    assert b"200" not in read_until_closed(connection)


@pytest.mark.slow
def test_a_client_that_does_not_read_loses_its_connection(start: Start) -> None:
    clients = start(idle_s=3, connections_per_address=1)
    connection = clients.authenticated()
    connection.sendall(b"GET /large HTTP/1.1\r\n\r\n")
    assert not clients.is_served()
    eventually(clients.is_served, "the server closes the stalled connection")
    assert len(read_until_closed(connection)) < 32 << 20


def test_only_administrators_keep_their_connection_after_a_download(start: Start) -> None:
    clients = start()
    for user, second_status in ((ADMIN, 200), (NODE, 0), ("", 0)):
        connection = clients.tls(user)
        assert exchange(connection, GET)[0] == 200
        assert exchange(connection, GET)[0] == second_status


# ---- sizes


@pytest.mark.parametrize(
    "request_of",
    [
        lambda data: b"GET /healthz?%b HTTP/1.1\r\n\r\n" % data,
        lambda data: b"GET /healthz HTTP/1.1\r\nLarge: %b\r\n\r\n" % data,
        lambda data: POST + b"Content-Length: %d\r\n\r\n%b" % (len(data), data),
        lambda data: CHUNKED + chunk(data) + chunk(b""),
    ],
    ids=["target", "header", "body", "chunk"],
)
def test_an_untrusted_request_has_a_size_limit(start: Start, request_of: Callable[[bytes], bytes]) -> None:
    clients = start()
    assert exchange(clients.tls(NODE), request_of(b"x" * 30_000))[0] == 200
    assert exchange(clients.tls(NODE), request_of(b"x" * 50_000))[0] != 200


@pytest.mark.parametrize(("count", "status"), [(90, 200), (110, 400)])
def test_the_number_of_headers_is_limited(start: Start, count: int, status: int) -> None:
    headers = b"".join(b"H%d: x\r\n" % number for number in range(count))
    assert exchange(start().tls(NODE), POST + headers + b"Content-Length: 0\r\n\r\n")[0] == status


@pytest.mark.parametrize("beginning", [b"GET /", POST + b"Large: ", CHUNKED, CHUNKED + b"0\r\n"])
def test_an_administrator_cannot_send_an_endless_line(start: Start, beginning: bytes) -> None:
    connection = start().tls(ADMIN)
    with pytest.raises((ConnectionError, ssl.SSLError)):
        connection.sendall(beginning + b"0" * (64 << 20))


@pytest.mark.parametrize("user", ["", ADMIN])
def test_the_size_of_a_chunk_does_not_decide_how_much_memory_is_used(start: Start, user: str) -> None:
    connection = start(idle_s=1, untrusted_request_s=1).tls(user)
    tracemalloc.start()
    try:
        assert exchange(connection, CHUNKED + b"40000000\r\nx")[0] != 200
        assert tracemalloc.get_traced_memory()[1] < 32 << 20
    finally:
        tracemalloc.stop()


def test_a_handler_limits_the_body(start: Start) -> None:
    clients = start()
    head = b"POST /small HTTP/1.1\r\nContent-Length: %d\r\n\r\n"
    assert exchange(clients.tls(), head % 10 + bytes(10)) == (200, bytes(10))
    assert exchange(clients.tls(), head % 11 + bytes(11))[0] == 413


# ---- bodies


def test_a_chunked_body_is_decoded_and_the_connection_stays_usable(start: Start) -> None:
    parts = [b"a", os.urandom(3 << 20), b"\r\n0\r\n"]
    connection = start().tls(ADMIN)
    request = CHUNKED + b"".join(map(chunk, parts)) + chunk(b"")
    assert exchange(connection, request) == (200, hashlib.sha256(b"".join(parts)).digest())
    assert exchange(connection, GET)[0] == 200


@pytest.mark.parametrize("request_bytes", [POST + b"Content-Length: 9\r\n\r\nshort", CHUNKED + chunk(b"short")])
def test_a_body_that_ends_early_is_not_accepted(start: Start, request_bytes: bytes) -> None:
    connection = start().tls(ADMIN)
    connection.sendall(request_bytes)
    socket.socket.shutdown(connection, socket.SHUT_WR)  # the method of SSLSocket would stop decrypting
    assert b" 200 " not in read_until_closed(connection)


def test_an_untrusted_client_is_answered_without_reading_the_body(start: Start) -> None:
    clients = start()
    for line, status in ((b"POST /private", 403), (b"GET /healthz", 200)):
        assert exchange(clients.tls(NODE), line + b" HTTP/1.1\r\nContent-Length: 999\r\n\r\n")[0] == status


def test_an_administrator_gets_the_reason_for_a_rejected_upload(start: Start) -> None:
    request = b"POST /private HTTP/1.1\r\nContent-Length: %d\r\n\r\n" % (32 << 20) + bytes(32 << 20)
    assert exchange(start().tls(ADMIN), request)[0] == 403


# ---- the log


def test_untrusted_clients_cannot_fill_the_log(
    start: Start, caplog: pytest.LogCaptureFixture, capfd: pytest.CaptureFixture[str]
) -> None:
    caplog.set_level(logging.INFO)
    clients = start()
    assert exchange(clients.tcp(), GET)[0] != 200
    for request in (
        b"\xff\r\n\r\n",
        b"GET //[ HTTP/1.1\r\n\r\n",
        b"GET /missing HTTP/1.1\r\n folded\r\n\r\n",
        CHUNKED + b"x\r\n",
        POST + b"Content-Length: x\r\n\r\n",
    ):
        connection = clients.tls()
        connection.sendall(request)
        assert b" 200 " not in read_until_closed(connection)
    assert not caplog.records
    assert capfd.readouterr().err == ""


@pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning")
def test_a_client_that_disappears_causes_no_traceback(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    """Python reports a failed flush of a garbage-collected writer from version 3.13 on, and earlier on request."""
    monkeypatch.setattr("_pyio._IOBASE_EMITS_UNRAISABLE", True, raising=False)
    clients = start(connections_per_address=1)
    connection = clients.authenticated()
    connection.sendall(b"GET /late HTTP/1.1\r\n\r\n")
    time.sleep(0.3)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # close with a reset
    connection.close()
    eventually(clients.is_served, "the server notices the reset")
    gc.collect()


def test_a_bug_in_a_handler_is_logged(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    assert exchange(start().tls(), b"GET /bug HTTP/1.1\r\n\r\n")[0] == 500
    assert "ZeroDivisionError" in caplog.text


def test_a_revocation_ends_the_rights_of_an_open_connection(start: Start, administrators: Administrators) -> None:
    clients = start()
    delete = b"DELETE /push HTTP/1.1\r\n\r\n"
    idle = clients.tls(ADMIN)
    assert exchange(idle, delete)[0] == 200
    administrators.confirmations = 0
    sending = clients.tls(ADMIN)
    sending.sendall(b"POST /push HTTP/1.1\r\nContent-Length: 2\r\n\r\n1")
    eventually(lambda: administrators.confirmations == 2, "the connection and the request are accepted")
    administrators.names.clear()
    assert exchange(idle, delete)[0] == 403
    assert exchange(sending, b"2")[0] == 403


# ---- the whole service


@pytest.mark.slow
def test_only_machines_get_download_slots_and_each_gets_two(tmp_path: Path) -> None:
    workers = [samples.node(f"worker-{number}", "worker", 20 + number) for number in range(1, 66)]
    cluster = on_loopback(replace(samples.single(), nodes=(*samples.single().nodes, *workers)))
    plane = Layout(tmp_path / "plane", cluster, cluster.nodes[0])
    payload = bytes(32 << 20)  # more than the kernel's buffers take
    digest = hashlib.sha256(payload).hexdigest()
    with serving(plane), ExitStack() as stack:
        client(plane).send("PUT", f"/blobs/{digest}", payload)
        client(plane).call("PUT", "/entries/volume/worker", [digest])
        clients = Clients(plane, CONTENT_PORT, stack)
        downloads: list[ssl.SSLSocket] = []

        def begin_download(worker: int | None) -> int:
            user = f"system:node:worker-{worker}" if worker else ""
            downloads.append(clients.tls(user, source=f"127.0.8.{len(downloads) % 250 + 1}"))
            downloads[-1].sendall(f"GET /payloads/{digest} HTTP/1.1\r\n\r\n".encode())
            return int(downloads[-1].recv(12).split()[1])

        assert {begin_download(None) for _ in range(64)} == {403}
        assert [begin_download(1) for _ in range(3)] == [200, 200, 429]
        assert [begin_download(worker) for worker in range(2, 65)] == [200] * 62 + [429]
        downloads[64].close()
        eventually(lambda: begin_download(65) == 200, "an aborted download no longer counts")
