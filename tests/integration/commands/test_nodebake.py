"""Test the program `nodebake` on healthy and broken machines of every role, before, during and after first boot."""

import base64
import gzip
import hashlib
import http.server
import io
import json
import logging
import os
import pty
import re
import shlex
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tarfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from nodebake.agent.cli import apply
from nodebake.agent.cli import main as program
from nodebake.agent.cli import status as status_commands
from nodebake.agent.controller.apply.apply_report import ApplyReport
from nodebake.agent.host import systemd
from nodebake.agent.host.identity import identity
from nodebake.agent.host.log import AGENT_LOGGER
from nodebake.agent.host.system import System, kill, run
from nodebake.agent.kube import api_servers
from nodebake.agent.status import collect, endpoints, health
from nodebake.agent.status import terminal as report
from nodebake.agent.status.diagnostics import diagnose
from nodebake.agent.status.diagnostics.redact import REDACTED, Redactor
from nodebake.agent.status.first_boot import read_progress
from nodebake.builder.credentials import certificates, store
from nodebake.builder.model.cluster import Cluster, Node, Registry
from nodebake.builder.render import overlays
from nodebake.protocol import paths
from nodebake.protocol.machine.daemons import DAEMONS, Daemon
from nodebake.protocol.versions import NODEBAKE_VERSION
from tests.support import samples
from tests.support.builder import artifacts
from tests.support.kubernetes.plane import eventually
from tests.support.machines.layout import Layout, on_loopback
from tests.support.needs import require

OPENSSL = shutil.which("openssl")  # before a test changes PATH
NODEBAKE = [sys.executable, "-BI", str(overlays.AGENT)]
PASSWORD = "pa55 w:ord/@x"
CLIENT, SERVER = (f"var/lib/kubelet/pki/kubelet-{name}-current.pem" for name in ("client", "server"))
APPARMOR = "/sys/module/apparmor/parameters/enabled"
PARSER = "/usr/sbin/apparmor_parser"
KUBELET_UNITS = ["containerd.service", "flanneld.service", "kube-proxy.service", "kubelet.service"]


def nodebake(*words: object, fails: int = 0, **environment: str) -> str:
    """Run the program as on a machine. Return its output and errors.

    fails: the expected exit code
    """
    done = subprocess.run(
        [*NODEBAKE, *map(str, words)],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=120,
        env={**os.environ, **environment},
    )
    assert "Traceback" not in done.stdout, done.stdout
    assert done.returncode == fails, done.stdout
    return done.stdout


def nodebake_at(root: Path, *words: object, fails: int = 0) -> str:
    """Run the program in this process, on the machine whose files are in root. Return its output and errors.

    The machine has no programs except openssl, so the program cannot query this host.
    """
    output = io.StringIO()
    with pytest.MonkeyPatch.context() as patch, TemporaryDirectory() as folder:
        programs(Path(folder, "bin"), {}, patch)
        patch.setattr(status_commands, "System", lambda: System(root))
        patch.setattr(logging.getLogger(AGENT_LOGGER), "handlers", [])  # they would outlive the output
        with redirect_stdout(output), redirect_stderr(output):
            exit_code = program.main([str(word) for word in words])
    assert exit_code == fails, output.getvalue()
    return output.getvalue()


