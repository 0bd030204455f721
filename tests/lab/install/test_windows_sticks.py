"""Imitations of the sticks that Rufus 4.16 and Ventoy 1.1.19 produce, after their sources."""

import os
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from nodebake.builder.artifacts.operating_system.media import BootFiles
from nodebake.builder.formats import cpio
from nodebake.builder.formats.iso import EFI_IMAGE
from nodebake.builder.lab import host
from nodebake.builder.model.files import File
from nodebake.protocol import os_image
from tests.lab.harness.server import Server
from tests.lab.install import installer_media
from tests.lab.install.installer_media import REFUSALS, Media

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.vm, pytest.mark.needs("mcopy", "sfdisk")]
media = installer_media.media
machine = installer_media.machine

STICK_SECTORS = 8 << 20
BASIC_DATA = "EBD0A0A2-B9E5-4433-87C0-68B6B72699C7"


@pytest.fixture
def stick(machine: Server, tmp_path: Path) -> Path:
    """A writable stick with a GPT and one FAT32 partition at 1 MiB, in place of the machine's ISO."""
    path = tmp_path / "stick.raw"
    path.touch()
    os.truncate(path, STICK_SECTORS * 512)
    sectors = STICK_SECTORS - 4096
    host.run(["sfdisk", "--no-tell-kernel", path], stdin=f"label: gpt\nstart=2048, size={sectors}, type={BASIC_DATA}\n")
    host.run(["mformat", "-i", f"{path}@@1M", "-F", "-T", str(sectors), "-v", "CIDATA", "::"])
    machine.eject("cidata")
    machine.extra_arguments = ["-device", "qemu-xhci", "-drive", f"if=none,id=stick,format=raw,file={path}"]
    machine.extra_arguments += ["-device", "usb-storage,drive=stick,removable=on,bootindex=0"]
    return path


def test_a_used_stick_installs_after_dd_mode_although_windows_has_written_to_it(
    machine: Server, media: Media, stick: Path
) -> None:
    with media.iso.open("rb") as source, stick.open("r+b") as target:
        shutil.copyfileobj(source, target)
    start = host.run(["partx", "--noheadings", "--output=START", "--nr=2", stick]).stdout
    host.run(["mmd", "-i", f"{stick}@@{int(start) * 512}", "::System Volume Information"])
    before = stick.stat().st_mtime_ns
    machine.power_on()
    machine.expect("step 5 of 5", failures=REFUSALS)
    assert stick.stat().st_mtime_ns == before


def test_a_stick_with_the_unpacked_files_is_explained(
    machine: Server, media: Media, stick: Path, tmp_path: Path
) -> None:
    """Rufus' ISO mode would write this stick. It adds those files of the EFI image that the ISO lacks."""
    folder = tmp_path / "files"
    folder.mkdir()
    host.run(["bsdtar", "-xf", media.iso, "-C", folder])
    host.run(["mcopy", "-s", "-i", folder / EFI_IMAGE, "::EFI/BOOT", folder / "EFI"])
    host.run(["mcopy", "-s", "-i", f"{stick}@@1M", *folder.iterdir(), "::"])
    machine.power_on()
    machine.expect("sticks with the unpacked files, do not work", failures=REFUSALS)
    machine.expect("Rufus' DD mode", 30)


def test_ventoy_is_refused(machine: Server, media: Media, tmp_path: Path) -> None:
    """Ventoy shows the firmware a CD whose initrd has its folder. Its programs there end by starting our /init."""
    boot = BootFiles.from_image(media.system)
    initrd = cpio.pack([File("/ventoy/ventoy_os_param", data=b"")])
    initrd += media.system.files[os_image.INITRD].path.read_bytes()
    contents = {**boot.contents, os_image.INITRD: initrd, "nodebake.grubenv": os_image.environment_block({})}
    replace(boot, contents=contents).write_iso(tmp_path / "ventoy.iso")
    machine.eject("cidata")
    machine.insert(tmp_path / "ventoy.iso")
    machine.power_on()
    machine.expect("Ventoy is not supported", failures=(*REFUSALS, "step 1 of 5"))
    machine.expect("Rufus' DD mode", 30)
