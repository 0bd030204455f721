"""The parts of `doit lab` that need no machine: kubeconfig, progress, relay, and the list of machines."""

import os
import re
import shlex
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import cast

import pytest
import yaml

from nodebake.builder.lab import background, progress, relay
from nodebake.builder.lab.container import Container
from nodebake.builder.lab.host import LabError
from nodebake.builder.util.locks import locked
from tests.conftest import ROOT

ADMIN = {
    "apiVersion": "v1",
    "kind": "Config",
    "clusters": [
        {"name": f"c-{name}", "cluster": {"server": f"https://{name}:6443", "certificate-authority-data": "Q0E="}}
        for name in ("one", "two")
    ],
    "contexts": [{"name": name, "context": {"cluster": f"c-{name}", "user": "admin"}} for name in ("one", "two")],
    "current-context": "two",
    "users": [{"name": "admin", "user": {"client-key-data": "S0VZ"}}],
}


def test_activation_selects_the_lab_even_if_the_shell_has_another_cluster() -> None:
    build = Path("/home/o'neil/my $site/build/fra1")
    script = background.activation(build / "lab") + "printenv KUBECONFIG PATH"
    output = subprocess.check_output(["sh", "-c", script], env={"KUBECONFIG": "real", "PATH": "/usr/bin"}, text=True)
    assert output.splitlines() == [f"{build}/lab/kubeconfig", f"{build}/lab:{build}:/usr/bin"]


def test_the_kubeconfig_points_to_the_loopback_address(tmp_path: Path) -> None:
    (tmp_path / "admin.conf").write_text(yaml.safe_dump(ADMIN))
    config = yaml.safe_load(background.kubeconfig(tmp_path / "admin.conf", 4711))
    assert config["clusters"] == [
        {"name": "c-one", "cluster": {"server": "https://127.0.0.1:4711", "certificate-authority-data": "Q0E="}}
    ]
    assert [context["name"] for context in config["contexts"]] == [config["current-context"]] == ["one"]
    assert config["users"] == ADMIN["users"]


def test_down_removes_the_disks_of_killed_labs_only(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    background.down(tmp_path / "ha")
    runs = tmp_path / "lab/runs"
    (runs / "killed/control-1").mkdir(parents=True)
    with locked(runs / "running/lock"):
        background.down(tmp_path / "ha")
    assert list(runs.iterdir()) == [runs / "running"]


def test_image_archives_are_found_by_their_suffix(tmp_path: Path, capsys) -> None:
    for name in ("b.tar", "a.tar.gz", "c.tar.zst", "notes.txt", "d.tar.sig"):
        (tmp_path / name).touch()
    assert [path.name for path in background.archives(tmp_path)] == ["a.tar.gz", "b.tar", "c.tar.zst"]
    assert "notes.txt" in capsys.readouterr().err


def test_the_current_step_is_read_from_the_console() -> None:
    console = (
        "[  OK  ] Reached target basic.target.\r\n[   12.1] sh[297]: first-boot: checking that this machine is only\r\n"
    )
    assert progress.step("", None) == "booting"
    assert progress.step(console, None) == "checking that this machine is only"
    console += "[   12.2] sh[297]: first-boot: WARNING: etcd's disk is slow\r\n"
    assert progress.step(console, None) == "checking that this machine is only"
    console += "[   12.3] sh[297]: first-boot: swap is on: /dev/vdb\r\n[   12.3] sh[297]:   -> turn it off\r\n"
    assert progress.step(console, None) == "swap is on: /dev/vdb -> turn it off"
    console += "[   12.4] sh[297]: first-boot: waiting since 2026-12-01 10:00 UTC: etcd is starting\r\n"
    assert progress.step(console, None) == "waiting: etcd is starting"
    assert progress.step(console, False) == "joined the cluster, not Ready yet"
    assert progress.step(console, True) == "Ready"


SHOW = """
from nodebake.builder.lab.progress import Display
with Display(["one", "two"]) as display:
    for line in ("preparing", "one: booting", "two: booting", "one: booting", "one: Ready"):
        display.show(line)
"""


def test_a_terminal_shows_one_line_for_each_machine() -> None:
    shown = shown_on_a_terminal(TERM="xterm")
    last = shown.rpartition("\x1b[2K")[2]  # the last redraw
    assert "preparing" in shown
    assert re.search(r"^one  \x1b\[32mReady after \d+ s", last) and re.search(r"\ntwo  booting, \d+ s", last)
    assert "\x1b[32m" not in shown_on_a_terminal(TERM="xterm", NO_COLOR="1")


def shown_on_a_terminal(**environment: str) -> str:
    command = ["script", "--quiet", "--return", "--command", shlex.join([sys.executable, "-c", SHOW]), "/dev/null"]
    return subprocess.run(command, cwd=ROOT, env={**os.environ, **environment}, capture_output=True, text=True).stdout


def test_a_log_has_one_line_for_each_step() -> None:
    result = subprocess.run([sys.executable, "-c", SHOW], cwd=ROOT, capture_output=True, text=True)
    assert re.sub(r"\d+ s", "N s", result.stdout).splitlines() == [
        "preparing",
        "one: booting (N s)",
        "two: booting (N s)",
        "one: Ready (N s)",
    ]


def test_the_port_depends_only_on_the_clusters_name() -> None:
    with relay.listen("one") as first, relay.listen("one") as second, relay.listen("two") as other:
        port = first.getsockname()[1]
        assert len({port, second.getsockname()[1], other.getsockname()[1]}) == 3
    with relay.listen("one") as again:
        assert again.getsockname()[1] == port


@pytest.fixture
def relayed() -> Iterator[socket.socket]:
    """A connection through the relay to a server that returns all data after the client has finished sending.

    The relay first tries another control plane, which does not answer.
    """

    def serve(server: socket.socket) -> None:
        connection, _ = server.accept()
        with connection:
            data = b"".join(iter(lambda: connection.recv(1 << 16), b""))
            connection.sendall(b"received " + data)

    with socket.create_server(("127.0.0.99", 6443)) as plane, socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=serve, args=(plane,), daemon=True).start()
        threading.Thread(
            target=relay.serve, args=(server.dup(), lambda: ["127.0.0.98", "127.0.0.99"]), daemon=True
        ).start()
        with socket.create_connection(server.getsockname(), timeout=10) as client:
            yield client