@dataclass(frozen=True)
class Baked:
    """A node with the files of its artifact."""

    root: Path
    cluster: Cluster
    node: Node
    secrets: store.Secrets

    @property
    def system(self) -> System:
        return System(self.root)

    def journal(self, *lines: str) -> None:
        path = self.root / paths.FIRST_BOOT_JOURNAL.lstrip("/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("".join(f"{line}\n" for line in lines))

    def put(self, name: str, text: str | bytes) -> Path:
        path = self.root / name.lstrip("/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(text if isinstance(text, bytes) else text.encode())
        return path

    def install(self) -> None:
        """Create the files that exist after first boot, when the kubelet has joined."""
        self.put(paths.INSTALLED, "0" * 64)
        if self.node.runs_kubelet:
            for name in (CLIENT, SERVER):
                self.put(name, kubelet_certificate(self.root.parent, days=730))
            self.put(APPARMOR, "Y\n")
            self.put(PARSER, "")


def kubelet_certificate(folder: Path, days: int, age: int = 1) -> bytes:
    """Return a certificate and its key in one file, as the kubelet stores them.

    days: lifetime
    age: days since the certificate became valid
    """
    now = datetime.now(UTC)
    dates = [f"{now + timedelta(days=days_from_now):%Y%m%d%H%M%SZ}" for days_from_now in (-age, days - age)]
    request = folder / "kubelet.csr"
    key = folder / "kubelet.key"
    new = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", str(key)]
    config = folder / "ca.cnf"
    (folder / "index").write_text("")
    (folder / "serial").write_text("01")
    config.write_text(
        f"[ca]\ndefault_ca=x\n[x]\ndatabase={folder}/index\nserial={folder}/serial\nnew_certs_dir={folder}\n"
        "default_md=sha256\npolicy=p\nunique_subject=no\n[p]\ncommonName=supplied\norganizationName=optional\n"
    )
    quiet: dict[str, Any] = {"check": True, "capture_output": True}
    subprocess.run(["openssl", "req", *new, "-subj", "/CN=system:node:x", "-out", str(request)], **quiet)
    sign = ["-selfsign", "-batch", "-notext", "-in", str(request), "-keyfile", str(key)]
    options = ["-startdate", dates[0], "-enddate", dates[1], "-out", str(folder / "kubelet.crt")]
    subprocess.run(["openssl", "ca", "-config", str(config), *sign, *options], **quiet)
    return (folder / "kubelet.crt").read_bytes() + key.read_bytes()


def bake(folder: Path, cluster: Cluster, node: Node, parts: artifacts.Parts) -> Baked:
    secrets = artifacts.secrets(folder, cluster)
    built = artifacts.fake_payload(folder, cluster, node, parts)
    baked = Baked(folder / "root", cluster, node, secrets)
    files = [*parts.payload(cluster, node), *artifacts.node_files(cluster, node, parts, secrets, built)]
    for file in files:
        if file.link is not None:
            baked.put(file.path, "").unlink()
            (baked.root / file.path.lstrip("/")).symlink_to(file.link)
        else:
            content = file.source.read_bytes() if file.source else file.data or b""
            baked.put(file.path, content).chmod(file.mode)
    baked.put(
        paths.INSTALLED_FILES, "".join(f"{file.path}\n" for file in files if not file.path.startswith(overlays.CURRENT))
    )
    return baked


@pytest.fixture(autouse=True)
def _without_system_cas(monkeypatch: pytest.MonkeyPatch) -> None:
    """`openssl x509` spends most of its time on loading the host's CAs, which no test here needs."""
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)


@pytest.fixture(scope="module")
def parts(tmp_path_factory: pytest.TempPathFactory) -> artifacts.Parts:
    return artifacts.Parts(tmp_path_factory.mktemp("cache"))


@pytest.fixture(scope="module")
def whole_worker(tmp_path_factory: pytest.TempPathFactory, parts: artifacts.Parts) -> Baked:
    cluster = samples.ha()
    return bake(tmp_path_factory.mktemp("worker"), cluster, cluster.workers[0], parts)


@pytest.fixture(scope="module")
def whole_plane(tmp_path_factory: pytest.TempPathFactory, parts: artifacts.Parts) -> Baked:
    folder = tmp_path_factory.mktemp("plane")
    (folder / "password").write_text(f"{PASSWORD}\n")
    registry = Registry(host="registry.example", username="user", password_file=folder / "password")
    cluster = samples.ha(bake_ssh_host_keys=True, registries=(registry,))
    return bake(folder, cluster, cluster.control_planes[0], parts)


@pytest.fixture
def worker(tmp_path: Path, whole_worker: Baked) -> Baked:
    return replace(whole_worker, root=shutil.copytree(whole_worker.root, tmp_path / "root", symlinks=True))


@pytest.fixture
def plane(tmp_path: Path, whole_plane: Baked) -> Baked:
    """Return a control plane with every kind of secret that a machine can have."""
    return replace(whole_plane, root=shutil.copytree(whole_plane.root, tmp_path / "root", symlinks=True))


def programs(folder: Path, texts: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    """Put only these programs and openssl on the PATH.

    texts: scripts by program name
    """
    folder.mkdir(parents=True)
    for name, text in texts.items():
        (folder / name).write_text(text)
        (folder / name).chmod(0o755)
    if OPENSSL is None:
        require("openssl")
    (folder / "openssl").symlink_to(str(OPENSSL))
    monkeypatch.setenv("PATH", str(folder))


def systemctl(states: dict[str, dict[str, str]]) -> str:
    """Return a program that replaces `systemctl show`. Units that are not in states run without problems."""
    return f"""#!{sys.executable} -I
import sys
states = {states!r}
assert sys.argv[1] == "show"
for unit in sys.argv[2:]:
    if unit.startswith("-"):
        continue
    properties = {{
        "Id": unit, "LoadState": "loaded", "ActiveState": "active", "SubState": "running", "Type": "notify",
        "RemainAfterExit": "no", "Result": "success", "NRestarts": "0", "StateChangeTimestamp": "@1795000000",
        "InactiveEnterTimestamp": "", "ConditionResult": "yes", "ConditionTimestamp": "@1795000000",
    }}
    if unit == "nodebake-images.service":
        properties |= {{
            "Type": "oneshot", "ActiveState": "inactive", "SubState": "dead", "InactiveEnterTimestamp": "@1795000000"
        }}
    properties |= states.get(unit, {{}})
    print("".join(f"{{key}}={{value}}\\n" for key, value in properties.items()))
"""


@pytest.fixture
def well(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Return a function that makes all units and endpoints healthy, except the given ones.

    states: properties for `systemctl show`, by unit
    answers: problems of health endpoints, by unit
    """

    def set_up(states: dict[str, dict[str, str]] | None = None, answers: dict[str, str] | None = None) -> None:
        folder = tmp_path / "bin"
        shutil.rmtree(folder, ignore_errors=True)
        programs(folder, {"systemctl": systemctl(states or {})}, monkeypatch)
        monkeypatch.setattr(endpoints, "_probe", lambda system, probe: (answers or {}).get(probe.unit))
        monkeypatch.setattr(api_servers, "problems", lambda asked, authority: [])
        monkeypatch.setattr(api_servers, "clock_warnings", lambda asked, authority: [])
        monkeypatch.setattr(endpoints, "_probe_node", lambda system, url: (answers or {}).get("node"))

    return set_up


# ---- which machine


@pytest.mark.slow
@pytest.mark.parametrize("make", [samples.ha, samples.external_etcd, samples.balanced, samples.single])
def test_status_shows_every_role(make: Callable[[], Cluster], tmp_path: Path, parts: artifacts.Parts) -> None:
    cluster = make()
    for role in sorted({node.role for node in cluster.nodes}):
        node = cluster.with_role(role)[0]
        (tmp_path / role).mkdir()
        baked = bake(tmp_path / role, cluster, node, parts)
        text = nodebake_at(baked.root, "status", fails=1)
        headline = f"{node.name}: {role} of cluster {cluster.name}, amd64 (Nodebake {NODEBAKE_VERSION})"
        assert text.startswith(f"{headline}\n  own keys from 2026-11-01 12:00 UTC, ")
        assert "install by 2027-01-30 12:00 UTC" in text
        output = json.loads(nodebake_at(baked.root, "status", "--json", fails=1))
        assert output["machine"]["role"] == role
        assert output["machine"]["generation"] == 7
        assert output["machine"]["generated"] == "2026-11-01T12:00:00Z"
        baked.install()
        system = baked.system
        wanted = systemd.names(system)
        assert ("kubelet.service" in wanted) == node.runs_kubelet
        assert ("etcd.service" in wanted) == node.runs_etcd
        assert "nodebake-first-boot.service" not in wanted
        assert not [
            unit for unit in wanted if unit.endswith(".service") and unit not in PROBED and unit not in UNPROBED
        ]


PROBED = {daemon.unit for daemon in DAEMONS}
# Daemons without a health endpoint, and units that start no daemon.
UNPROBED = {"containerd.service", "nodebake-images.service", "nodebake-controller.service", "api-vip.service"} | {
    "nodebake-audit.service",
    "nodebake-heal.service",
    "nodebake-update.service",
    "nodebake-time.service",
    "nodebake-clock.service",
}


def test_without_node_json_status_reads_node_env(worker: Baked) -> None:
    (worker.root / "etc/nodebake/node.json").unlink()
    machine = identity(worker.system)
    assert (machine.node, machine.role, machine.cluster, machine.arch) == ("worker-1", "worker", "ha", "amd64")
    assert machine.generated == artifacts.NOW


# ---- health


def test_installed_and_healthy(worker: Baked, well: Callable[..., None]) -> None:
    well()
    worker.install()
    machine = collect.gather(worker.system)
    assert (machine.problems, machine.warnings, machine.not_checked) == ([], [], [])
    assert machine.healthy and health.find_problems(worker.system) == []
    assert {unit.name for unit in machine.units} > {*KUBELET_UNITS, "nodebake-images.timer", "api-balancer.service"}
    assert {endpoint.name for endpoint in machine.endpoints} == {
        "api-balancer",
        "flanneld",
        "kube-proxy",
        "kubelet",
        "node",
    }
    text = "\n".join(report.lines(machine, colour=False))
    assert "\nhealthy\n" in text and "problems" not in text
    assert re.search(r"^  nodebake-images +idle \(last run succeeded\)", text, re.MULTILINE)
    assert json.loads(machine.json())["healthy"] is True


STARTING = {"ActiveState": "activating", "SubState": "start", "Type": "notify"}
AGAIN = {"ActiveState": "activating", "SubState": "auto-restart", "Result": "exit-code", "NRestarts": "7"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("unit", "state", "problem"),
    [
        ("containerd.service", STARTING, "containerd is starting"),
        (
            "containerd.service",
            {**STARTING, "StatusText": "c2 does not answer"},
            "containerd is waiting: c2 does not answer",
        ),
        ("containerd.service", {**AGAIN, "StatusText": "c2 is off"}, "containerd has failed (exit-code), and"),
        ("containerd.service", AGAIN, "containerd has failed (exit-code), and is restarting"),
        ("containerd.service", {"ActiveState": "failed", "Result": "oom-kill"}, "containerd has failed (oom-kill)"),
        ("containerd.service", {"ActiveState": "inactive", "SubState": "dead"}, "containerd is not running"),
        ("containerd.service", {"ActiveState": "inactive", "Job": "7"}, "containerd is queued to start"),
        ("containerd.service", {"ActiveState": "inactive", "Job": "0"}, "containerd is not running"),
        ("containerd.service", {"LoadState": "masked", "ActiveState": "inactive"}, "containerd is masked"),
        ("kubelet.service", {"LoadState": "not-found", "ActiveState": "inactive"}, "kubelet is unknown to systemd"),
        ("nodebake-images.timer", {"ActiveState": "inactive"}, "nodebake-images.timer is not running"),
        ("nodebake-images.service", {"InactiveEnterTimestamp": ""}, "nodebake-images is not running"),
        (
            "nodebake-images.service",
            {"InactiveEnterTimestamp": "", **STARTING, "Type": "oneshot"},
            "images is starting",
        ),
        ("nodebake-images.service", {**STARTING, "Type": "oneshot"}, None),
        ("nodebake-images.service", {"InactiveEnterTimestamp": "", "ConditionResult": "no"}, None),
        ("nodebake-images.service", {**AGAIN, "Type": "oneshot"}, "nodebake-images has failed (exit-code), and"),
        ("containerd.service", {"ActiveState": "reloading"}, None),
    ],
)
def test_units(worker: Baked, well: Callable[..., None], unit: str, state: dict[str, str], problem: str | None) -> None:
    worker.install()
    well({unit: state})
    problems = health.find_problems(worker.system)
    assert [problem in text for text in problems] == [True] if problem else not problems, problems
    assert collect.gather(worker.system).problems == problems


def test_endpoints_of_units_that_run(worker: Baked, well: Callable[..., None]) -> None:
    worker.install()
    well({"flanneld.service": {"ActiveState": "inactive"}}, dict.fromkeys(PROBED, "the endpoint answers 500"))
    assert health.find_problems(worker.system) == [
        "api-balancer: the endpoint answers 500",
        "flanneld is not running",
        "kube-proxy: the endpoint answers 500",
        "kubelet: the endpoint answers 500",
    ]


APPROVAL = (
    "kubelet: waiting until a control plane approves the kubelet's certificate request. To see whether the cluster"
    " rejects this machine's bootstrap token, run: journalctl -u kubelet"
)
NO_SERVER = "kubelet: cannot request a certificate: no API server answers"


@pytest.mark.parametrize(
    ("balancer", "answer", "problems"),
    [
        ({}, None, [APPROVAL]),
        ({}, "it does not answer", ["api-balancer: it does not answer", NO_SERVER]),
        (STARTING, "it does not answer", ["api-balancer is starting", NO_SERVER]),
        ({"ActiveState": "inactive"}, None, ["api-balancer is not running", NO_SERVER]),
    ],
)
def test_a_kubelet_that_has_not_joined(
    worker: Baked, well: Callable[..., None], balancer: dict[str, str], answer: str | None, problems: list[str]
) -> None:
    """Services that only wait for the certificate are not reported too."""
    waiting = {
        "kubelet.service": STARTING,
        "kube-proxy.service": STARTING,
        "flanneld.service": {**STARTING, "Job": "7"},
    }
    well({**waiting, "api-balancer.service": balancer}, {"api-balancer.service": answer})
    assert health.find_problems(worker.system) == problems


def test_a_kubelet_without_a_way_of_its_own_to_the_api(
    tmp_path: Path, parts: artifacts.Parts, well: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = samples.balanced()
    baked = bake(tmp_path, cluster, cluster.workers[0], parts)
    well()
    assert health.find_problems(baked.system) == [APPROVAL]
    asked: list[api_servers.ApiServer] = []

    def problems(candidates: list[api_servers.ApiServer], authority: Path) -> list[str]:
        asked.extend(candidates)
        return [f"{asked[0]}: no route to host"]

    monkeypatch.setattr(api_servers, "problems", problems)
    [problem] = health.find_problems(baked.system)
    assert problem.endswith("cannot request a certificate: 192.168.10.9:6443: no route to host")
    assert [(server.host, server.port) for server in asked] == [("192.168.10.9", 6443)]


def test_a_kubelet_without_a_serving_certificate(worker: Baked, well: Callable[..., None]) -> None:
    worker.install()
    (worker.root / SERVER).unlink()
    well()
    machine = collect.gather(worker.system)
    assert machine.healthy and "the kubelet has no serving certificate yet" in machine.warnings[0]


def test_containers_that_are_not_confined(worker: Baked, well: Callable[..., None]) -> None:
    well()
    worker.install()
    (worker.root / PARSER.lstrip("/")).unlink()
    (warning,) = collect.gather(worker.system).warnings
    assert "apparmor_parser is missing, so containers run unconfined. Install AppArmor on this" in warning
    worker.put(APPARMOR, "N\n")  # apparmor=0
    (warning,) = collect.gather(worker.system).warnings
    assert "AppArmor is disabled in the kernel" in warning
    worker.put("/run/systemd/container", "systemd-nspawn\n")
    assert collect.gather(worker.system).warnings == []


def test_status_without_systemd(worker: Baked, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    worker.install()
    for text in (None, "#!/bin/sh\necho 'System has not been booted with systemd' >&2\nexit 1\n"):
        programs(tmp_path / f"bin{text is None}", {} if text is None else {"systemctl": text}, monkeypatch)
        machine = collect.gather(worker.system)
        assert machine.problems == ["cannot read the state of the units from systemd"]
        assert machine.not_checked == [
            "the units: systemctl is not installed" if text is None else "the units: systemd is not running"
        ]


def test_files_in_proc_can_be_read() -> None:
    """Some of these files refuse a read into a large buffer."""
    system = System()
    assert (system.text("/proc/sys/kernel/pid_max") or "").strip().isdecimal()
    assert system.unreadable == []


def test_a_hanging_program_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def kill_after_output(process: subprocess.Popen[bytes]) -> None:
        eventually((tmp_path / "hangs.started").exists, "the program has printed its line")
        kill(process)

    monkeypatch.setattr("nodebake.agent.host.system.kill", kill_after_output)
    path = tmp_path / "hangs"
    path.write_text('#!/bin/sh\necho said\nsleep 60 &\n: >"$0.started"\nsleep 60\n')
    path.chmod(0o755)
    ran = run([str(path)], seconds=0.3)
    assert (ran.text, ran.error) == ("said\n", f"{path} did not finish within 0 s")
    path.write_text("#!/bin/sh\nyes\n")
    ran = run([str(path)], limit=1000)
    assert len(ran.text) == 1000 and "printed more than 1000 bytes" in ran.error


# ---- endpoints


@contextmanager
def server(handler: type[http.server.BaseHTTPRequestHandler], trust: ssl.SSLContext | None = None) -> Iterator[int]:
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as listener:
        if trust is not None:
            listener.socket = trust.wrap_socket(listener.socket, server_side=True)
        thread = threading.Thread(target=listener.serve_forever)
        thread.start()
        try:
            yield listener.server_address[1]
        finally:
            listener.shutdown()
            thread.join()


def answering(code: int) -> type[http.server.BaseHTTPRequestHandler]:
    class Answer(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(code)
            self.end_headers()
            self.wfile.write(b"ok")

        def log_message(self, *words: object) -> None:
            pass

    return Answer


def probed(system: System, port: int, monkeypatch: pytest.MonkeyPatch, tls: Any = "") -> str | None:
    monkeypatch.setattr(endpoints, "DAEMONS", (Daemon("x.service", port, "/healthz", tls),))
    [probe] = endpoints.probe_all(system, ["x.service", "other.service"])
    return probe.problem


def test_endpoints_without_tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    system = System(tmp_path)
    for code in (200, 500):
        with server(answering(code)) as port:
            problem = probed(system, port, monkeypatch)
            assert problem == (
                None
                if code == 200
                else f"the health endpoint http://127.0.0.1:{port}/healthz answers 500 instead of 200"
            )
    assert probed(system, port, monkeypatch) == f"the health endpoint http://127.0.0.1:{port}/healthz does not answer"


def test_an_endpoint_that_sends_nothing_or_invalid_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(endpoints, "TIMEOUT_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        port = listening.getsockname()[1]
        for tls in ("", "unverified"):
            assert str(probed(System(tmp_path), port, monkeypatch, tls)).endswith("/healthz does not answer")

        def nonsense() -> None:
            while True:
                try:
                    connected, _ = listening.accept()
                except OSError:
                    return
                connected.sendall(b"\x00\xff nonsense\r\n" * 10)
                connected.close()

        threading.Thread(target=nonsense, daemon=True).start()
        assert str(probed(System(tmp_path), port, monkeypatch)).endswith("/healthz does not answer")
        listening.shutdown(socket.SHUT_RDWR)


def test_the_api_servers_certificate_is_verified(plane: Baked, monkeypatch: pytest.MonkeyPatch) -> None:
    """The verification is as strict as Python 3.13's default."""
    create_context = ssl.create_default_context

    def strict(**options: Any) -> ssl.SSLContext:
        context = create_context(**options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", strict)
    trust = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    pki = plane.root / "etc/kubernetes/pki"
    trust.load_cert_chain(pki / "kube-apiserver.crt", pki / "kube-apiserver.key")
    with server(answering(200), trust) as port:
        assert probed(plane.system, port, monkeypatch, "verified") is None
        assert probed(plane.system, port, monkeypatch, "unverified") is None
        shutil.copy(pki / "etcd-ca.crt", pki / "kubernetes-ca.crt")
        assert "cannot verify the certificate" in str(probed(plane.system, port, monkeypatch, "verified"))
        assert probed(plane.system, port, monkeypatch, "unverified") is None
        (pki / "kubernetes-ca.crt").unlink()
        assert "does not answer" in str(probed(plane.system, port, monkeypatch, "verified"))


def test_the_state_of_the_node_is_read_with_its_own_certificate(plane: Baked, monkeypatch: pytest.MonkeyPatch) -> None:
    plane.install()
    node = plane.node.name
    pki = plane.root / "etc/kubernetes/pki"
    trust = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    trust.load_cert_chain(pki / "kube-apiserver.crt", pki / "kube-apiserver.key")
    trust.verify_mode = ssl.CERT_REQUIRED
    trust.load_verify_locations(plane.root / CLIENT)
    says: dict[str, Any] = {}

    class Api(answering(200)):
        def do_GET(self) -> None:
            self.send_response(200 if self.path == f"/api/v1/nodes/{node}" else 404)
            self.end_headers()
            self.wfile.write(json.dumps(says).encode())

    config = plane.system.path(paths.KUBE_PROXY_KUBECONFIG)
    with server(Api, trust) as port:
        config.write_text(config.read_text().replace("127.0.0.1:6443", f"127.0.0.1:{port}"))
        url = f"https://127.0.0.1:{port}/api/v1/nodes/{node}"

        def problem_of(*conditions: tuple[str, str, str]) -> str | None:
            says["status"] = {"conditions": [{"type": a, "status": b, "message": c} for a, b, c in conditions]}
            problem = endpoints.check_node(plane.system, node)
            assert problem is not None and (problem.name, problem.url) == ("node", url)
            return problem.problem

        well = ("MemoryPressure", "False", "enough")
        others = ("EtcdIsVoter", "True", "somebody else's, and good")
        assert problem_of(well, others, ("Ready", "True", "kubelet is posting ready status")) is None
        assert (
            problem_of(well, ("Ready", "False", "cni plugin not initialized"))
            == "is not Ready: cni plugin not initialized"
        )
        assert problem_of(("Ready", "Unknown", "gone")) == "is not Ready: gone"
        assert problem_of() == "is not Ready: the kubelet has not reported its state yet"
        full = ("DiskPressure", "True", "kubelet has disk pressure")
        assert problem_of(full, ("Ready", "True", "")) == "DiskPressure: kubelet has disk pressure"
        cannot_read = f"cannot read this machine's Node from {url}"
        says["status"] = {"conditions": "none"}
        assert endpoints._probe_node(plane.system, url) == f"{cannot_read}: the response has no valid status.conditions"
        assert (
            endpoints._probe_node(plane.system, f"{url}x")
            == f"{cannot_read}x: the API server answers 404 instead of 200"
        )
        shutil.copy(pki / "etcd-ca.crt", pki / "kubernetes-ca.crt")
        assert "cannot verify the certificate" in str(endpoints._probe_node(plane.system, url))
    assert endpoints._probe_node(plane.system, url) == f"{cannot_read}: connection refused"
    (plane.root / CLIENT).unlink()
    assert endpoints.check_node(plane.system, node) is None


def test_status_reports_a_node_that_is_not_ready(worker: Baked, well: Callable[..., None]) -> None:
    """Only status reports it. First boot does not wait for it, because the operator may install a pod network later."""
    worker.install()
    well(answers={"node": "is not Ready: cni plugin not initialized"})
    machine = collect.gather(worker.system)
    assert machine.problems == ["node: is not Ready: cni plugin not initialized"]
    assert health.find_problems(worker.system) == []
    waiting = "flanneld: http://127.0.0.1:10271/healthz does not answer"
    worker.journal(*lines("health begun waiting", f"health waiting {waiting}"))
    well(answers={"node": "is not Ready", "flanneld.service": waiting.removeprefix("flanneld: ")})
    assert [wait.problem for wait in collect.gather(worker.system).first_boot.waiting_for] == [waiting]
    away = "https://127.0.0.1:6443/readyz does not answer"
    well(answers={"node": "x", "api-balancer.service": away})
    assert collect.gather(worker.system).problems == [f"api-balancer: {away}"], "reported once"


def test_health_endpoints_of_the_real_daemons(
    binaries: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = on_loopback(samples.single())
    machine = Layout(tmp_path_factory.mktemp("n") / "root", cluster, cluster.nodes[0], binaries)
    monkeypatch.setattr(endpoints, "_ADDRESS", machine.localhost)
    system = System(machine.root)
    asked = [f"{name}.service" for name in ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler")]
    assert [bool(endpoint.problem) for endpoint in endpoints.probe_all(system, asked)] == [True] * 4

    def well(count: int) -> bool:
        problems = [endpoint.problem for endpoint in endpoints.probe_all(system, asked)]
        print(problems)
        return problems[:count] == [None] * count

    with machine.running(asked[0]) as etcd, machine.running(asked[1]) as api_server:
        etcd.until_true(lambda: well(1), "answered")
        api_server.until_true(lambda: well(2), "answered")
        with machine.running(asked[2]), machine.running(asked[3]) as last:
            last.until_true(lambda: well(4), "answered, and the others too")


# ---- first boot

AT = "2026-12-01T10:00:{:02}Z"


def lines(*events: str) -> list[str]:
    return [f"{AT.format(second)} {event}" for second, event in enumerate(events)]


def steps(system: System) -> dict[str, str]:
    return {step.name: step.state for step in read_progress(system).steps}


def test_before_first_boot(tmp_path: Path) -> None:
    text = nodebake_at(tmp_path, "status", fails=1)
    assert "no artifact is installed on this machine" in text and "first boot has not started" in text
    assert "Traceback" not in text


def test_steps_of_first_boot(worker: Baked, well: Callable[..., None]) -> None:
    well({"containerd.service": STARTING})
    worker.journal(
        *lines("place begun looking", "place done /run/x", "system begun checking", "system done all is well")
    )
    first_boot = read_progress(worker.system)
    assert steps(worker.system)["system"] == "done"
    assert steps(worker.system)["health"] == "not started"
    assert first_boot.installed is False
    worker.journal(*lines("place begun looking", "place done x", "system begun loading"))
    current = read_progress(worker.system).current
    assert current is not None
    assert (current.name, current.state, current.text) == ("system", "in progress", "loading")
    assert current.since == datetime(2026, 12, 1, 10, 0, 2, tzinfo=UTC)
    assert "first boot has not finished: its step 'system' is in progress" in collect.gather(worker.system).problems


def test_status_shows_why_first_boot_failed(worker: Baked, well: Callable[..., None]) -> None:
    well()
    worker.journal(*lines("place begun looking", "place done x", "system begun checking", "system failed swap is on"))
    machine = collect.gather(worker.system)
    assert "first boot has failed in its step 'system': swap is on" in machine.problems
    text = "\n".join(report.lines(machine, colour=False))
    assert re.search(r"system +failed +(for \d+ \w+|in the future) +swap is on", text)


def test_status_shows_what_first_boot_waits_for_and_since_when(worker: Baked, well: Callable[..., None]) -> None:
    """First boot logs the complete list again whenever it changes."""
    well({"containerd.service": STARTING, "kubelet.service": AGAIN})
    (worker.root / CLIENT).parent.mkdir(parents=True)
    (worker.root / CLIENT).write_bytes(kubelet_certificate(worker.root.parent, 730))
    worker.journal(
        f"{AT.format(0)} health begun waiting",
        f"{AT.format(1)} health waiting containerd is starting",
        f"{AT.format(1)} health waiting etcd is starting",
        f"{AT.format(9)} health waiting containerd is starting",
    )
    first_boot = collect.gather(worker.system).first_boot
    assert [(wait.problem, wait.since and wait.since.second) for wait in first_boot.waiting_for] == [
        ("containerd is starting", 1),
        ("kubelet has failed (exit-code), and is restarting", None),
    ]
    assert [step.state for step in first_boot.steps if step.name == "health"] == ["waiting"]
    quiet = read_progress(System(worker.root)).waiting_for  # the last report, because no daemon can answer
    assert [(wait.problem, wait.since and wait.since.second) for wait in quiet] == [("containerd is starting", 1)]


def test_a_repeated_run_keeps_finished_steps(worker: Baked) -> None:
    earlier = ["place begun putting", "place done", "system begun loading", "system done", "units begun", "units done"]
    worker.journal(*lines(*earlier, *earlier[:3]))
    assert steps(worker.system) == {
        "place": "done",
        "system": "in progress",
        **dict.fromkeys(["units", "health", "clean"], "not started"),
    }


def test_all_steps_are_done_after_first_boot(worker: Baked) -> None:
    worker.journal(*lines("place begun looking", "place done", "units done", "clean begun removing", "clean done"))
    worker.install()
    assert steps(worker.system) == dict.fromkeys(["place", "units", "clean"], "done")


@pytest.mark.parametrize(("took", "slow"), [("0.41", False), ("9.99", False), ("10.00", True), ("231.07", True)])
def test_status_shows_the_speed_of_etcds_disk(took: str, slow: bool, plane: Baked, well: Callable[..., None]) -> None:
    well()
    plane.put(paths.ETCD_DISK_LATENCY, f"{took}\n")
    machine = collect.gather(plane.system)
    assert machine.etcd_disk_latency_ms == float(took)
    assert any("etcd's disk is slow" in warning for warning in machine.warnings) == slow
    assert f"{float(took)} ms for a synchronous write" in "\n".join(report.lines(machine, colour=False))


@pytest.mark.parametrize("text", [None, "", "what\n"])
def test_status_without_a_measurement_of_etcds_disk(text: str | None, plane: Baked, well: Callable[..., None]) -> None:
    well()
    if text is not None:
        plane.put(paths.ETCD_DISK_LATENCY, text)
    machine = collect.gather(plane.system)
    assert machine.etcd_disk_latency_ms is None
    assert "etcd's disk" not in "\n".join(report.lines(machine, colour=False))


# ---- certificates


@pytest.mark.parametrize(
    ("left", "message"),
    [(timedelta(days=456), ""), (timedelta(days=454), "warnings"), (timedelta(seconds=-1), "problems")],
)
def test_status_warns_before_certificates_expire(
    plane: Baked, well: Callable[..., None], left: timedelta, message: str
) -> None:
    well()
    plane.install()
    end = plane.secrets.generated + plane.cluster.validity.leaf
    machine = collect.gather(plane.system, now=end - left)
    lists = {"warnings": machine.warnings, "problems": machine.problems}
    for name, lines in lists.items():
        of_leaf = [line for line in lines if "kube-apiserver.crt" in line or "scheduler.conf" in line]
        assert len(of_leaf) == (2 if name == message else 0)
        assert not [line for line in lines if "-ca.crt" in line]
    assert machine.healthy == (message != "problems") or "var/lib/kubelet" in str(machine.problems)
    assert {certificate.path for certificate in machine.certificates} >= {
        "/etc/kubernetes/pki/kube-apiserver.crt",
        "/etc/kubernetes/controller-manager.conf",
        "/etc/etcd/pki/peer.crt",
        f"/{CLIENT}",
    }


@pytest.mark.slow
def test_status_lists_every_certificate(tmp_path: Path, parts: artifacts.Parts, well: Callable[..., None]) -> None:
    """This includes the kubelet's own certificates. Status also shows until when the machine can join."""
    machines = []
    for cluster in (samples.ha(), samples.external_etcd(), samples.balanced()):
        for role in sorted({node.role for node in cluster.nodes}):
            folder = tmp_path / f"{cluster.name}-{role}"
            folder.mkdir()
            machines.append(bake(folder, cluster, cluster.with_role(role)[0], parts))
            machines[-1].install()
    well()
    for baked in machines:
        paths = [file.path for file in certificates.for_node(baked.cluster, baked.node, baked.secrets)]
        wanted = {path for path in paths if path.endswith((".crt", ".conf"))}
        wanted |= {f"/{CLIENT}", f"/{SERVER}"} if baked.node.runs_kubelet else set()
        machine = collect.gather(baked.system)
        assert {certificate.path for certificate in machine.certificates} == wanted
        output = report.lines(machine, colour=False)
        for path in wanted:
            assert any(path in line and " days)" in line for line in output), path
        assert any("install by 2027-01-30" in line for line in output)


@pytest.mark.parametrize(("age", "warned"), [(290, False), (294, True)])
def test_status_warns_if_a_kubelet_does_not_renew_its_certificate(
    worker: Baked, well: Callable[..., None], age: int, warned: bool
) -> None:
    """A worker renews its certificate after 244 days. Status warns while a year without power is still possible."""
    well()
    worker.install()
    worker.put(CLIENT, kubelet_certificate(worker.root.parent, days=730, age=age))
    machine = collect.gather(worker.system)
    assert [CLIENT in line for line in machine.warnings] == ([True] if warned else [])
    assert machine.healthy


def test_status_warns_about_a_clock_that_has_lost_its_time(worker: Baked, well: Callable[..., None]) -> None:
    well(worker)
    for path in (paths.CLOCK_LOST, "/proc/stat"):
        worker.system.path(path).parent.mkdir(parents=True, exist_ok=True)
        worker.system.path(path).write_text("btime 1800000000\n")
    assert "battery is flat" in str(collect.gather(worker.system).warnings)
    worker.system.path("/proc/stat").write_text("btime 1800000300\n")
    assert "battery is flat" not in str(collect.gather(worker.system).warnings)


def test_status_reports_a_clock_that_is_behind(worker: Baked, well: Callable[..., None]) -> None:
    well()
    worker.install()
    machine = collect.gather(worker.system, now=datetime(2026, 10, 1, tzinfo=UTC))
    assert any("Check the clock" in problem for problem in machine.problems)


def test_status_without_openssl(worker: Baked, well: Callable[..., None], monkeypatch: pytest.MonkeyPatch) -> None:
    well()
    worker.install()
    (Path(os.environ["PATH"]) / "openssl").unlink()
    machine = collect.gather(worker.system)
    assert machine.not_checked == ["the certificates: openssl is not installed"]
    assert machine.healthy


# ---- output


def terminal(*words: object, **environment: str) -> str:
    """Return what the program prints on a terminal."""
    ours, its = pty.openpty()
    process = subprocess.Popen(
        [*NODEBAKE, *map(str, words)], stdout=its, env={**os.environ, "TERM": "xterm", "NO_COLOR": "", **environment}
    )
    os.close(its)
    said = b""
    try:
        while chunk := os.read(ours, 1 << 16):
            said += chunk
    except OSError:
        pass
    os.close(ours)
    process.wait()
    return said.decode()


@pytest.mark.slow
def test_colours_are_only_used_on_terminals() -> None:
    assert "\x1b[31mnot healthy\x1b[0m" in terminal("status")
    assert "\x1b" not in terminal("status", NO_COLOR="1")
    assert "\x1b" not in terminal("status", TERM="dumb")
    assert "\x1b" not in nodebake("status", fails=1)


def test_control_characters_from_files_are_not_printed(worker: Baked) -> None:
    worker.journal(*lines("place begun looking", "place failed \x1b]0;owned\x07 \x1b[2J"))
    output = nodebake_at(worker.root, "status", fails=1)
    assert "\x1b" not in output and "?]0;owned?" in output


def test_columns_are_aligned(worker: Baked, well: Callable[..., None]) -> None:
    well({"containerd.service": AGAIN})
    worker.install()
    text = report.lines(collect.gather(worker.system), colour=False)
    start = text.index("units")
    rows = text[start + 1 : text.index("", start)]
    assert len({row.index("  for ") for row in rows if not row.startswith("   ")}) == 1
    assert re.search(r"^  containerd .*(\n   .*)?restarts:\s+7", "\n".join(rows), re.MULTILINE)
    assert max(map(len, text[start:])) <= 80


@pytest.mark.parametrize("words", [(), ("nonsense",), ("status", "--nonsense"), ("apply",)])
def test_wrong_usage(words: tuple[str, ...]) -> None:
    assert nodebake(*words, fails=2)


def test_a_closed_pipe_is_not_an_error() -> None:
    command = f"{shlex.join(NODEBAKE)} status | head -n 1"
    done = subprocess.run(["bash", "-c", command], capture_output=True, text=True)
    assert (done.stdout.count("\n"), done.stderr) == (1, "")


def test_a_closed_connection_does_not_end_the_program(worker: Baked) -> None:
    """HAProxy closes connections if no API server runs. A write must then fail without SIGPIPE."""
    program.main(["health"])
    assert signal.getsignal(signal.SIGPIPE) == signal.SIG_IGN


def test_apply_starts_first_boot_and_shows_why_it_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """A second command is refused as long as the first one waits."""
    calls = list[list[str]]()

    def called(command: list[str], **_: object) -> subprocess.CompletedProcess[str]:
        calls.append(list(map(str, command)))
        if command[0] == "systemd-run":
            assert program.main(["rollback"]) == 1 and "another apply" in capfd.readouterr().err
        return subprocess.CompletedProcess(command, 73, f"output of {command[0]}")

    (tmp_path / "run").mkdir()
    with monkeypatch.context() as patched:
        patched.setattr(subprocess, "run", called)
        patched.setattr(apply, "System", lambda *_: System(tmp_path))
        assert program.main(["apply", str(tmp_path)]) == 73
    assert capfd.readouterr().err.endswith("exit code 73. Its log ends with:\noutput of journalctl\n")
    assert calls.count(["systemctl", "stop", "nodebake-first-boot.service"]) == 1
    began = next(call for call in calls if call[0] == "systemd-run")
    assert began[-4:] == [paths.FIRST_BOOT, "install", "--media", str(tmp_path)]
    assert (overlays.OVERLAYS / "common" / paths.FIRST_BOOT.lstrip("/")).exists()
    assert nodebake("apply", tmp_path / "gone", fails=2).startswith("nodebake: cannot read")


def report_objects(baked: Baked, **changes: object) -> None:
    """Write the controller's report, as nodebake-controller does."""
    digest = hashlib.sha256((baked.root / "etc/nodebake/inventory.json").read_bytes()).hexdigest()
    report = asdict(ApplyReport(digest, "generation 7 is applied", deployed=digest)) | changes
    file = baked.root / "run/nodebake-controller/status.json"
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps(report))


def test_status_shows_the_state_of_cluster_objects(plane: Baked) -> None:
    refused = "Job.batch once was refused: field is immutable"
    plane.install()
    report_objects(plane, problems=["this machine's artifact is ignored"], warnings=[refused])
    machine = collect.gather(plane.system)
    assert machine.cluster_objects == "generation 7 is applied"
    assert refused in machine.warnings
    assert "this machine's artifact is ignored" in machine.problems
    text = nodebake_at(plane.root, "status", fails=1)
    assert "cluster objects: generation 7 is applied\n" in text and refused in text
    for wrong in ({"artifact": "of the artifact before"}, {"state": None, "problems": 5}):
        report_objects(plane, **wrong)
        assert collect.gather(plane.system).cluster_objects == ""


def test_apply_shows_the_state_of_cluster_objects(
    plane: Baked, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """The command waits until the controller has processed the new artifact."""
    report_objects(plane, artifact="of the artifact before", problems=["no"])
    monkeypatch.setattr(apply, "System", lambda *_: plane.system)
    monkeypatch.setattr(subprocess, "run", lambda command, **_: subprocess.CompletedProcess(command, 0))
    for problems, code in (([], 0), (["this machine's artifact is ignored"], 1)):
        monkeypatch.setattr(time, "sleep", lambda _, reported=problems: report_objects(plane, problems=reported))
        assert program.main(["apply", str(tmp_path)]) == code
        output = capfd.readouterr()
        assert "cluster objects: generation 7 is applied" in output.out
        assert output.err.splitlines()[1:] == [f"nodebake: {line}" for line in problems]
        report_objects(plane, artifact="of the artifact before")


# ---- unusual machines


def spoil_bytes(path: Path) -> None:
    path.write_bytes(bytes(range(256)) * 40)


def spoil_text(path: Path) -> None:
    path.write_text('{"a": ' + "[" * 20_000 + "token: x\nl 0 etc/systemd/system/x.target.wants/ -> \n")


def spoil_empty(path: Path) -> None:
    path.write_bytes(b"")


def spoil_folder(path: Path) -> None:
    path.unlink()
    path.mkdir()


def spoil_circle(path: Path) -> None:
    path.unlink()
    path.symlink_to(path.name)


def spoil_fifo(path: Path) -> None:
    path.unlink()
    os.mkfifo(path)


def spoil_missing(path: Path) -> None:
    path.unlink()


@pytest.mark.slow
@pytest.mark.parametrize(
    "spoil", [spoil_bytes, spoil_text, spoil_empty, spoil_folder, spoil_circle, spoil_fifo, spoil_missing]
)
def test_damaged_files_cause_no_traceback(
    plane: Baked, well: Callable[..., None], tmp_path: Path, spoil: Callable[[Path], None]
) -> None:
    plane.install()
    plane.journal(*lines("place begun x"))
    paths = [path for path in plane.root.rglob("*") if path.is_file() and not path.is_symlink()]
    for path in paths:
        spoil(path)
    assert "Traceback" not in nodebake_at(plane.root, "status", fails=1)
    json.loads(nodebake_at(plane.root, "status", "--json", fails=1))
    nodebake_at(plane.root, "diagnose", "--output", tmp_path / "d.tar.gz")
    well()
    assert collect.gather(plane.system).problems
    assert health.find_problems(plane.system)


def test_malformed_node_json(worker: Baked) -> None:
    for text in ("[]", '"x"', "7", '{"node": [1], "generation": "x", "generated": 5, "installBy": null}', "{"):
        worker.put("etc/nodebake/node.json", text)
        machine = identity(worker.system)
        assert (machine.role, machine.generation) == ("worker", 7)


def test_unexpected_answers_of_systemd(worker: Baked, well: Callable[..., None]) -> None:
    worker.install()
    strange = {"NRestarts": "many", "StateChangeTimestamp": "@99999999999999999999", "Result": ""}
    well({"kubelet.service": strange, "containerd.service": {"Id": "another.service"}})
    assert collect.gather(worker.system).units


@pytest.mark.needs("root")  # to become an ordinary user
def test_status_lists_what_only_root_can_read(plane: Baked, tmp_path: Path) -> None:
    plane.install()
    plane.journal(*lines("place begun x"))
    for name in ("var/lib/nodebake", "var/lib/kubelet"):
        (plane.root / name).chmod(0o700)
    for folder in (tmp_path, *tmp_path.parents):
        if "pytest" in str(folder):
            folder.chmod(0o755)
    shutil.copytree(overlays.AGENT.parent, tmp_path / "nodebake")
    script = f"""
import functools, pathlib, sys
sys.path.insert(0, {str(tmp_path)!r})
from nodebake.agent.cli import main, status
status.System = functools.partial(status.System, pathlib.Path({str(plane.root)!r}))
sys.exit(main.main(["status"]))
"""
    command = [os.path.realpath(sys.executable), "-BI", "-c", script]  # the other user may be unable to enter .venv
    result = subprocess.run(command, user=65534, group=65534, extra_groups=[], capture_output=True, text=True)
    assert (result.returncode, result.stderr) == (1, "")
    assert "cannot check whether first boot has finished" in result.stdout
    for path in ("/var/lib/nodebake/installed", "/var/lib/kubelet/pki", "/etc/kubernetes/scheduler.conf"):
        assert f"  {path}: only root may read it" in result.stdout
    assert "kube-apiserver.crt: only root" not in result.stdout


# ---- diagnose


def needles(baked: Baked) -> dict[str, bytes]:
    """Return every secret of the cluster in each form that it has on a machine, by name."""
    secrets = baked.secrets
    keys = {
        **{f"ca {name}": pair.key_pem for name, pair in secrets.authorities.items()},
        **{f"key {name}": pem for name, pem in secrets.leaf_keys.items()},
        "service account": secrets.service_account.private_pem,
        "signing": secrets.signing.private_pem,
        **{f"ssh {name}": pair.private for name, pair in secrets.ssh_host_keys.items()},
        "kubelet": (baked.root / CLIENT).read_bytes().partition(b"-----END CERTIFICATE-----")[2],
    }
    forms: dict[str, bytes] = {}
    for name, pem in keys.items():
        body = b"".join(line for line in pem.splitlines() if not line.startswith(b"-----"))
        # Skip the last line, which may be the same in several keys: in an OpenSSH key it has the comment and padding.
        forms |= {f"{name} line {number}": line for number, line in enumerate(pem.splitlines()[1:-2]) if len(line) > 40}
        forms[f"{name} raw"] = (
            base64.b64decode(body)[-24:] if name.startswith("ssh") is False else base64.b64decode(body)
        )
    for node, token in secrets.tokens.items():
        forms[f"token {node}"] = token.secret.encode()
    forms["encryption key"] = base64.b64encode(secrets.encryption_keys[1])
    forms["encryption key, raw"] = secrets.encryption_keys[1]
    forms["serial seed"] = base64.b64encode(secrets.serial_seed)
    forms["registry's password"] = PASSWORD.encode()
    return forms


def haystacks(archive: Path) -> Iterator[bytes]:
    """Yield the archive, its decompressed content, and the decoded base64 text in it.

    Base64 is decoded twice, from each of four offsets.
    """
    yield archive.read_bytes()
    texts = [gzip.decompress(archive.read_bytes())]
    yield texts[0]
    for _ in range(2):
        texts = [
            base64.b64decode(word[shift : len(word) - (len(word) - shift) % 4])
            for text in texts
            for word in re.findall(rb"[A-Za-z0-9+/]{16,}", text)
            for shift in range(4)
        ]
        yield from texts


def members(archive: Path) -> dict[str, str]:
    with tarfile.open(archive) as tar:
        contents = {}
        for member in tar:
            content = tar.extractfile(member)
            assert content is not None and member.isreg()
            contents[member.name.partition("/")[2]] = content.read().decode()
        return contents


def leaks(archive: Path, baked: Baked) -> list[str]:
    whole = b"\n".join(haystacks(archive))
    return [name for name, needle in needles(baked).items() if needle in whole]


def confessions(baked: Baked) -> str:
    """Return text that contains every secret in many forms, like the log of a careless program."""
    secrets = baked.secrets
    key = secrets.leaf_keys[baked.node.name, "kube-apiserver"].decode()
    other = secrets.service_account.private_pem.decode()
    body = key.splitlines()
    token = secrets.tokens["worker-2"]
    encryption = base64.b64encode(secrets.encryption_keys[1]).decode()
    pair = base64.b64encode(f"user:{PASSWORD}".encode()).decode()
    prefixed = "".join(f"2026-12-01T10:00:00+0000 x kubelet[7]: {line}\n" for line in other.splitlines())
    return "\n".join(
        [
            "\n".join([*body[2:], "the end of a key, and what comes after it"]),
            key,
            prefixed,
            json.dumps({"key": key, "msg": "in JSON"}),
            f"client-key-data: {base64.b64encode(key.encode()).decode()}",
            f"x={base64.b64encode(b'ab' + other.encode()).decode()} shifted",
            "\n".join(secrets.ssh_host_keys[baked.node.name].private.decode().splitlines()),
            f"Authorization: Bearer {token.bearer}",
            f'"authorization":["Basic {pair}"]',
            f"token={token.bearer} and {token.bearer}, and {token.secret} alone",
            f"token-secret: {token.secret}",
            f"the key {encryption} alone; secret: {encryption}",
            f'  "auth": "{pair}"',
            f"the password is {PASSWORD}.",
            f"password: '{PASSWORD}'",
            "HTTPS_PROXY=http://user:pr0xy-pa55@proxy.example:3128/",
            "PrivateKey = wgwgwgwg",
            body[1],
            "WORDS THAT STAY",
            "\n".join(key.splitlines()[:-1]),  # an incomplete key
        ]
    )


def test_a_diagnostic_archive_contains_no_secrets(
    plane: Baked, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test runs on a control plane whose programs and logs print all secrets."""
    plane.install()
    output = confessions(plane)
    for path in (
        "var/log/cloud-init.log",
        "var/log/cloud-init-output.log",
        "var/log/apt/term.log",
        "var/lib/systemd/pstore/1798873200/001/dmesg.txt",
        "run/cloud-init/status.json",
        "var/log/pods/kube-system_coredns-x_1/coredns/0.log",
        "etc/systemd/system/kubelet.service.d/10-own.conf",
        "etc/netplan/50.yaml",
        "etc/systemd/network/wg.netdev",
        "var/lib/nodebake/journal",
        "etc/nodebake/haproxy.cfg",
        "etc/containerd/config.toml",
    ):
        plane.put(path, f"{output}\n")
    plane.put("var/log/pods/default_app-x_1/app/0.log", "A WORKLOAD'S OWN WORDS")
    plane.put("etc/containerd/certs.d/registry.example/hosts.toml", f'[header]\nauthorization = "{PASSWORD}"\n')
    plane.put("root/.kube/config", output)
    plane.put("etc/shadow", "root:$y$j9T$abc:1:::::")
    secret = tmp_path / "said"
    secret.write_text(output)
    talk = f"#!/bin/sh\nwhile IFS= read -r line; do printf '%s\\n' \"$line\"; done <{secret}\necho $0 >&2\n"
    asked = {command[0] for command in diagnose.COMMANDS.values() if "/" not in command[0]}
    talkers = asked | {"journalctl", "systemctl", *(command[0] for command in diagnose.SYSTEM_VERSIONS)}
    programs(tmp_path / "bin", dict.fromkeys(talkers - {"openssl"}, talk), monkeypatch)
    for name in (*diagnose.VERSIONS, "ctr", "crictl"):
        binary = plane.root / "opt/nodebake/current/bin" / name
        if binary.exists():
            binary.write_text(talk)
    diagnosis = diagnose.write(plane.system, tmp_path / "d.tar.gz")
    contents = members(diagnosis.path)
    for name in (
        "journal/kubelet.service.txt",
        "journal/kernel.txt",
        "containers/pods.txt",
        "network/nft.txt",
        "versions.txt",
        "files/var/log/cloud-init.log",
        "files/var/lib/systemd/pstore/1798873200/001/dmesg.txt",
        "files/var/log/pods/kube-system_coredns-x_1/coredns/0.log",
        "status.json",
        "systemd/properties.txt",
        "files/etc/systemd/system/kubelet.service.d/10-own.conf",
        "files/etc/netplan/50.yaml",
    ):
        assert name in contents, sorted(contents)
        if name != "status.json":
            assert "WORDS THAT STAY" in contents[name], name
            assert "and what comes after it" in contents[name]
            assert REDACTED in contents[name]
    assert leaks(diagnosis.path, plane) == []
    text = "\n".join(contents.values())
    for word in ("pr0xy-pa55", "wgwgwgwg", "OWN WORDS", "$y$j9T", PASSWORD):
        assert word not in text
    assert "etc/shadow" not in text
    files = {name.removeprefix("files/") for name in contents if name.startswith("files/")}
    assert not files & {
        "etc/kubernetes/encryption.yaml",
        "etc/kubernetes/bootstrap-kubelet.conf",
        "etc/kubernetes/scheduler.conf",
        "etc/nodebake/objects/90-tokens.yaml",
        "etc/nodebake/objects/10-cluster.yaml",
        "var/lib/kubelet/config.json",
        "etc/containerd/certs.d/registry.example/hosts.toml",
    }
    assert not [name for name in files if name.endswith((".key", ".pem", ".crt"))]
    assert {"etc/nodebake/node.env", "etc/kubernetes/kubelet.yaml", "etc/nodebake/node.json"} <= files
    listed = contents["listing.txt"]
    assert re.search(r"^100600 .* /etc/kubernetes/encryption.yaml$", listed, re.MULTILINE)
    assert "CN = kube-apiserver" in contents["certificates.txt"]


def test_diagnose_writes_a_private_archive_and_lists_what_is_missing(worker: Baked, tmp_path: Path) -> None:
    worker.install()
    worker.put("var/log/cloud-init.log", f"joined with {worker.secrets.tokens['worker-1'].bearer}\n")
    target = tmp_path / "d.tar.gz"
    said = nodebake_at(worker.root, "diagnose", "--output", target)
    assert said.splitlines()[0] == str(target)
    assert target.stat().st_mode & 0o777 == 0o600
    assert sorted(path.name for path in tmp_path.glob("*d.tar.gz*")) == ["d.tar.gz"]
    contents = members(target)
    assert contents["files/var/log/cloud-init.log"] == f"joined with {REDACTED}\n"
    assert "network/routes: ip is not installed" in contents["about.txt"]
    assert "network/routes.txt" not in contents
    assert leaks(target, worker) == []
    nodebake_at(worker.root, "diagnose", "--output", target)  # replaces the older archive


def test_path_of_the_diagnostic_archive(worker: Baked, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.chdir(tmp_path)
    programs(tmp_path / "bin", {}, monkeypatch)
    diagnosis = diagnose.write(worker.system, None)
    assert re.fullmatch(r"nodebake-worker-1-\d{8}T\d{6}Z\.tar\.gz", diagnosis.path.name)
    assert diagnosis.path.parent == tmp_path
    said = nodebake_at(worker.root, "diagnose", "--output", tmp_path / "no" / "d.tar.gz", fails=1)
    assert said.startswith("nodebake: cannot write the archive: ") and "No such file or directory" in said


def test_diagnose_continues_if_a_part_fails(worker: Baked, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*words: object) -> None:
        raise RuntimeError("nobody foresaw this")

    monkeypatch.setattr(collect, "gather", fail)
    programs(tmp_path / "bin", {}, monkeypatch)
    diagnosis = diagnose.write(worker.system, tmp_path / "d.tar.gz")
    contents = members(diagnosis.path)
    assert "status: RuntimeError: nobody foresaw this" in contents["about.txt"]
    assert "files/etc/nodebake/node.env" in contents


@pytest.mark.parametrize(
    "text",
    [
        "--enable-bootstrap-token-auth=true",
        "--initial-cluster-token=ha",
        "    --service-account-signing-key-file=/etc/kubernetes/pki/sa.key \\",
        "authentication:\n  anonymous:\n    enabled: false\nauthorization:\n  mode: Webhook\n",
        "sha256:e6a6cec3b6ab5dcec64a278de109fb294da9df758060b2a89a897e85a995ba03",
        "d8e8fca2dc0f896fd7cb4cb0031ba2494b6d3f8f5c9e0a1b2c3d4e5f60718293  etc/nodebake/node.env",
        "-----BEGIN CERTIFICATE-----\nMIIBszCCAVmgAwIBAgIUb2Zm\n-----END CERTIFICATE-----\n",
        "2026-12-01T10:00:00+0000 worker-1 kubelet[7]: I1201 10:00:00.000000 7 server.go:1] Started kubelet",
        "nodebake-images.service loaded active",
        "https://192.168.10.11:2379,https://192.168.10.12:2379",
        "secretName: tls-app",
        "no token was found",
    ],
)
def test_text_without_secrets_is_not_changed(text: str) -> None:
    assert Redactor().redact(text) == text


@pytest.mark.parametrize(
    ("text", "left"),
    [
        ("a abcdef.0123456789abcdef b", f"a {REDACTED} b"),
        ('{"token":"x y", "a": 1}', f'{{"token":{REDACTED}, "a": 1}}'),
        ("Authorization: Basic dXNlcjpwdw==\nnext", f"Authorization: {REDACTED}\nnext"),
        ("curl -H 'authorization: Bearer x.y.z'", f"curl -H 'authorization: {REDACTED}"),
        ("bearer abc.def next", f"bearer {REDACTED} next"),
        ("http://user:pw@host/", f"http://{REDACTED}@host/"),
        ("PrivateKey = abc=", f"PrivateKey = {REDACTED}"),
        ("client-key-data: LS0tLS1CRUdJTg==", f"client-key-data: {REDACTED}"),
        ("x eyJhbGciOiJSUzI1NiJ9.eyJpc3MiOiJrdWJlIn0.c2ln y", f"x {REDACTED} y"),
        ("auth_pass 1\nauth_pass: geheim", f"auth_pass {REDACTED}\nauth_pass: {REDACTED}"),
        ("  wpa-psk geheim\n", f"  wpa-psk {REDACTED}\n"),
        ("ctl --password geheim --token abc run", f"ctl --password {REDACTED} --token {REDACTED} run"),
        ("curl -u admin:geheim host", f"curl -u admin:{REDACTED} host"),
        ("-----BEGIN EC PRIVATE KEY-----\nabc", REDACTED),
        ("AgEAMBMGByq\nGSM49\n-----END PRIVATE KEY-----\nnext", f"{REDACTED}\nnext"),
    ],
)
def test_text_that_looks_like_a_secret_is_removed(text: str, left: str) -> None:
    assert Redactor().redact(text) == left


def test_overlays_contain_no_python_programs() -> None:
    """They belong into recipes/nodebake/agent, where they are linted, typed and tested."""
    paths = [path for path in overlays.OVERLAYS.rglob("*") if path.is_file()]
    assert [path for path in paths if re.match(rb"#!.*python", path.read_bytes()[:80])] == []


def test_the_program_writes_no_compiled_files(worker: Baked) -> None:
    """`nodebake status` changes no file on the machine."""

    def tree() -> Sequence[tuple[str, float]]:
        return sorted((str(path), path.lstat().st_mtime) for path in worker.root.rglob("*"))

    before = tree()
    installed = [*NODEBAKE[:2], f"{worker.root}{overlays.CURRENT}/nodebake/agent"]
    result = subprocess.run([*installed, "status"], capture_output=True, text=True)
    assert "not healthy" in result.stdout
    assert nodebake_at(worker.root, "status", fails=1).startswith("worker-1: worker")
    assert tree() == before
