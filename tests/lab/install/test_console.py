"""Test a machine's console: a legacy BIOS, a second serial port, no network, and a first try."""

import os
import re
import shlex
import signal
import subprocess
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from nodebake.builder.artifacts import seed
from nodebake.builder.lab import host
from nodebake.builder.lab.host import wait
from tests.lab.harness import rootfs
from tests.lab.harness.scenario import Baker
from tests.lab.harness.server import FAILURES, START, Server, alone
from tests.lab.harness.virtual import qemu_command
from tests.support.manual import runbook

pytestmark = pytest.mark.vm

PAGE = runbook.section("boot-an-iso-in-qemu")
REFUSALS = (*FAILURES, "Nodebake: cannot", "Login incorrect")
PASSWORD = "correct horse"


def password_hash() -> str:
    return host.run(["openssl", "passwd", "-6", PASSWORD]).stdout.strip()


@dataclass
class Terminal:
    """The terminal in which a shell runs QEMU."""

    process: subprocess.Popen[bytes]
    log: Path

    def expect(self, text: str, seconds: float = START) -> None:
        def is_shown() -> bool:
            output = self.log.read_text(errors="replace")
            has_failed = any(failure in output for failure in ("Kernel panic", "Login incorrect", "  -> "))
            assert text in output or (self.process.poll() is None and not has_failed), output[-3000:]
            return text in output

        wait(is_shown, seconds, f"{self.log} shows {text!r}", interval=0.5)

    def send(self, text: str) -> None:
        assert self.process.stdin
        os.write(self.process.stdin.fileno(), text.encode())


@contextmanager
def terminal(script: str, folder: Path) -> Iterator[Terminal]:
    """Run a script in a folder, as if Debian's QEMU and OVMF were installed."""
    root = rootfs.obtain(rootfs.EMULATOR["amd64"])
    command = qemu_command(root, "qemu-system-x86_64")
    for firmware in (root, rootfs.obtain(rootfs.FIRMWARE["amd64"])):
        for name in ("usr/share/qemu", "usr/share/seabios", "usr/lib/ipxe/qemu"):
            command += ["-L", firmware / name]
    shell = ["bash", "-ec", f'qemu-system-x86_64() {{ {shlex.join(map(str, command))} "$@"; }}\n{script}']
    log = folder / "terminal.log"
    with (
        log.open("wb") as out,
        subprocess.Popen(shell, cwd=folder, stdin=subprocess.PIPE, stdout=out, stderr=out, process_group=0) as process,
    ):
        try:
            yield Terminal(process, log)
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)


def log_in(console: Server | Terminal, user: str, password: str = PASSWORD) -> None:
    console.send(f"{user}\r")
    console.expect("Password: ", 120)
    console.send(f"{password}\r")
    console.expect(":~# " if user == "root" else ":~$ ", 300)


@pytest.mark.parametrize("device", ["ide-cd", "usb-storage"])
def test_a_legacy_bios_asks_for_uefi_and_tries_the_next_device(device: str, tmp_path: Path) -> None:
    seed.write_iso({"esp.img": bytes(4 << 20)}, tmp_path / "a.iso", label=seed.LABEL, mtime=1)
    drive = f"-drive if=none,id=iso,format=raw,file=a.iso -usb -device {device},drive=iso,bootindex=0"
    with terminal(f"qemu-system-x86_64 -nographic -nic none {drive}", tmp_path) as console:
        wait(lambda: b"No bootable device" in console.log.read_bytes(), 120, "the BIOS has tried all devices")
        console.expect("switch to UEFI", 1)


def test_the_second_port_has_all_prompts_and_the_password_needs_no_network(bake: Baker, tmp_path: Path) -> None:
    hashed = password_hash()
    bake.write(
        "encrypted",
        "media: {type: thin}",
        'operatingSystem: {diskEncryption: false, kernelArgs: ["console=ttyS1,115200", "site.test=a;$b"]}',
        f'access: {{machineUsers: [{{name: night, passwordHash: "{hashed}"}}]}}',
    )
    bake.run("encrypted", "boot")
    build = bake.project.root / "build/encrypted"
    with alone(bake.project, "encrypted", "etcd-1") as server:
        assert hashed.encode() not in (build / "seeds/etcd-1.iso").read_bytes()
        passphrase = bake.run("encrypted", "reveal", "etcd-1").split()[-1]
        server.secure_boot = False
        server.eject(seed.LABEL)
        server.insert(build / "boot-amd64/boot.iso")
        server.insert(build / "seeds/etcd-1.iso")
        server.power_on()
        server.expect("Reinstall this machine", failures=REFUSALS)
        server.press("r")  # a submenu has its own variables
        server.expect("DESTROY", 60, REFUSALS)
        server.press("y")
        server.expect("step 1 of 5", failures=REFUSALS)  # before the installer reads the seed, so GRUB has read it
        server.expect("Passphrase", failures=REFUSALS)
        server.send(f"{passphrase}\r")
        server.expect("step 5 of 5", failures=REFUSALS)
        server.pull_cable()
        server.expect("first-boot: cannot download", failures=REFUSALS)
        server.screenshot(tmp_path / "screen.png")
        server.wait(lambda: "login: " in server.console, 100, "agetty runs")  # it discards earlier input
        log_in(server, "night")
        server.send("cat /proc/cmdline; systemctl show dev-ttyS1.device | grep JobRun\r")
        server.expect(" nodebake.args console=ttyS1,115200 site.test=a;$b nodebake.slot=a console=tty0\n", 60)
        server.expect("JobRunningTimeoutUSec=infinity", 300)
        server.expect(":~$ ", 300)
        # The screen has no line ends. cloud-init prints the SSH host keys, but nothing below first boot's message.
        server.send("until sudo grep -ao 'boot: can.*' /dev/vcs1;do sleep 5;done\r")
        screen = server.expect(":~$ ", 300)
        assert not re.search("(?i)cloud-init|ci-info", screen), screen


def test_the_documented_qemu_command_installs_a_machine(bake: Baker) -> None:
    [commands] = map(textwrap.dedent, re.findall(r"(?s)```\w+\n(.*?) *```", PAGE))
    bake.project.remember("single")
    bake.project.doit("cluster=recipes/clusters/single.yaml")
    password = bake.project.doit("reveal", "only", "cluster=recipes/clusters/single.yaml").stdout.split()[-1]
    with terminal(commands, bake.project.root) as console:
        for text in ("step 5 of 5", "only login: ", "checking programs, users, kernel and ports"):
            console.expect(text)
        log_in(console, "root", password)
