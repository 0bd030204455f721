"""Test the text above the login prompt with the real agetty, and the copy of first boot's output."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import CommandResult, System
from nodebake.agent.status import console, health
from nodebake.agent.status.monitor import HealthMonitor
from nodebake.builder.render.overlays import OVERLAYS
from nodebake.protocol import os_image, paths
from nodebake.protocol.updates.generation import Generation, Lineage
from tests.support.needs import unavailable

LINKS = [
    {"ifname": "lo", "addr_info": [{"local": "127.0.0.1", "scope": "host"}]},
    {"ifname": "eth0", "addr_info": [{"local": "192.168.10.21", "scope": "global"}]},
    {"ifname": "br0", "linkinfo": {"info_kind": "bridge"}, "addr_info": [{"local": "10.60.0.11", "scope": "global"}]},
    {"ifname": "cni0", "linkinfo": {"info_kind": "bridge"}, "addr_info": [{"local": "10.244.0.1", "scope": "global"}]},
]
FILES = {
    paths.INSTALLED: "",
    paths.NETWORK: '{"network": {"bridges": {"br0": {}}}}',
    paths.NODE_JSON: '{"node": "control-1", "role": "control-plane", "cluster": "ha"}',
    paths.GENERATION: Lineage(Generation(7)).to_json(),
    paths.VERSIONS: '{"kubernetes": "v1.37.1"}',
    os_image.VERSION_FILE: "6.12.48-0123\n",
}


class Screen:
    """An installed machine. This computer's own prompts are not reloaded."""

    def __init__(self, root: Path) -> None:
        self.system = System(root)
        self.monitor = HealthMonitor(self.system, console.Console(self.system))
        self.problems: list[str] = []
        self.reloads = 0
        for path, text in FILES.items():
            write_atomic(self.system.path(path), text)

    def run(self, command: list[str]) -> CommandResult:
        self.reloads += command == ["agetty", "--reload"]
        return CommandResult(json.dumps(LINKS), 0)

    def refreshed(self) -> str:
        """Return what agetty prints, without colours."""
        self.monitor.refresh()
        agetty = shutil.which("agetty", path="/usr/sbin:/sbin") or unavailable("agetty is missing")
        command = [agetty, "--issue-file", str(self.system.path(paths.CONSOLE_TEXT)), "--show-issue"]
        controller, terminal = os.openpty()
        with os.fdopen(controller), os.fdopen(terminal):
            output = subprocess.check_output(command, stdin=terminal, text=True)
        return re.sub(r"\x1b\[[\d;]*m", "", output)


@pytest.fixture
def screen(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Screen:
    screen = Screen(tmp_path)
    monkeypatch.setattr(console, "run", screen.run)
    monkeypatch.setattr(health, "find_problems", lambda _: screen.problems)
    return screen


def test_the_console_describes_the_machine(screen: Screen) -> None:
    assert screen.refreshed().strip("\n").splitlines()[:-1] == [
        "  machine      control-1, control-plane of cluster ha",
        "  addresses    192.168.10.21 (eth0), 10.60.0.11 (br0)",
        "  system       6.12.48-0123",
        "  Kubernetes   v1.37.1",
        "  generation   7",
        "  health       healthy",
    ]


def test_the_console_says_why_no_application_starts(screen: Screen) -> None:
    report = {"artifact": "", "state": "", "problems": [], "warnings": [], "waiting": "no application starts"}
    write_atomic(screen.system.path(paths.CONTROLLER_STATUS), json.dumps(report))
    assert "healthy, but waiting\n  problem      no application starts" in screen.refreshed()
    assert screen.monitor.problems == []


def test_only_a_change_is_printed(screen: Screen) -> None:
    assert screen.refreshed() == screen.refreshed()
    assert screen.reloads == 1
    screen.problems = ["kubelet is not running"]
    assert "not healthy\n  problem      kubelet is not running" in screen.refreshed()
    screen.system.path(paths.INSTALLED).unlink()
    assert "installing" in screen.refreshed()
    assert screen.reloads == 3


def test_a_rejected_worker_names_the_command_during_its_installation(screen: Screen) -> None:
    screen.system.path(paths.INSTALLED).unlink()
    assert "problem" not in screen.refreshed()
    write_atomic(screen.system.path(paths.TOKEN_REJECTED), "")
    assert "sudo nodebake admit" in screen.refreshed()


def test_problems_neither_control_nor_fill_the_screen(screen: Screen) -> None:
    screen.problems = ["\x1b[2J \\e[2J \n" + "long " * 500] * 20
    text = screen.refreshed()
    assert "\x1b" not in text
    assert "sudo nodebake status" in text
    assert len(text.splitlines()) <= 22  # Debian's title and the prompt need three lines
    assert max(map(len, text.splitlines())) <= 80


def test_damaged_files_do_not_end_the_daemon(screen: Screen) -> None:
    for path in FILES:
        screen.system.path(path).write_bytes(b"\xff[")
    assert "Kubernetes   unknown" in screen.refreshed()


def test_first_boot_reaches_the_serial_port_and_keeps_its_exit_code(tmp_path: Path) -> None:
    (tmp_path / "active").write_text("missing ttyS0 tty0\n")
    for name in ("ttyS0", "tty0"):
        (tmp_path / name).touch()
    script = (OVERLAYS / "os/usr/lib/nodebake/on-all-consoles").read_text()
    script = script.replace("/sys/class/tty/console/", "").replace("of=/dev/", "of=")
    command = ["bash", "-c", script, "on-all-consoles", "sh", "-c", "echo refused >&2; exit 80"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True)
    assert (result.returncode, result.stdout) == (80, b"refused\n")
    assert (tmp_path / "ttyS0").read_bytes() == b"refused\r\n"
    assert (tmp_path / "tty0").read_bytes() == b""  # systemd writes there
    assert not (tmp_path / "missing").exists()


def test_the_image_runs_the_same_first_boot_as_other_systems() -> None:
    unit = (OVERLAYS / "common/etc/systemd/system/nodebake-first-boot.service").read_text()
    drop_in = (OVERLAYS / "os/usr/lib/systemd/system/nodebake-first-boot.service.d/consoles.conf").read_text()
    assert re.findall("ExecStart=(.+)", unit) == re.findall("on-all-consoles (.+)", drop_in)
