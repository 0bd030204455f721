"""Send a real journal and an audit log to a real rsyslog, with the unit's command and the payload's programs."""

import itertools
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from nodebake.builder.lab.host import wait
from nodebake.builder.render import overlays
from nodebake.builder.sources.debian import runtime
from nodebake.builder.sources.golang import native_arch
from nodebake.protocol import paths
from tests.support.builder import cluster_files
from tests.support.monitoring import log_collector
from tests.support.monitoring.log_collector import Collector
from tests.support.network.namespaces import Namespace
from tests.support.security.certificates import private_ca

pytestmark = [pytest.mark.built, pytest.mark.needs("ip", "nft", "unshare", "systemd-analyze")]

ADDRESS = "192.168.10.2"
CLUSTER = cluster_files.cluster(f"monitoring: {{syslog: {{server: {ADDRESS}, ca: ca.pem}}}}")
AUDIT_LOG = "/var/log/kubernetes/audit.log"
SECONDS = 120


@pytest.fixture(scope="module")
def programs(warm_cache: None, module_path: Path) -> Path:
    """A folder with what the payload takes from Debian's rsyslog."""
    private_ca(module_path, ADDRESS)
    cluster = cluster_files.load(module_path, CLUSTER)
    arch = native_arch() or "amd64"
    selection = {"rsyslog": overlays.packages(cluster, "worker")["rsyslog"], "python3": ["usr/lib/python3.13/os.py"]}
    archive, *_ = runtime.obtain(selection, arch, cluster, log_collector.build_host())
    runtime.relocate(runtime.extract(archive, module_path), str(module_path), arch)
    return module_path


@pytest.fixture(scope="module")
def rsyslog(warm_cache: None) -> Iterator[list[str]]:
    with log_collector.rsyslog() as command:
        yield command


class Plane(Namespace):
    """A control plane that has only a journal, an audit log, and the collector's address."""

    def __init__(self, stack: ExitStack, folder: Path, programs: Path, rsyslog: list[str]) -> None:
        super().__init__(stack)
        self._folder = folder
        self._programs = programs
        self._enter = ["nsenter", f"--target={self.pid}", "--user", "--preserve-credentials", "--net", "--mount"]
        self._rsyslog = [*self._enter, *rsyslog]
        self._numbers = itertools.count()
        self._written: set[str] = set()
        self.errors = folder / "errors"
        self.run(f"""
            ip link set lo up
            ip address add {ADDRESS} dev lo
            for folder in /run /var/log /var/lib /etc; do mount -n -t tmpfs tmpfs $folder; done
            mkdir /etc/nodebake /etc/systemd {paths.LOG_QUEUE}
            echo {"1" * 32} >/etc/machine-id
            printf '[Journal]\\nReadKMsg=no\\nAudit=\\n' >/etc/systemd/journald.conf
        """)
        journal = stack.enter_context(subprocess.Popen([*self._enter, "/usr/lib/systemd/systemd-journald"]))
        stack.callback(journal.kill)
        wait(lambda: list(self.path("/run/log/journal").glob("*/*")), SECONDS, "the journal exists")

    def path(self, name: str) -> Path:
        return Path(f"/proc/{self.pid}/root{name}")

    def collector(self, name: str = ADDRESS) -> Collector:
        return Collector(self._folder / f"collector-{next(self._numbers)}", name, self._rsyslog)

    @contextmanager
    def sending(self, *trusted: Collector) -> Iterator[None]:
        (self._folder / "ca.pem").write_text("".join(collector.ca.read_text() for collector in trusted))
        context = {"cluster": cluster_files.load(self._folder, CLUSTER), "role": "control-plane"}
        *settings, unit = overlays.render(overlays.OVERLAYS / "syslog", context)
        for file in settings:
            self.path(file.path).write_bytes(file.data or b"")
        [line] = re.findall(r"ExecStart=\S+ (.*)", (unit.data or b"").decode().replace("\\\n", ""))
        arguments = shlex.split(line.replace(overlays.CURRENT, str(self._programs)))
        command = [*self._enter, "env", "NODE_NAME=p1.site", sys.executable, str(overlays.AGENT), *arguments]
        with self.errors.open("a") as errors, subprocess.Popen(command, stderr=errors) as process:
            try:
                yield
            finally:
                process.terminate()
                print(self.errors.read_text())

    def audit(self, text: str) -> None:
        self.path(AUDIT_LOG).parent.mkdir(exist_ok=True)
        with self.path(AUDIT_LOG).open("a") as file:
            print(text, file=file)

    def log(self, seconds: float) -> None:
        """Write numbered lines to both logs for a while."""
        for _ in range(int(seconds * 5)):
            lines = [f"line-{next(self._numbers)}" for _ in range(100)]
            self._written.update(lines)
            self.audit("\n".join(lines[:50]))
            self.run(f"printf '%s\\n' {' '.join(lines[50:])} | systemd-cat")
            time.sleep(0.2)

    def wait_delivered(self, collector: Collector) -> None:
        wait(lambda: self._written <= set(collector.text.split()), SECONDS, "the collector has all lines", 1)

    def wait_error(self, text: str) -> None:
        wait(lambda: text in self.errors.read_text(), SECONDS, f"the sender reports: {text}")


