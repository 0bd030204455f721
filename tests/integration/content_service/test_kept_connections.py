"""Test the connections that workers keep for their reports, with the real client, server and sockets."""

import json
import socket
import ssl
import struct
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.content.client import Client, ContentError
from nodebake.agent.content.request import AccessLevel, Request, Route
from nodebake.agent.content.server import ContentServer, tls_context
from nodebake.agent.host.connections import Limits
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.update.machine.report_clients import ReportClients
from nodebake.protocol import paths
from nodebake.protocol.machine.daemons import CONTENT_PORT
from nodebake.protocol.updates.rollout import MachineReport
from tests.support import samples
from tests.support.content_service.content import certificate, client, serving
from tests.support.content_service.machine_reports import report_body
from tests.support.kubernetes.plane import eventually
from tests.support.machines.layout import Layout, on_loopback

NODES = [f"system:node:worker-{number}" for number in range(1, 71)]
NODE = NODES[0]
DAY_S = 24 * 3600


class Server(ContentServer):
    """A server that answers with the user and the body. It holds the answer to "wait" until `resume` is set."""

    def __init__(self, plane: Layout, limits: Limits) -> None:
        authorities = [plane.path(paths.CONTENT_CA), plane.path(paths.KUBERNETES_CA)]
        self.tls = tls_context(plane.path(paths.CONTENT_CERTIFICATE), plane.path(paths.CONTENT_KEY), authorities)
        self.nodes = set(NODES)
        self.resume = threading.Event()
        routes = [Route("POST /node", AccessLevel.NODE, self._echo), Route("POST /", AccessLevel.ANYBODY, self._echo)]
        membership = Mock(has_node=lambda user: user in self.nodes)
        super().__init__((str(plane.node.address), CONTENT_PORT), self.tls, routes, Mock(), membership, limits)

    @property
    def handshakes(self) -> int:
        return self.tls.session_stats()["accept"]

    def kept_sockets(self) -> list[ssl.SSLSocket]:
        """Wait until no thread serves a connection, and return the remaining connections."""
        eventually(lambda: "_serve_connection" not in str(threading.enumerate()), "all requests have ended")
        return [kept.socket for _, kept in self._connections._selector.connections if kept is not self]

    def _echo(self, request: Request) -> None:
        body = json.loads(request.content())
        if body == "wait":
            self.resume.wait()
        request.answer_json([request.peer.user, body])


Start = Callable[..., Server]


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Layout:
    folder = tmp_path_factory.mktemp("kept-connections")
    cluster = on_loopback(samples.ha())
    return Layout(folder / "plane", cluster, cluster.control_planes[0], folder)


@pytest.fixture
def start(plane: Layout) -> Iterator[Start]:
    """A function that starts the server. Its keyword arguments replace default limits."""
    with ExitStack() as stack:

        def start_server(**limits: int) -> Server:
            server = Server(plane, replace(Limits(), **limits))
            server.prepare()
            threading.Thread(target=server.serve, daemon=True).start()
            stack.callback(server.stop)
            return server

        yield start_server


@pytest.fixture
def worker(plane: Layout) -> Iterator[Client]:
    with closing(client(plane, NODE)) as opened:
        yield opened


def socket_of(worker: Client) -> ssl.SSLSocket:
    assert worker._kept and isinstance(worker._kept.sock, ssl.SSLSocket)
    return worker._kept.sock


@pytest.mark.slow
def test_kept_connections_need_no_handshake_and_no_thread(start: Start, plane: Layout) -> None:
    server = start()
    threads = threading.active_count()
    workers = {node: client(plane, node) for node in NODES}  # more than the open connections of one address
    for number in range(3):
        for node, worker in workers.items():
            assert worker.poll("/", number) == [node, number]
    assert server.handshakes == len(NODES)
    eventually(lambda: threading.active_count() <= threads, "the threads have ended")


@pytest.mark.parametrize(("users", "kept"), [([NODE] * 5, 2), (NODES[:5], 3), (["", "system:node:unknown"], 0)])
def test_kept_connections_are_limited(start: Start, plane: Layout, users: list[str], kept: int) -> None:
    server = start(kept_connections=3)
    workers = [client(plane, user) for user in users]
    for worker in workers * 2:
        assert worker.poll("/", 1)[1] == 1
    assert len(server.kept_sockets()) == kept


def test_an_unused_connection_is_closed_and_no_longer_counts(start: Start, worker: Client) -> None:
    server = start(kept_s=1, kept_per_node=1)
    worker.poll("/", 1)
    eventually(lambda: not server.kept_sockets(), "the server closes the connection")
    server.timeout = 600
    assert worker.poll("/", 2) == [NODE, 2]
    assert len(server.kept_sockets()) == 1


