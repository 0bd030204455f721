"""A lab machine that is a new server: UEFI firmware, empty disks, a screen, a keyboard and a serial port."""

import os
import re
import shutil
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal

from nodebake.builder.clusterfile import validation
from nodebake.builder.lab import host
from nodebake.builder.lab.host import Argument, LabError, wait
from nodebake.builder.lab.namespaces import Namespaces
from nodebake.builder.model.cluster import Arch, Node
from tests.conftest import Project
from tests.lab.harness import rootfs
from tests.lab.harness.lab import Lab
from tests.lab.harness.network import Switch
from tests.lab.harness.virtual import EmulatedMachine

Bus = Literal["virtio", "sata", "nvme"]
Drive = Literal["cd", "sata-cd", "usb-cd", "usb-stick"]

START = 1800  # timeout in seconds for an installation or a first start, on a slow and busy host
DISK_SIZE = 32 << 30  # bytes; the file is sparse
# Texts on the serial console after which a machine does not start.
FAILURES = (
    "Kernel panic",
    "Traceback (most recent call last)",
    "No bootable option",
    "UEFI Interactive Shell",
    "grub> ",
    "emergency mode",
    "Cannot open access to console",  # the only trace of the emergency mode on a second console
    "Nodebake: cannot start",
)
# (architecture, whether Secure Boot is on) -> UEFI firmware and its initial variables, below /usr/share
_FIRMWARE: Mapping[tuple[Arch, bool], tuple[str, str]] = {
    ("amd64", False): ("OVMF/OVMF_CODE_4M.fd", "OVMF/OVMF_VARS_4M.fd"),
    ("amd64", True): ("OVMF/OVMF_CODE_4M.secboot.fd", "OVMF/OVMF_VARS_4M.ms.fd"),
    ("arm64", False): ("AAVMF/AAVMF_CODE.no-secboot.fd", "AAVMF/AAVMF_VARS.fd"),
    ("arm64", True): ("AAVMF/AAVMF_CODE.ms.fd", "AAVMF/AAVMF_VARS.ms.fd"),
}
_SCREEN: Mapping[Arch, str] = {"amd64": "VGA,xres=1024,yres=768,romfile=", "arm64": "ramfb"}
_DISK_DEVICES: Mapping[Bus, str] = {"virtio": "virtio-blk-pci", "sata": "ide-hd,bus=ide.{number}", "nvme": "nvme"}
_DRIVE_DEVICES: Mapping[Drive, str] = {
    "cd": "scsi-cd,bus=scsi.0",
    "sata-cd": "ide-cd,bus=ide.5",
    "usb-cd": "usb-storage",
    "usb-stick": "usb-storage,removable=on",
}
_TERMINAL_CODES = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]|\r")  # ECMA-48, 5.4


@dataclass(frozen=True, slots=True)
class Disk:
    """A server's disk. `path` is a raw image, which a test may read and write while the server is off."""

    path: Path
    bus: Bus
    sector_size: int
    serial: str

    def last_write(self) -> int:
        """Return the time of the last write or discard in nanoseconds. Writing the same bytes again also counts."""
        return self.path.stat().st_mtime_ns

    def write_image(self, image: Path) -> None:
        """Replace the disk's contents by a .raw.gz file."""
        size = self.path.stat().st_size
        script = 'set -o pipefail; gzip -dc "$1" | dd "of=$2" bs=1M iflag=fullblock conv=sparse status=none'
        host.run(["bash", "-c", script, "write_image", image, self.path], timeout=600)
        os.truncate(self.path, size)