def test_the_relay_copies_data_in_both_directions(relayed: socket.socket) -> None:
    sent = os.urandom(3_000_000)
    relayed.sendall(sent)
    relayed.shutdown(socket.SHUT_WR)
    assert b"".join(iter(lambda: relayed.recv(1 << 16), b"")) == b"received " + sent


@pytest.mark.slow
def test_the_relay_keeps_idle_connections_open(relayed: socket.socket) -> None:
    """A Kubernetes watch may be silent for longer than the relay's connection timeout."""
    relayed.sendall(b"a")
    time.sleep(3.5)
    relayed.sendall(b"b")
    relayed.shutdown(socket.SHUT_WR)
    assert b"".join(iter(lambda: relayed.recv(1 << 16), b"")) == b"received ab"


@dataclass
class RebootingMachine:
    """A machine in one of the states that a reboot passes through."""

    name: str
    init: int | None
    wants_reboot: bool = False

    def find_init(self) -> int | None:
        return self.init

    def power_on(self) -> None:
        if self.init is None:
            raise LabError("no network interface")
        self.wants_reboot = False


def supervise(folder: Path, *machines: RebootingMachine) -> list[str]:
    """Supervise the machines once, and return the names that the lab's commands find."""
    background.supervise_machines(cast(list[Container], machines), os.getpid(), folder / "processes")
    return [line.split()[0] for line in (folder / "processes").read_text().splitlines()]


def test_machines_are_listed_while_their_init_runs(tmp_path: Path) -> None:
    with subprocess.Popen(["true"]) as ended:
        ended.wait()
    slow = RebootingMachine("slow", None)
    machines = (RebootingMachine("init-has-ended", ended.pid), slow, RebootingMachine("running", os.getpid()))
    assert supervise(tmp_path, *machines) == ["-", "running"]
    slow.init = os.getpid()
    assert supervise(tmp_path, *machines) == ["-", "slow", "running"]


def test_a_machine_that_cannot_restart_does_not_end_the_lab(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    failing = RebootingMachine("failing", None, wants_reboot=True)
    other = RebootingMachine("other", os.getpid(), wants_reboot=True)
    assert supervise(tmp_path, failing, other) == ["-", "other"]
    assert failing.wants_reboot and not other.wants_reboot
    assert "cannot power on failing again: no network interface" in capsys.readouterr().out
