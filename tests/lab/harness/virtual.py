"""Lab machines in QEMU without KVM. VirtualMachine has its own Debian 13; server.py has a machine with empty disks.

The lab runs programs as an operator does: over SSH as the cluster file's administrator (see access()), with sudo.
This needs a working network. If the machine has none, only its console can be read.
"""

import json
import os
import re
import shlex
import signal
import socket
import time
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any, ClassVar

from nodebake.builder.lab import host, media, namespaces
from nodebake.builder.lab.host import LAB, PATH, Argument, LabError
from nodebake.builder.lab.namespaces import Namespaces
from nodebake.builder.model.cluster import Arch, Node
from nodebake.builder.util.locks import locked
from tests.lab.harness import disks, rootfs
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine
from tests.lab.harness.network import Switch
from tests.lab.harness.rootfs import Root

USER = "admin"
DRIVES = 3  # CD drives
MEMORY = {"control-plane": 3072, "worker": 1536, "etcd": 1024, "load-balancer": 1024}  # MiB
# The arm64 processor has no pointer authentication, which would take QEMU more time than everything else.
# The amd64 processor is x86-64-v2. With all features that QEMU can emulate, a boot takes a quarter more time.
# Model 54 is an Atom without speculative execution. Linux enables no mitigations for it, whose emulation costs time.
# The SHA extensions double the speed at which it verifies media.
_EMULATED: Mapping[Arch, Sequence[str]] = {
    "amd64": ("qemu-system-x86_64", "-machine", "q35", "-cpu", "Westmere,model=54,+sha-ni"),
    "arm64": ("qemu-system-aarch64", "-machine", "virt", "-cpu", "cortex-a76"),
}
_UNREACHABLE = 255  # ssh's exit code if the connection fails


def key() -> Path:
    """Return the path of the administrator's private SSH key. The first call creates it."""
    path = LAB / "ssh" / "key"
    with locked(path.parent / "lock"):
        if not path.exists():
            host.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "lab", "-f", path])
    return path


def access() -> str:
    """Return the lines that a cluster file needs, so that the lab can run programs on its machines."""
    public = key().with_suffix(".pub").read_text().strip()
    return f'access:\n  machineUsers:\n    - {{name: {USER}, sshAuthorizedKeys: ["{public}"]}}\n'


def qemu_command(root: Path, program: str, slowdown: int = 1) -> list[Argument]:
    """Return the command for a program of QEMU's root file system, with the libraries from there."""
    libraries = root / "usr/lib/x86_64-linux-gnu"
    loader: list[Argument] = [libraries / "ld-linux-x86-64.so.2", "--library-path", libraries]
    environment = [f"QEMU_MODULE_DIR={libraries / 'qemu'}"]
    environment.append("GLIBC_TUNABLES=glibc.malloc.hugetlb=1")  # for the large hash table of translated code
    if slowdown > 1:
        loader += ["--preload", libraries / "faketime/libfaketimeMT.so.1"]
        environment.append(f"FAKETIME=+0 x{1 / slowdown}")
    return ["env", *environment, *loader, root / "usr/bin" / program]