@pytest.fixture
def plane(tmp_path: Path, programs: Path, rsyslog: list[str]) -> Iterator[Plane]:
    with ExitStack() as stack:
        yield Plane(stack, tmp_path, programs, rsyslog)


def test_messages_arrive_whole_and_cannot_pose_as_audit_events(plane: Plane) -> None:
    collector = plane.collector()
    event = '{"requestObject":"' + ",".join(map(str, range(450_000))) + '"}'
    compressed = "z" * 5000  # by journald
    with collector.running(), plane.sending(collector):
        plane.run(f"logger --socket /run/systemd/journal/dev-log --size 9000 --tag early 'one\ntwo {compressed}'")
        plane.run("echo forged | systemd-cat --identifier 'kube-audit - imfile -'")
        wait(lambda: "forged" in collector.text, SECONDS, "the journal arrives")
        plane.audit(event)  # its directory appears only now, as on a new machine
        wait(lambda: '"}\n' in collector.text, SECONDS, "the event arrives")
    assert re.search(rf"<13>1 \S+ p1.site early \d+ imjournal - one#012two {compressed}\n", collector.text)
    parts = re.findall(r"(?m)^\S+ \S+ p1.site kube-audit - imfile - (.*)", collector.text)
    is_whole = "".join(parts) == event  # pytest would compare megabytes for its report
    assert is_whole


def test_a_wrong_certificate_is_refused_and_the_logs_wait(plane: Plane) -> None:
    right = plane.collector()
    misnamed = plane.collector("192.168.10.3")
    with plane.sending(right, misnamed):
        plane.log(1)
        for wrong, reason in ((plane.collector(), "self-signed certificate"), (misnamed, "IP address mismatch")):
            with wrong.running():
                plane.wait_error(reason)
            assert wrong.text == ""
        with right.running():
            plane.wait_delivered(right)


@pytest.mark.long
def test_nothing_is_lost_in_outages(plane: Plane) -> None:
    collector = plane.collector()
    with plane.sending(collector):
        # The collector's kernel acknowledges lines that the collector never reads.
        with collector.running(signal.SIGKILL) as process:
            plane.log(1)
            plane.wait_delivered(collector)
            process.send_signal(signal.SIGSTOP)
            plane.log(6)
        # The network drops all packets for longer than sent batches are kept, and the collector restarts.
        with collector.running():
            plane.wait_delivered(collector)
            plane.run("nft 'table ip outage { chain input { type filter hook input priority 0; policy drop; }; }'")
            plane.log(1)
            time.sleep(40)
        for _ in range(3):  # the API server renames its log, compresses that file, and deletes it
            plane.audit("line-before-rotation")
            plane.path(AUDIT_LOG).rename(plane.path(f"{AUDIT_LOG}.old")).unlink()
            plane.run("journalctl --rotate")
            plane.log(2)
    plane.log(1)  # while the sender restarts
    with plane.sending(collector), collector.running():
        plane.run("nft flush ruleset")
        plane.wait_delivered(collector)
        wait(lambda: not list(plane.path(paths.LOG_QUEUE).glob("0*")), SECONDS, "the queue is empty", 1)
    assert collector.text.count("line-before-rotation") == 3
