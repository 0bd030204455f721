"""Build what starts the image: the initrd, and the boot loaders that Debian has signed for Secure Boot."""

import lzma
import re
from collections.abc import Iterator
from pathlib import Path

from nodebake.builder.artifacts.operating_system.tree import modules_folder
from nodebake.builder.formats import cpio
from nodebake.builder.model.files import File
from nodebake.builder.render import overlays
from nodebake.builder.sources.debian import runtime
from nodebake.builder.sources.debian.tools import Tools
from nodebake.builder.util.hashing import hash_file
from nodebake.builder.util.links import stays_in

# Lines of modules.dep. The last pattern finds a vendor's storage driver from extraPackages.
_DRIVERS = re.compile(
    r"kernel/drivers/(acpi/nfit|ata|block|message|misc/cardreader|mmc|nvdimm|nvme/host|pci/controller|scsi|ufs|virtio)/"
    r"|kernel/drivers/(usb/(dwc.|host|storage)/|watchdog/softdog)|kernel/fs/(fat|isofs|squashfs|nls/nls_(ascii|cp437))"
    r"|(?!kernel/).*/(scsi_mod|nvme-core)\.ko"
)
# No machine starts from these. Most need a configured network.
_NOT_FOR_BOOT = re.compile(r"bnx2|ceph|csiostor|cxgb|drbd|floppy|infiniband|nvme-tcp|qedi")
# Files of the image. BusyBox has no blkid, and its modprobe ignores modprobe.blacklist.
_COPIED = (
    "usr/bin/sha256sum",
    "usr/sbin/blkid",
    "usr/sbin/modprobe",
    "usr/lib*/ld-linux-*",
    "usr/lib/modprobe.d/*",
    *(f"usr/lib/modules/*/modules.{name}*.bin" for name in ("alias", "builtin", "dep")),
    "usr/lib/modules/*/modules.softdep",
    *(f"usr/lib/*-linux-gnu/lib{name}.so.?" for name in ("blkid", "c", "crypto", "lzma", "z", "zstd")),
)
# For Debian's locked Python. The build host's zlib may write other bytes.
_GZIP = """import gzip, pathlib, sys
path = pathlib.Path(sys.argv[1])
path.write_bytes(gzip.compress(path.read_bytes(), 6, mtime=0))"""
# Generators also run in the initrd. That of cloud-init would store "no data source" in /run, and never look again.
_MASKED_GENERATORS = ("cloud-init-generator", "netplan", "nfs-server-generator", "rpc-pipefs-generator")
_FOLDERS = ("/dev", "/os", "/proc", "/run", "/sys", "/tmp", "/var")  # noqa: S108 - in the initrd
# From a USB stick, GRUB reads its configuration in the partition. The ISO 9660 volume is the whole stick.
_CONTINUE_ON_ISO = "regexp --set=1:root '^(.+),' \"$root\"\nsource /EFI/debian/grub.cfg\n"


def write_initrd(root: Path, boot_packages: Path, image: Path, target: Path, tools: Tools) -> None:
    """Write the initrd. It has only what finds, checks and mounts the image, and then uses the image's /usr.

    Args:
        root: The image's files.
        boot_packages: Folder with the unpacked packages of Definition.boot.
        image: The only image that this initrd accepts.
    """
    files = [
        *overlays.render(overlays.OVERLAYS / overlays.INITRD, {}),
        File("/usr/bin/busybox", source=boot_packages / "usr/bin/busybox", mode=0o755),
        File("/os.digest", data=f"{hash_file(image)} {image.stat().st_size}\n".encode()),
        File("/usr/bin/sh", link="busybox"),
        File("/etc/initrd-release", link="../usr/lib/os-release"),
    ]
    files += [File(f"/{name}", link=f"usr/{name}") for name in ("bin", "lib", "lib64", "sbin")]
    files += [File(f"/etc/{name}", source=root / "etc" / name) for name in ("group", "machine-id", "passwd")]
    files += [File(f"/etc/systemd/system-generators/{name}", link="/dev/null") for name in _MASKED_GENERATORS]
    for path in (*_drivers(root), *(path for pattern in _COPIED for path in root.glob(pattern))):
        # Debian lacks some firmware. Behind an absolute link are the build host's own files.
        if path.is_file() and stays_in(path, root):
            files.append(File(f"/{path.relative_to(root)}", source=path, mode=0o755))
    target.write_bytes(cpio.pack(files, _FOLDERS))
    tools.run(f"usr/bin/{runtime.PYTHON}", "-BIc", _GZIP, target)
    # The kernel finds microcode only in an uncompressed first archive, and a further archive only at a multiple of 4.
    archives = cpio.pack(_microcode(boot_packages)) + target.read_bytes()
    target.write_bytes(archives + bytes(-len(archives) % 4))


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


def _microcode(boot_packages: Path) -> Iterator[File]:
    """Yield the files that Linux's Documentation/arch/x86/microcode.rst describes. arm64 has none."""
    for vendor, folder in {"AuthenticAMD": "amd-ucode", "GenuineIntel": "intel-ucode"}.items():
        if paths := sorted(boot_packages.glob(f"usr/lib/firmware/{folder}/*")):
            updates = dict.fromkeys(path.read_bytes() for path in paths)  # related processors have the same file
            yield File(f"/kernel/x86/microcode/{vendor}.bin", data=b"".join(updates))


def _drivers(root: Path) -> Iterator[Path]:
    """Yield the modules that /init may need, with their dependencies and firmware."""
    folder = modules_folder(root)
    lines = (folder / "modules.dep").read_text().splitlines()
    wanted = [line for line in lines if _DRIVERS.match(line) and not _NOT_FOR_BOOT.search(line)]
    for name in {name for line in wanted for name in line.replace(":", "").split()}:
        yield folder / name
        content = (folder / name).read_bytes()
        for firmware in re.findall(rb"firmware=([\w./-]+)\0", lzma.decompress(content) if ".xz" in name else content):
            yield root / "usr/lib/firmware" / firmware.decode()