class EmulatedMachine(Machine):
    """A machine in QEMU. Subclasses add the disks and drives, and decide how the machine boots.

    These attributes take effect at the next power_on():

    memory: in MiB
    clock: the initial time, in the format of QEMU's option `-rtc base=`
    other_cards: MAC addresses of additional network cards without a cable
    """

    timeout_factor = 4
    poll_interval = 2
    slowdown: ClassVar[int] = 1  # seconds of the host for each second of the machine's clock
    processors: ClassVar[int] = 2

    def __init__(self, node: Node, folder: Path, namespaces: Namespaces, switch: Switch) -> None:
        super().__init__(node, folder, namespaces, switch)
        self.memory = MEMORY[node.role]
        self.clock = "utc"
        self.other_cards: list[str] = []
        self._drives: list[Path | None] = [None] * DRIVES
        self._qemu = rootfs.obtain(rootfs.EMULATOR[node.arch])

    def _qemu_command(self, program: str) -> list[Argument]:
        return qemu_command(self._qemu, program, self.slowdown)

    @abstractmethod
    def _hardware(self) -> list[Argument]:
        """Return QEMU's arguments for the firmware or kernel, the disks and the drives."""

    # -- power --------------------------------------------------------------------------------------------------------

    def _boot(self) -> list[Argument]:
        self._namespaces.run(self._ssh("-O", "exit"), check=False)  # close the SSH connection to the previous boot
        firmware = self._qemu / "usr/share"
        cards: list[Argument] = []  # without boot ROMs, which QEMU for arm64 does not bring
        for number, mac in enumerate(self.other_cards):
            cards += ["-netdev", f"hubport,id=hub{number},hubid={number}"]
            cards += ["-device", f"virtio-net-pci,netdev=hub{number},mac={mac},romfile="]
        for number, (port, mac) in enumerate(self._switch.create_taps(self.node)):
            cards += ["-netdev", f"{self._connect(number, port)},id=net{number}"]
            cards += ["-device", f"virtio-net-pci,netdev=net{number},mac={mac},romfile="]
        serial = ["-smbios", f"type=1,serial={self.node.serial}"] if self.node.serial is not None else []
        console = re.search(r"console=ttyS(\d)", self.node.kernel_args)
        unused_ports = ["-serial", "null"] * (int(console[1]) if console else 0)
        program, *machine_type = _EMULATED[self.node.arch]
        return [
            *self._qemu_command(program),
            "-L",
            firmware / "qemu",
            "-L",
            firmware / "seabios",
            "-nodefaults",
            "-no-user-config",
            *machine_type,
            "-smp",
            str(self.processors),
            "-m",
            str(self.memory),
            "-accel",
            "tcg,thread=multi,tb-size=1024",  # MiB of translated code; two starts of the kernel and systemd need 400
            "-display",
            "none",
            *unused_ports,
            "-serial",
            "stdio",
            "-qmp",
            f"unix:{self._monitor},server=on,wait=off",
            "-rtc",
            f"base={self.clock}",
            "-device",
            "virtio-rng-pci",
            *serial,
            *cards,  # before the other devices, so that those do not change the cards' names
            *self._hardware(),
        ]

    def _connect(self, number: int, port: str) -> str:
        """Return QEMU's network backend that connects a card to this port of the switch."""
        return f"tap,ifname={port},script=no,downscript=no"

    @property
    def _monitor(self) -> Path:
        """The path of QEMU's control socket (QMP) in the lab's namespaces. The length of a socket's path is limited."""
        return Path(f"/run/{self.name}.monitor")

    def _run_qmp(self, command: str, **arguments: object) -> None:
        """Send a QMP command to QEMU. Raises LabError if QEMU returns an error or does not answer."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(20)
            try:
                connection.connect(os.fspath(self._namespaces.path(self._monitor)))
                with connection.makefile("rw") as lines:
                    lines.readline()  # QEMU's greeting
                    for request in ({"execute": "qmp_capabilities"}, {"execute": command, "arguments": arguments}):
                        lines.write(json.dumps(request) + "\n")
                        lines.flush()
                        while not {"return", "error"} & (answer := json.loads(lines.readline())).keys():
                            pass  # an event
                        if "error" in answer:
                            raise LabError(f"QEMU refused {command}: {answer['error']['desc']}", where=self.name)
            except OSError as error:
                raise LabError(f"cannot connect to QEMU: {error}", where=self.name) from None

    def crash(self) -> None:
        os.kill(self.pid, signal.SIGKILL)
        self._wait_until_off(20)

    def shutdown(self, seconds: float = 120) -> None:
        self._run_qmp("system_powerdown")
        self._wait_until_off(seconds * self.timeout_factor)

    @property
    def pid(self) -> int:
        """The PID of QEMU on the host. Raises LabError if the machine is off."""
        if not self.is_on:
            raise LabError("the machine is off", where=self.name, remedy="call power_on() first")
        assert self._process is not None
        return next(iter(namespaces.children(self._process.pid)))  # nsenter's child

    # -- drives -------------------------------------------------------------------------------------------------------

    def insert(self, iso: Path) -> None:
        labels = [media.label(other) if other else None for other in self._drives]
        label = media.label(iso)
        number = labels.index(label) if label in labels else labels.index(None)
        self._drives[number] = iso
        if self.is_on:
            self._run_qmp("blockdev-change-medium", id=f"drive{number}", filename=os.fspath(iso), format="raw")

    def eject(self, label: str) -> None:
        number = next(number for number, iso in enumerate(self._drives) if iso and media.label(iso) == label)
        self._drives[number] = None
        if self.is_on:
            self._run_qmp("eject", id=f"drive{number}", force=True)

    # -- programs and files -------------------------------------------------------------------------------------------

    def run(
        self, *command: Argument, check: bool = True, stdin: str | None = None, timeout: float = 60
    ) -> CompletedProcess[str]:
        result = super().run(*command, check=check, stdin=stdin, timeout=timeout)
        if result.returncode == _UNREACHABLE:
            raise LabError(f"cannot connect to the machine: {result.stderr.strip()}", where=self.name)
        return result

    def _command(self, command: tuple[Argument, ...]) -> list[Argument]:
        words = ("sh", "-c", *command) if len(command) == 1 else command
        as_root = ("sudo", "-n", "env", "-i", f"PATH={PATH}", "HOME=/root", "TERM=dumb", "LANG=C.UTF-8")
        return self._namespaces.command([*self._ssh(), shlex.join(os.fspath(word) for word in (*as_root, *words))])

    def _ssh(self, *arguments: str) -> list[Argument]:
        """Return an ssh command line that reuses one connection.

        Opening a connection costs an emulated machine more time than most programs.
        """
        options: Mapping[str, Any] = {
            "BatchMode": "yes",
            "ConnectTimeout": 30,
            "ControlMaster": "auto",
            "ControlPath": f"/run/{self.name}.ssh",
            "ControlPersist": "yes",
            "IdentitiesOnly": "yes",
            "LogLevel": "ERROR",
            "ServerAliveInterval": 10,
            "ServerAliveCountMax": 6,
            # Accept the host key at the first connection only. It must not change later.
            "StrictHostKeyChecking": "accept-new",
            "UserKnownHostsFile": self._folder / "known_hosts",
        }
        option_words = [f"-o{name}={value}" for name, value in options.items()]
        return ["ssh", "-F", "none", "-i", key(), *option_words, *arguments, f"{USER}@{self.node.address}"]

    def write(self, path: str, text: str) -> None:
        """Write a file over SSH. Like read() and journal, this works only while the machine is on."""
        self.run("sh", "-c", 'mkdir -p "${1%/*}" && cat >"$1"', "write", path, stdin=text)

    def read(self, path: str) -> str:
        return self.run("cat", path).stdout

    @property
    def journal(self) -> str:
        return self.run("journalctl", "--no-pager", "--output=short-precise", "--merge").stdout


class VirtualMachine(EmulatedMachine):
    """A machine with its own Debian. Its disk is a qcow2 overlay on a disk that all such machines share.

    These attributes take effect at the next power_on():

    kernel_options: additional kernel command line
    disks: additional disks, raw images
    """

    root: ClassVar[Root] = rootfs.VIRTUAL  # the definition of its operating system

    def __init__(self, node: Node, folder: Path, namespaces: Namespaces, switch: Switch) -> None:
        super().__init__(node, folder, namespaces, switch)
        self.kernel_options = ""
        self.disks: list[Path] = []
        self._base = disks.obtain(rootfs.obtain(self.root))
        self._disk = folder / "disk.qcow2"
        backing: list[Argument] = ["-f", "qcow2", "-F", "raw", "-b", self._base.image]
        host.run([*self._qemu_command("qemu-img"), "create", "-q", *backing, self._disk])

    def _hardware(self) -> list[Argument]:
        drives: list[Argument] = ["-device", "virtio-scsi-pci"]
        for number, iso in enumerate(self._drives):
            medium = f",format=raw,file={iso}" if iso else ""
            drives += ["-drive", f"if=none,id=medium{number},media=cdrom,readonly=on{medium}"]
            drives += ["-device", f"scsi-cd,drive=medium{number},id=drive{number}"]
        # cache=unsafe is safe here: flushed data stays in the host's page cache, even if QEMU is killed.
        for disk in [self._disk, *self.disks]:
            form = "qcow2" if disk.suffix == ".qcow2" else "raw"
            drives += ["-drive", f"if=virtio,format={form},cache=unsafe,discard=unmap,file={disk}"]
        line = f"root=PARTLABEL=root console=ttyS0 quiet {self.kernel_options}"
        return ["-kernel", self._base.kernel, "-initrd", self._base.initrd, "-append", line, *drives]


class SlowClock(EmulatedMachine):
    """A mixin for machines whose clock runs at a fifth of the real speed.

    At full speed, an emulated API server exceeds the fixed time limits of its start, and exits. power_on() sets each
    machine's clock so that all machines of a lab have about the same time.
    """

    slowdown = 5
    timeout_factor = EmulatedMachine.timeout_factor * slowdown
    poll_interval = EmulatedMachine.poll_interval * slowdown

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._created = time.time()

    def _boot(self) -> list[Argument]:
        now = self._created + (time.time() - self._created) / self.slowdown
        self.clock = datetime.fromtimestamp(now, UTC).strftime("%FT%T")
        return super()._boot()


def virtual(lab: Lab, name: str) -> VirtualMachine:
    machine = lab.machine(name)
    assert isinstance(machine, VirtualMachine)
    return machine
