"""GRUB and the initrd on emulated servers. Each test ends in the initrd, so the disks have no root file system."""

import os
import shutil
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import pytest

from nodebake.builder.artifacts.operating_system.media import BootFiles
from nodebake.builder.formats import cpio
from nodebake.builder.formats.iso import EFI_IMAGE
from nodebake.builder.lab import host
from nodebake.builder.model.files import File
from nodebake.builder.render.overlays import OVERLAYS
from nodebake.builder.util.hashing import hash_file
from nodebake.protocol import os_image
from nodebake.protocol.artifacts import disk_layout
from tests.lab.harness.server import Disk, Server
from tests.lab.install import installer_media
from tests.lab.install.installer_media import REFUSALS, Media

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.vm, pytest.mark.needs("mcopy", "sfdisk")]
media = installer_media.media
machine = installer_media.machine

MARKER = os_image.machine_marker("cluster", "worker-1")
TARGET = b"[Unit]\nDefaultDependencies=no\nWants=probe.service systemd-udevd.service\n"
SERVICE = b"[Unit]\nDefaultDependencies=no\nAfter=systemd-udevd.service\n[Service]\nExecStart=/bin/sh /probe\n"
WATCHDOGS = """
modprobe -a lpc_ich iTCO_wdt
until grep -qsx active /sys/class/watchdog/watchdog1/state; do systemctl is-active probe; sleep 1; done
echo $(cat /sys/class/watchdog/*/identity /sys/class/watchdog/*/timeout)
echo open: $(readlink /proc/1/fd/* | grep watchdog).
"""


def slot(media: Media, folder: Path, script: str, *, size: int = 0, damaged: bool = False) -> dict[str, Path]:
    """Return the files of a slot whose systemd runs only a script. `size` pads the image to that many bytes."""
    folder.mkdir()
    files = {name: shutil.copyfile(media.system.files[name].path, folder / name) for name in os_image.SLOT_FILES}
    image = files[os_image.IMAGE]
    added = [
        File("/etc/systemd/system/initrd.target", data=TARGET),
        File("/etc/systemd/system/probe.service", data=SERVICE),
        File("/probe", data=f"exec >/dev/ttyS0 2>&1\n{script}\n".encode()),
    ]
    if size:
        os.truncate(image, size)
        added.append(File("/os.digest", data=f"{hash_file(image)} {size}\n".encode()))
    with files[os_image.INITRD].open("ab") as file:
        file.write(cpio.pack(added))
    if damaged:
        with image.open("r+b") as file:
            [byte] = os.pread(file.fileno(), 1, 50 << 20)
            os.pwrite(file.fileno(), bytes([byte ^ 1]), 50 << 20)
    return files


def write_esp(disk: Disk, media: Media, good: Mapping[str, Path], trial: Mapping[str, Path] | None = None) -> Disk:
    """Write the slot a, and the slot b with the request for a trial of 100 seconds."""
    files = disk_layout.esp_files(MARKER, OVERLAYS / f"os{os_image.ESP_TEMPLATE}", good, "modprobe.blacklist=sr_mod")
    if trial:
        files |= {f"os/b/{name}": path for name, path in trial.items()}
        files[f"os/b/{os_image.ARGUMENTS}"] = os_image.arguments_file("")
        files[os_image.ENVIRONMENT] = os_image.environment_block({"good": "a", "try": "b", "limit": "100"})
    folder = disk.path.with_suffix(".esp")
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, bytes):
            (folder / name).write_bytes(content)
        else:
            (folder / name).symlink_to(content)
    table = f"label: gpt\nstart=2048, size=2GiB, type=uefi, name={disk_layout.esp_name(MARKER)}\ntype=linux\n"
    host.run(["sfdisk", "--no-tell-kernel", disk.path], stdin=table)
    host.run(["mcopy", "-s", "-i", media.system.files[EFI_IMAGE].path, "::EFI/BOOT", folder / "EFI"])
    host.run(["mformat", "-i", f"{disk.path}@@1M", "-F", "-T", str(disk_layout.ESP_SIZE // 512), "::"])
    host.run(["mcopy", "-s", "-i", f"{disk.path}@@1M", *folder.iterdir(), "::"])
    return disk


def test_one_changed_bit_ends_a_trial_and_a_good_slot_takes_another_copy(
    machine: Server, media: Media, tmp_path: Path
) -> None:
    script = f"echo source: $(cat {os_image.IMAGE_SOURCE}), mounted: $(findmnt -nt vfat), CD: $(lsmod | grep sr_mod)."
    damaged = slot(media, tmp_path / "damaged", script, damaged=True)
    intact = slot(media, tmp_path / "intact", script)
    machine.eject("cidata")
    machine.disks = [
        write_esp(machine.new_disk("nvme"), media, damaged, damaged),
        write_esp(machine.new_disk("sata"), media, intact, intact),
    ]
    machine.power_on()
    machine.expect("os.img is damaged or cut off in slot b (/dev/nvme0n1p1)")
    machine.expect("starting slot a", failures=("continuing",))
    before = [disk.last_write() for disk in machine.disks]
    machine.expect("os.img is damaged or cut off in slot a")
    machine.expect("press Esc")
    machine.expect("source: /dev/sda1, mounted: , CD: .", failures=(*REFUSALS, "source:"))
    assert [disk.last_write() for disk in machine.disks] == before


def test_systemd_feeds_only_the_hardware_watchdog(machine: Server, media: Media, tmp_path: Path) -> None:
    files = slot(media, tmp_path / "slot", WATCHDOGS)
    machine.eject("cidata")
    write_esp(machine.disks[0], media, files, files)
    machine.power_on()
    machine.expect("Software Watchdog iTCO_wdt 100 240", failures=(*REFUSALS, "open:", "starting slot a"))
    machine.expect("open: /dev/watchdog1.", 30)
    machine.expect("softdog: Initiating system reboot", 150)
    machine.expect("starting slot a")


def test_an_image_that_the_firmware_cannot_load_starts_if_it_fits_into_memory(
    machine: Server, media: Media, tmp_path: Path
) -> None:
    boot = BootFiles.from_image(media.system)
    large = slot(media, tmp_path / "slot", "", size=600 << 20)
    replace(boot, contents={**boot.contents, **large}).write_iso(tmp_path / "boot.iso")
    machine.drive = "usb-stick"
    machine.eject("cidata")
    machine.insert(tmp_path / "boot.iso")
    machine.memory = 512
    machine.power_on()
    machine.expect("it needs 1800 MiB of memory", failures=REFUSALS)
    machine.crash()
    machine.memory = 2048
    machine.extra_arguments = ["-machine", "max-ram-below-4g=512M"]  # as on a server with large PCI windows
    machine.power_on()
    machine.expect("step 1 of 5", failures=REFUSALS)
