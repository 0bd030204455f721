"""Test how a machine reports connection problems with API servers, and differences between their clocks and its own."""

import errno
import http.server
import ipaddress
import re
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from email.utils import formatdate
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from nodebake.agent.kube import api_servers
from nodebake.agent.kube.api_servers import ApiServer
from nodebake.protocol import paths
from tests.support import samples
from tests.support.builder.rendered import texts

NOW_S = 1_800_000_000
YEAR = timedelta(days=365)
CLOSED_PORT = 1  # the kernel never assigns it to the server of another test


def certificate(path: Path, start: datetime, end: datetime) -> Path:
    """Write a self-signed certificate of an API server, with its key."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "kube-apiserver")])
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, start, end)
    names = x509.SubjectAlternativeName([x509.DNSName("kubernetes"), x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    signed = builder.add_extension(names, critical=False).sign(key, SHA256())
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    path.write_bytes(signed.public_bytes(Encoding.PEM) + private)
    return path


@pytest.fixture
def trusted(tmp_path: Path) -> Path:
    now = datetime.now(UTC)
    return certificate(tmp_path / "server.pem", now - YEAR, now + YEAR)


@pytest.fixture(autouse=True)
def _stopped_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """With a running clock, a slow answer would reduce the measured difference."""
    monkeypatch.setattr(api_servers, "time", Mock(time=lambda: NOW_S))


@contextmanager
def api_server(pem: Path, ahead: float = 0, status: int = 200) -> Iterator[ApiServer]:
    """Run an HTTPS server.

    ahead: seconds between this machine's clock and the server's
    status: HTTP status of each answer
    """

    class Answer(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(status)
            self.end_headers()

        def date_time_string(self, timestamp: float | None = None) -> str:
            return formatdate(NOW_S + ahead, usegmt=True)

        def log_message(self, *words: object) -> None:
            pass

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Answer) as running:
        running.socket = context.wrap_socket(running.socket, server_side=True, do_handshake_on_connect=False)
        thread = threading.Thread(target=running.serve_forever)
        thread.start()
        try:
            yield ApiServer(f"control{ahead:+.0f}", "127.0.0.1", running.server_address[1])
        finally:
            running.shutdown()
            thread.join()


def test_a_clock_that_differs_is_a_warning(trusted: Path) -> None:
    off = ApiServer("control-off", "127.0.0.1", CLOSED_PORT)
    with api_server(trusted) as right, api_server(trusted, -73) as behind, api_server(trusted, 40) as ahead:
        assert api_servers.clock_warnings([right, off], trusted) == []
        warnings = api_servers.clock_warnings([right, behind, ahead, off], trusted)
    matches = [
        re.match(r"this machine's clock is (\d+) s (.*?)\. API servers reject tokens", text) for text in warnings
    ]
    differences = [(int(match[1]), match[2]) for match in matches if match]
    assert [place for _, place in differences] == ["ahead of the clock of control-73", "behind the clock of control+40"]
    assert [seconds for seconds, _ in differences] == [72, 40], "the header Date may be up to a second behind"


@pytest.mark.parametrize(("ahead", "warned"), [(5, False), (-5, False), (13, True), (-13, True)])
def test_a_difference_of_ten_seconds_matters(trusted: Path, ahead: float, warned: bool) -> None:
    with api_server(trusted, ahead) as server:
        assert bool(api_servers.clock_warnings([server], trusted)) is warned


def test_a_clock_that_is_years_off_is_measured(tmp_path: Path) -> None:
    """Even though every certificate has then expired or is not yet valid."""
    now = datetime.now(UTC)
    later = certificate(tmp_path / "later.pem", now + 2 * YEAR, now + 4 * YEAR)
    with api_server(later, 3 * YEAR.total_seconds()) as server:
        (warning,) = api_servers.clock_warnings([server], later)
        assert "behind the clock" in warning
        (problem,) = api_servers.problems([server], later)
        assert "certificate not valid: certificate is not yet valid" in problem


def test_each_problem_names_the_server_and_its_address(trusted: Path, tmp_path: Path) -> None:
    now = datetime.now(UTC)
    other = certificate(tmp_path / "other.pem", now - YEAR, now + YEAR)
    off = ApiServer("control-1", "127.0.0.1", CLOSED_PORT)
    with api_server(trusted) as good, api_server(trusted, status=500) as starting, api_server(other) as foreign:
        problems = api_servers.problems([good, off, starting, foreign], trusted)
    assert problems[0] == f"control-1 at 127.0.0.1:{off.port}: connection refused"
    assert problems[1] == f"{starting}: not ready (HTTP 500)"
    assert problems[2].startswith(f"{foreign}: certificate not valid: self-signed certificate")
    assert len(problems) == 3


@pytest.mark.parametrize(
    ("resolvers", "why"),
    [
        ("# No DNS servers known.\n", "this machine has no nameservers"),
        ("nameserver 192.168.10.2\n", "the nameservers return no address"),
    ],
)
def test_a_server_name_without_an_address(
    resolvers: str, why: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "resolv.conf"
    file.write_text(resolvers)
    monkeypatch.setattr(api_servers, "_RESOLVERS", (str(tmp_path / "missing"), str(file)))
    error = socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
    assert api_servers.reason(error, "api.example.internal") == f"cannot resolve api.example.internal: {why}"


def test_connection_errors_of_the_kernel() -> None:
    unreachable = OSError(errno.EHOSTUNREACH, "No route to host")
    assert api_servers.reason(unreachable, "192.168.10.11") == "no route to host"
    assert api_servers.reason(TimeoutError("timed out"), "192.168.10.11") == "no answer"
    assert api_servers.reason(ConnectionResetError(errno.ECONNRESET, "reset"), "x") == "the connection was closed"


def test_every_machine_knows_the_api_servers() -> None:
    for cluster in (samples.external_etcd(), samples.balanced()):
        expected = [ApiServer(node.name, str(node.address)) for node in cluster.control_planes]
        for node in cluster.nodes:
            assert api_servers.listed(texts(cluster, node)[paths.API_SERVERS]) == expected
