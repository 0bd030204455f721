"""The metrics server, with real TLS connections."""

import gzip
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from pathlib import Path

import pytest

from nodebake.agent.kube.client import Connection, Response
from nodebake.agent.metrics.access import Permissions
from nodebake.agent.metrics.server import MetricsServer, main, scrape
from nodebake.protocol import paths
from nodebake.protocol.machine import daemons
from tests.support import servers
from tests.support.security.certificates import private_ca

METRICS = b"etcd_server_has_leader 1\n"


@dataclass
class Machine:
    """A server's port and certificate, and the daemon behind the server."""

    port: int
    folder: Path
    daemon: servers.Server

    def renew(self) -> None:
        pair = private_ca(self.folder, "127.0.0.1")
        (self.folder / "serving.pem").write_bytes(b"".join(file.read_bytes() for file in pair))

    def request(self, line: str = "GET /etcd", bearer: str = "good", encoding: str = "") -> Response:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self.folder / "ca.pem")
        method, path = line.split()
        headers = {"Authorization": f"Bearer {bearer}", "Accept-Encoding": encoding}
        with closing(Connection(f"https://127.0.0.1:{self.port}", context, 60)) as connection:
            return connection.exchange(method, path, headers=headers)


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    permissions = Permissions(lambda header: HTTPStatus.OK if header == "Bearer good" else HTTPStatus.FORBIDDEN)
    with servers.serving() as daemon:
        daemon.answers["/metrics"] = [servers.body(METRICS)]
        sources = {"/etcd": partial(scrape, daemon.url)}
        server = MetricsServer(("127.0.0.1", 0), tmp_path / "serving.pem", permissions, sources)
        server.expiration_interval = 0.01  # stop() waits this long
        server.prepare()
        threading.Thread(target=server.serve, daemon=True).start()
        machine = Machine(server.bind_addr[1], tmp_path, daemon)
        machine.renew()
        yield machine
        server.stop()


def test_only_authorized_requests_for_metrics_reach_a_daemon(machine: Machine) -> None:
    assert machine.request().body == METRICS
    assert machine.request(bearer="").status == 401
    assert machine.request(bearer="other").status == 403
    assert machine.request("POST /etcd").status == 501
    for path in ("/etcd/../v3/kv/range", "/etcd?a=b"):
        assert machine.request(f"GET {path}").status == 404
    assert machine.request(f"GET {machine.daemon.url}/health").status == 400
    ((path, headers),) = machine.daemon.requests
    assert path == "/metrics"
    assert "Authorization" not in headers


def test_metrics_are_compressed_on_request(machine: Machine) -> None:
    assert gzip.decompress(machine.request(encoding="gzip").body) == METRICS


def test_incomplete_metrics_are_an_error(machine: Machine) -> None:
    machine.daemon.answers["/metrics"] = [servers.body(METRICS, cut=5)]
    assert machine.request().status == 502


def test_a_renewed_certificate_needs_no_restart(machine: Machine) -> None:
    for _ in range(20):  # also more connections than one address may have at once
        machine.renew()
        assert machine.request().status == 200


def test_silent_and_huge_requests_do_not_lock_prometheus_out(machine: Machine) -> None:
    with suppress(ConnectionError, ssl.SSLError):  # the reset may overtake the answer
        assert machine.request(encoding="a" * 60_000).status != 200
    assert not machine.daemon.requests
    with ExitStack() as silent:
        for _ in range(300):
            silent.enter_context(socket.create_connection(("127.0.0.1", machine.port), 60, ("127.0.0.2", 0)))
        assert machine.request().status == 200


def test_the_server_runs_without_its_credentials(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A rollback restores the unit, but not the credentials that an update has removed."""

    def stop(server: MetricsServer) -> None:
        server.stop()
        raise SystemExit

    (tmp_path / "api-servers").write_text("")
    monkeypatch.setattr(paths, "API_SERVERS", str(tmp_path / "api-servers"))
    monkeypatch.setattr(paths, "METRICS_KEY_PAIR", str(tmp_path / "missing.pem"))
    monkeypatch.setattr(daemons, "METRICS_PORT", 0)
    monkeypatch.setattr(MetricsServer, "serve", stop)
    with pytest.raises(SystemExit):
        main("127.0.0.1", tmp_path / "missing.crt")
