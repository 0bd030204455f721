"""Build what starts the image: the initrd, and the boot loaders that Debian has signed for Secure Boot."""

from __future__ import annotations

import lzma
from collections.abc import Sequence
from pathlib import Path

from nodebake.builder.artifacts.operating_system.tree import modules_folder
from nodebake.builder.formats import cpio
from nodebake.builder.model.files import File
from nodebake.builder.render import overlays
from nodebake.builder.sources.debian.tools import Tools

_MODULES = {"image": ("loop", "squashfs"), "softdog": ("softdog",)}  # folder that /init loads -> modules
# Generators also run in the initrd. That of cloud-init would store "no data source" in /run, and never look again.
_MASKED_GENERATORS = ("cloud-init-generator", "netplan", "nfs-server-generator", "rpc-pipefs-generator")
_FOLDERS = ("/dev", "/os", "/proc", "/run", "/sys", "/tmp", "/var")  # noqa: S108 - in the initrd
# From a USB stick, GRUB reads its configuration in the partition. The ISO 9660 volume is the whole stick.
_CONTINUE_ON_ISO = "regexp --set=1:root '^(.+),' \"$root\"\nsource /EFI/debian/grub.cfg\n"


def initrd(root: Path, boot_packages: Path) -> bytes:
    """Return the initrd. It has only what mounts the image, and then uses the image's /usr.

    Args:
        root: The image's files.
        boot_packages: Folder with the unpacked packages of Definition.boot.
    """
    files = [
        *overlays.render(overlays.OVERLAYS / overlays.INITRD, {}),
        File("/usr/bin/busybox", source=boot_packages / "usr/bin/busybox", mode=0o755),
        File("/usr/bin/sh", link="busybox"),
        File("/etc/initrd-release", link="../usr/lib/os-release"),
    ]
    files += [File(f"/{name}", link=f"usr/{name}") for name in ("bin", "lib", "lib64", "sbin")]
    files += [
        File(f"/etc/{name}", source=root / "etc" / name) for name in ("group", "machine-id", "mke2fs.conf", "passwd")
    ]
    files += [File(f"/etc/systemd/system-generators/{name}", link="/dev/null") for name in _MASKED_GENERATORS]
    for folder, names in _MODULES.items():
        for number, path in enumerate(_load_order(modules_folder(root), names)):
            files.append(File(f"/modules/{folder}/{number}-{path.stem}", data=lzma.decompress(path.read_bytes())))
    return cpio.pack(files, _FOLDERS)


def loaders(boot_packages: Path) -> dict[str, Path]:
    """Return shim and GRUB by their paths on an ESP. Firmware starts these paths even without a boot entry."""
    shim = next(boot_packages.glob("usr/lib/shim/shim*.efi.signed"))
    arch = shim.name.removeprefix("shim").partition(".")[0]  # "x64" or "aa64"
    grub = next(boot_packages.glob(f"usr/lib/grub/*-efi-signed/grub{arch}.efi.signed"))
    return {f"EFI/BOOT/BOOT{arch.upper()}.EFI": shim, f"EFI/BOOT/grub{arch}.efi": grub}


def write_efi_image(boot_packages: Path, target: Path, tools: Tools) -> None:
    """Write the FAT file system that makes an ISO bootable. Its GRUB continues with the ISO's /EFI/debian/grub.cfg."""
    configuration = boot_packages / "grub.cfg"
    configuration.write_text(_CONTINUE_ON_ISO)
    files = {**loaders(boot_packages), "EFI/debian/grub.cfg": configuration}
    mebibytes = (sum(path.stat().st_size for path in files.values()) + (128 << 10) >> 20) + 1
    tools.run("usr/bin/mformat", "-C", "-i", target, "-T", str(mebibytes * 2048), "-N", "1", "::")
    tools.run("usr/bin/mmd", "-i", target, "::EFI", "::EFI/BOOT", "::EFI/debian")
    for name, path in files.items():
        tools.run("usr/bin/mcopy", "-i", target, path, f"::{name}")


def _load_order(folder: Path, names: Sequence[str]) -> list[Path]:
    """Return the files of these modules, each after those that it needs. Built-in modules have no file."""
    ordered: list[str] = []
    for line in (folder / "modules.dep").read_text().splitlines():
        files = line.replace(":", "").split()
        if Path(files[0]).name.partition(".")[0] in names:
            ordered += reversed(files)
    return [folder / file for file in dict.fromkeys(ordered)]