class Server(EmulatedMachine):
    """A server without an operating system. It stays on when it restarts.

    The boot order is the first drive, the disks, and the other drives. insert() fills the drives in order.
    These attributes take effect at the next power_on():

    secure_boot: whether the firmware has Microsoft's keys and enforces them. Each setting has its own UEFI variables.
    disks: one empty virtio disk at first; see new_disk()
    drive: the kind of the first drive. The others are CD drives.
    tpm: the state of the TPM, from new_tpm(), or None for a server without one
    extra_arguments: for QEMU. A device with `bootindex=0` comes first in the boot order.
    """

    processors = 1

    def __init__(self, node: Node, folder: Path, namespaces: Namespaces, switch: Switch) -> None:
        super().__init__(node, folder, namespaces, switch)
        self.memory += 512  # the operating system image and the installer's files are in memory
        self.secure_boot = True
        self.disks = [self.new_disk()]
        self.drive: Drive = "cd"
        self.tpm: Path | None = None
        self.extra_arguments: list[Argument] = []
        self._firmware_files = rootfs.obtain(rootfs.FIRMWARE[node.arch]) / "usr/share"
        self._seen = 0  # the number of characters of the console that expect() skips
        self._serial_input = folder / "serial"
        os.mkfifo(self._serial_input)

    def new_disk(self, bus: Bus = "virtio", size: int = DISK_SIZE, sector_size: int = 512, serial: str = "") -> Disk:
        """Return an empty disk for `disks`. Sizes are in bytes. QEMU's SATA disks have only 512-byte sectors."""
        number = len(list(self._folder.glob("disk*.raw")))
        path = self._folder / f"disk{number}.raw"
        path.touch()
        os.truncate(path, size)
        return Disk(path, bus, sector_size, serial or path.stem)

    def forget_host_key(self) -> None:
        """Accept the SSH host key of a new installation."""
        (self._folder / "known_hosts").unlink()

    def new_tpm(self) -> Path:
        """Return a new TPM 2.0 for `tpm`. It has one PCR bank, because the firmware hashes the initrd for each."""
        state = self._folder / f"tpm{len(list(self._folder.glob('tpm*')))}"
        state.mkdir()
        host.run(["swtpm_setup", "--tpm2", "--tpm-state", state, "--pcr-banks", "sha256"])
        return state

    def _start_tpm(self) -> list[str]:
        """Start the TPM, which ends with QEMU. Return QEMU's arguments."""
        if self.tpm is None:
            return []
        socket = f"/run/{self.name}.tpm{time.monotonic_ns()}"
        options = [f"--tpmstate=dir={self.tpm}", f"--ctrl=type=unixio,path={socket}"]
        self._namespaces.start(["swtpm", "socket", "--tpm2", "--terminate", *options])
        wait(self._namespaces.path(socket).exists, 60, "swtpm listens")
        backend = ["-chardev", f"socket,id=swtpm,path={socket}", "-tpmdev", "emulator,id=tpm,chardev=swtpm"]
        return [*backend, "-device", "tpm-crb,tpmdev=tpm"]

    def _boot(self) -> list[Argument]:
        self._seen = len(self.console)
        return ["sh", "-c", 'exec "$@" <>"$0"', self._serial_input, *super()._boot(), *self._start_tpm()]

    def _hardware(self) -> list[Argument]:
        screen = ["-device", _SCREEN[self.node.arch]]
        return [*self._firmware(), *screen, *self._drive_arguments(), *self._disk_arguments(), *self.extra_arguments]

    def _firmware(self) -> list[str]:
        code, initial_variables = (self._firmware_files / name for name in _FIRMWARE[self.node.arch, self.secure_boot])
        variables = self._folder / initial_variables.name
        if not variables.exists():
            shutil.copyfile(initial_variables, variables)
        arguments = ["-drive", f"if=pflash,unit=0,format=raw,readonly=on,file={code}"]
        arguments += ["-drive", f"if=pflash,unit=1,format=raw,file={variables}"]
        if self.secure_boot and self.node.arch == "amd64":
            arguments += ["-global", "driver=cfi.pflash01,property=secure,value=on"]
        return arguments

    def _drive_arguments(self) -> list[str]:
        # The firmware sees only devices with a boot index. Network cards have none, so no boot waits for PXE.
        arguments = ["-device", "virtio-scsi-pci,id=scsi"]
        if self.drive.startswith("usb"):
            arguments += ["-device", "qemu-xhci"]
        for number, iso in enumerate(self._drives):
            kind = self.drive if number == 0 else "cd"
            media = "disk" if kind == "usb-stick" else "cdrom"
            file = f",format=raw,file={iso}" if iso else ""
            boot_index = 1 + 100 * number
            arguments += ["-drive", f"if=none,id=medium{number},media={media},readonly=on{file}"]
            device = f"{_DRIVE_DEVICES[kind]},drive=medium{number},id=drive{number}"
            arguments += ["-device", f"{device},bootindex={boot_index}"]
        return arguments

    def _disk_arguments(self) -> list[str]:
        arguments = []
        for number, disk in enumerate(self.disks):
            device = _DISK_DEVICES[disk.bus].format(number=number)
            sectors = f"logical_block_size={disk.sector_size},physical_block_size={disk.sector_size}"
            options = "format=raw,cache=unsafe,discard=unmap,detect-zeroes=unmap"
            arguments += ["-drive", f"if=none,id=disk{number},{options},file={disk.path}"]
            identity = f"drive=disk{number},serial={disk.serial}"
            arguments += ["-device", f"{device},{identity},{sectors},bootindex={2 + number}"]
        return arguments

    @property
    def console(self) -> str:
        """The output of the serial port in all boots, without colours and cursor movements."""
        output = self._console.read_bytes() if self._console.exists() else b""
        return _TERMINAL_CODES.sub("", output.decode(errors="replace"))

    def expect(self, text: str, seconds: float = START, failures: Sequence[str] = FAILURES) -> str:
        """Wait for a text on the serial console, after the last expected text and the last power_on().

        Args:
            text: The expected text.
            seconds: The timeout. `timeout_factor` does not apply.
            failures: Texts that end the wait with an AssertionError, unless the expected text is there too.

        Returns:
            The new output, up to the end of the expected text.
        """

        def new_output() -> str:
            was_on = self.is_on
            before, match, _ = self.console[self._seen :].partition(text)
            if match:
                return before + match
            # Let the machine finish its line, which may have the expected text or the reason. A prompt has no line end.
            complete = before if before.endswith("> ") else before.rpartition("\n")[0]
            if not was_on or any(failure in complete for failure in failures):
                raise AssertionError(f"{self.name} has failed before it showed {text!r}:\n{self.console[-3000:]}")
            raise LabError(f"the console ends with:\n{before[-3000:]}")

        output = wait(new_output, seconds, f"{self.name} shows {text!r}", interval=0.1)
        self._seen += len(output)
        return output

    def send(self, text: str) -> None:
        """Type a text on the serial console. The Enter key is a carriage return."""
        with self._serial_input.open("r+b", buffering=0) as port:
            port.write(text.encode())

    def press(self, *keys: str) -> None:
        """Press keys of the keyboard in order. The names are QEMU's, such as `a`, `down`, `ret` and `ctrl-alt-f2`."""
        for key in keys:
            self._run_qmp("send-key", keys=[{"type": "qcode", "data": name} for name in key.split("-")])
            time.sleep(0.2)  # QEMU holds the key for 0.1 s

    def pull_cable(self) -> None:
        """Take the link of the first network interface away, until the next power_on()."""
        self._run_qmp("set_link", name="net0", up=False)

    def screenshot(self, target: Path) -> None:
        """Write the screen to a PNG file."""
        self._run_qmp("screendump", filename=os.fspath(target.resolve()), format="png")

    def keep_logs(self, target: Path) -> None:
        super().keep_logs(target)
        with suppress(LabError):  # the server is off
            self.screenshot(target / "screen.png")


def server(lab: Lab, name: str) -> Server:
    """Return a server of the lab. The first call creates it: off, with an empty disk and its ISO in the first drive."""
    machine = lab.machine(name, Server)
    assert isinstance(machine, Server)
    return machine


@contextmanager
def alone(project: Project, cluster: str = "worker", name: str = "worker-1") -> Iterator[Server]:
    """Build only one machine's ISO, and yield that server in a lab of its own. Call Baker.write() first."""
    file = project.clusters / f"{cluster}.yaml"
    project.doit(f"cluster={file}", f"node:{name}")
    with Lab(project.root / "build" / cluster, validation.load(file, now=datetime.now(UTC)), Server) as lab:
        yield server(lab, name)