def test_each_request_has_its_own_size_limit(start: Start, worker: Client) -> None:
    server = start()
    for _ in range(3):
        worker.poll("/", "x" * 30_000)
    assert server.handshakes == 1
    with pytest.raises(ContentError):
        worker.poll("/", "x" * 60_000)


def test_a_later_request_cannot_be_slow(start: Start, worker: Client) -> None:
    server = start()
    worker.poll("/", 1)
    server.limits = replace(server.limits, untrusted_request_s=1)
    with pytest.raises((ConnectionError, ssl.SSLError)):
        for _ in range(300):
            socket_of(worker).sendall(b"P")
            time.sleep(0.1)


def test_a_denial_ends_the_rights_of_a_kept_connection(start: Start, worker: Client) -> None:
    server = start()
    worker.poll("/node", 1)
    server.nodes.remove(NODE)
    with pytest.raises(ContentError, match="access denied"):
        worker.poll("/node", 2)
    assert server.handshakes == 1
    assert not server.kept_sockets()


@pytest.mark.parametrize("careless_side", ["content.client", "host.https"])
def test_each_side_ends_a_connection_whose_certificate_has_expired(
    start: Start, worker: Client, monkeypatch: pytest.MonkeyPatch, careless_side: str
) -> None:
    server = start()
    worker.poll("/", 1)
    monkeypatch.setattr(f"nodebake.agent.{careless_side}.has_expired", lambda tls: False)
    future = time.time() + 100 * 365 * DAY_S
    monkeypatch.setattr("nodebake.agent.host.connections.time", Mock(wraps=time, time=lambda: future))
    with suppress(ContentError):  # OpenSSL has the real time, so the new handshake succeeds
        worker.poll("/", 2)
    assert server.handshakes == 2


def test_a_worker_reconnects_when_its_certificate_or_its_cas_change(
    start: Start, plane: Layout, tmp_path: Path
) -> None:
    server = start()
    system = System(tmp_path)
    clients = ReportClients(system, "worker")
    addresses = {str(plane.node.address)}
    write_atomic(system.path(paths.CONTENT_CA), plane.path(paths.CONTENT_CA).read_bytes())
    for node in NODES[:2]:
        write_atomic(system.path(paths.KUBELET_CERTIFICATE), certificate(plane, node).read_bytes())
        for number in range(3):
            assert clients.current(addresses)[0].poll("/", number) == [node, number]
    assert server.handshakes == 2
    write_atomic(system.path(paths.CONTENT_CA), plane.path(paths.KUBERNETES_CA).read_bytes())
    with pytest.raises(ContentError, match="CERTIFICATE_VERIFY_FAILED"):
        clients.current(addresses)[0].poll("/", 1)


def test_no_report_is_lost_after_a_restart_of_the_service(plane: Layout, worker: Client) -> None:
    for _ in range(2):
        with serving(plane):
            assert worker.poll("/update/reports/worker-1", report_body(MachineReport()))["interval"]
            assert socket_of(worker)


def test_no_report_is_lost_after_a_reset(start: Start, worker: Client) -> None:
    """A control plane that has lost power and started again resets the connections that it no longer knows."""
    server = start()
    worker.poll("/", 1)
    [kept] = server.kept_sockets()
    kept.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    server.stop()
    start()
    assert worker.poll("/", 2) == [NODE, 2]


def test_a_silent_control_plane_costs_one_timeout_and_its_late_answer_is_dropped(start: Start, worker: Client) -> None:
    server = start()
    worker.poll("/", 1)
    socket_of(worker).settimeout(0.2)
    with pytest.raises(ContentError, match="timed out"):
        worker.poll("/", "wait")
    assert server.handshakes == 1
    server.resume.set()
    assert worker.poll("/", 2) == [NODE, 2]


def test_a_client_may_close_after_each_report(start: Start, worker: Client) -> None:
    server = start()
    for number in range(5):
        assert worker.call("POST", "/", number) == [NODE, number]
    eventually(lambda: not server.kept_sockets(), "the server has closed its ends")


def test_a_server_may_close_after_each_report(start: Start, worker: Client) -> None:
    """A server that has reached its limit of kept connections answers with "Connection: close"."""
    server = start()
    server.keep_alive_conn_limit = 0
    for number in range(3):
        assert worker.poll("/", number) == [NODE, number]
    assert server.handshakes == 3
