"""Test the program with which services wait for the API server: when it ends, and how often it asks."""

import errno
import random
import ssl
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import ModuleType
from urllib.parse import urlsplit

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from nodebake.agent.helpers import wait_for_api
from nodebake.agent.kube.client import Response
from nodebake.protocol import paths

NOBODY = None


class Server:
    """A server that gives these answers in order.

    An answer is an HTTP status, a body with status 200, or NOBODY for a refused connection.
    """

    def __init__(self, *answers: int | str | None) -> None:
        self.left = list(answers)
        self.path = wait_for_api.SIGNER_LEASE
        self.asked: list[tuple[str, int, dict[str, str]]] = []
        self.pauses: list[float] = []
        self.closed = 0

    def connection(self, url: str, *_: object) -> Server:
        self._address = urlsplit(url)
        return self

    def exchange(self, method: str, path: str, headers: dict[str, str]) -> Response:
        assert (method, path) == ("GET", self.path)
        self.asked.append((self._address.hostname or "", self._address.port or 0, headers))
        answer = self.left.pop(0)
        if answer is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        return Response(200, answer.encode()) if isinstance(answer, str) else Response(answer)

    def close(self) -> None:
        self.closed += 1


@pytest.fixture
def waits(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> ModuleType:
    monkeypatch.setattr(ssl, "create_default_context", lambda cafile: None)
    monkeypatch.setattr(random, "uniform", lambda low, high: 1.0)
    monkeypatch.setattr(paths, "KUBELET_CERTIFICATE", str(tmp_path / "joined.pem"))
    monkeypatch.setattr(paths, "BOOTSTRAP_KUBECONFIG", str(tmp_path / "bootstrap.conf"))
    monkeypatch.setattr(paths, "FLANNELD_KUBECONFIG", str(tmp_path / "flanneld.conf"))
    monkeypatch.setattr(paths, "TOKEN_REJECTED", str(tmp_path / "rejected"))
    return wait_for_api


def ask(waits: ModuleType, monkeypatch: pytest.MonkeyPatch, server: Server, *words: str) -> list[float]:
    """Run the program until it ends, and return the pauses between its requests in seconds."""
    monkeypatch.setattr(waits, "Connection", server.connection)
    monkeypatch.setattr(time, "sleep", server.pauses.append)
    waits.main(*words)
    assert server.left == []
    return server.pauses


def bootstrap(server: str) -> None:
    Path(paths.BOOTSTRAP_KUBECONFIG).write_text(
        f'clusters:\n  - cluster:\n      server: "{server}"\nuser:\n  token: "abc.def"\n'
    )


def test_the_own_api_server_is_polled_often(waits: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    server = Server(*[NOBODY] * 99, 403, *[500] * 99, 200)
    server.path = "/readyz"
    pauses = ask(waits, monkeypatch, server)
    assert server.asked[-1] == ("127.0.0.1", 6443, {})
    assert pauses[:2] == pauses[99:101] == pytest.approx([0.1, 0.105])
    assert (max(pauses[:99]), max(pauses)) == (0.5, 1), "it may be hours until the others of etcd are there"
    assert server.closed == 99, "a connection that works is kept"


def test_a_kubelet_with_a_certificate_does_not_wait(waits: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    Path(paths.KUBELET_CERTIFICATE).write_bytes(certificate(timedelta(hours=1)))
    assert ask(waits, monkeypatch, Server(), "token") == []


def test_a_kubelet_with_an_expired_certificate_waits(waits: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    Path(paths.KUBELET_CERTIFICATE).write_bytes(certificate(timedelta(hours=-1)))
    bootstrap("https://192.168.10.9:6443")
    assert len(ask(waits, monkeypatch, Server(401, 200), "token")) == 1


def certificate(left: timedelta) -> bytes:
    """Return a certificate and its key, as the kubelet stores them.

    left: time until it expires
    """
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([])
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - timedelta(days=1), now + left)
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return builder.sign(key, SHA256()).public_bytes(Encoding.PEM) + pem


def test_an_unknown_token_is_tried_less_and_less_often(waits: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    bootstrap("https://192.168.10.9:6443")
    server = Server(*[401] * 40, 200)
    pauses = ask(waits, monkeypatch, server, "token")
    assert server.asked[-1] == ("192.168.10.9", 6443, {"Authorization": "Bearer abc.def"})
    assert pauses[0] == 0.25 and pauses == sorted(pauses) and pauses[-1] == 5
    assert server.closed == sum(pause > 1 for pause in pauses), "asked seldom, another API server may answer"


def test_an_unknown_token_is_reported_once(
    waits: ModuleType, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    bootstrap("https://192.168.10.9:6443")
    server = Server(*[401] * 10, 200)
    monkeypatch.setattr(time, "monotonic", lambda: 1 + sum(server.pauses))
    assert sum(ask(waits, monkeypatch, server, "token")) < 60
    assert caplog.messages == [], "control planes may be at it"
    server.left = [*[401] * 60, 200]
    ask(waits, monkeypatch, server, "token")
    assert caplog.text.count("does not know this machine's token") == 1


def test_a_rejection_is_marked_while_it_lasts(waits: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    bootstrap("https://192.168.10.9:6443")
    marker = Path(paths.TOKEN_REJECTED)
    is_marked = []
    server = Server(*[401] * 60, 200)
    monkeypatch.setattr(server, "close", lambda: is_marked.append(marker.exists()))
    monkeypatch.setattr(time, "monotonic", lambda: 1 + sum(server.pauses))
    ask(waits, monkeypatch, server, "token")
    assert (is_marked[0], is_marked[-1], marker.exists()) == (False, True, False)


def test_a_kubelet_waits_until_its_certificate_can_be_signed(
    waits: ModuleType, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    bootstrap("https://192.168.10.9:6443")
    server = Server(*[404] * 20, 200)
    monkeypatch.setattr(time, "monotonic", lambda: 1 + sum(server.pauses))
    ask(waits, monkeypatch, server, "token")
    assert caplog.text.count("kube-controller-manager has not started") == 1


def test_the_reason_for_a_long_wait_is_printed(
    waits: ModuleType, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    bootstrap("https://192.168.10.9:6443")
    server = Server(*[NOBODY] * 20, 200)
    monkeypatch.setattr(time, "monotonic", lambda: 1 + sum(server.pauses))
    assert sum(ask(waits, monkeypatch, server, "token")) > waits.SILENT_S
    refused = "waiting for an API server: https://192.168.10.9:6443: connection refused"
    assert caplog.messages == [refused]
    caplog.clear()
    server.left = [*[NOBODY] * 99, *[500] * 99, 200]
    ask(waits, monkeypatch, server, "token")
    assert caplog.messages == [refused, "waiting for an API server: https://192.168.10.9:6443 returns HTTP 500"]


def test_a_worker_names_the_api_servers_behind_its_load_balancer(
    waits: ModuleType, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    """The load balancer closes the connection without a reason, so the program asks each API server."""
    bootstrap("https://127.0.0.1:6443")
    (tmp_path / "api-servers").write_text("# a comment\ncontrol-1 127.0.0.2\n")
    monkeypatch.setenv("ROLE", "worker")
    monkeypatch.setattr(paths, "API_SERVERS", str(tmp_path / "api-servers"))
    monkeypatch.setattr(
        waits.api_servers, "problems", lambda asked, authority: [f"{address}: no answer" for address in asked]
    )
    server = Server(*[NOBODY] * 99, 200)
    monkeypatch.setattr(time, "monotonic", lambda: 1 + sum(server.pauses))
    ask(waits, monkeypatch, server, "token")
    assert caplog.messages == ["waiting for an API server: control-1 at 127.0.0.2:6443: no answer"]


def test_an_api_server_that_answers_is_polled_often(waits: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    """Machines may be switched on hours before an API server runs. When it answers, it will accept the token soon."""
    bootstrap("https://127.0.0.1:6443")
    pauses = ask(waits, monkeypatch, Server(*[NOBODY] * 99, 401, 401, 200), "token")
    assert max(pauses) == pauses[98] == 0.5, "a question to one's own balancer stays on this machine"
    assert pauses[99:] == [0.25, 0.3]
    bootstrap("https://192.168.10.9:6443")
    others = ask(waits, monkeypatch, Server(*[NOBODY] * 99, 401, 200), "token")
    assert max(others) == others[98] == 5, "thousands ask that one"
    assert others[99:] == [0.25]


def test_flanneld_waits_for_the_kubelet_and_the_pod_subnet(waits: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    loaded: list[Path] = []
    monkeypatch.setattr(ssl, "create_default_context", lambda cafile: Context(loaded))
    monkeypatch.setenv("NODE_NAME", "worker-1")
    Path(paths.FLANNELD_KUBECONFIG).write_text('clusters:\n  - cluster:\n      server: "https://127.0.0.1:6443"\n')
    server = Server(NOBODY, 404, '{"spec": {}}', '{"spec": {"podCIDR": "10.244.1.0/24"}}')
    server.path = "/api/v1/nodes/worker-1"

    class Pauses(list[float]):
        def append(self, pause: float) -> None:
            super().append(pause)
            if len(self) == 2:
                Path(paths.KUBELET_CERTIFICATE).write_text("")
            elif len(self) == 4:
                Path(paths.KUBELET_CERTIFICATE).write_text("here")

    server.pauses = Pauses()
    assert ask(waits, monkeypatch, server, "subnet") == pytest.approx([0.2, 0.2, 0.2, 0.2, 0.1, 0.1, 0.11])
    assert loaded == [Path(paths.KUBELET_CERTIFICATE)]


class Context:
    def __init__(self, loaded: list[Path]) -> None:
        self._loaded = loaded

    def load_cert_chain(self, path: Path) -> None:
        assert path.stat().st_size
        self._loaded.append(path)
