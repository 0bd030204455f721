"""Create disk images with Debian (GPT, one ext4 partition) without mounting them."""

import os
from dataclasses import dataclass
from pathlib import Path

from nodebake.builder.lab import host
from nodebake.builder.lab.host import LAB, Argument
from nodebake.builder.util.locks import locked

SIZE = 8 << 30  # bytes; the file is sparse
_START = 1 << 20  # bytes; start of the partition
_END = 1 << 20  # bytes left free after the partition, for the backup GPT
_ROOT = "4F68BCE3-E8CD-4DB1-96E7-FBCAF984B709"  # partition type of an x86-64 root file system
_TABLE = f"label: gpt\nstart={_START // 512}, size={(SIZE - _START - _END) // 512}, type={_ROOT}, name=root\n"


@dataclass(frozen=True, slots=True)
class Base:
    """A raw disk image, which is never written to, and the kernel and initrd with which QEMU boots it."""

    image: Path
    kernel: Path
    initrd: Path


def obtain(root: Path, folder: Path = LAB / "disks") -> Base:
    """Return the disk image for a root file system. The first call creates it, which takes seconds.

    root: from rootfs.obtain(rootfs.VIRTUAL); its files are on the partition named "root"
    """
    image = folder / f"{root.name}.raw"
    with locked(folder / "lock"):
        if not image.exists():
            part = image.with_suffix(".part")
            part.unlink(missing_ok=True)
            with part.open("xb") as file:
                os.truncate(file.fileno(), SIZE)
            host.run(["sfdisk", "--quiet", part], stdin=_TABLE)
            options: list[Argument] = ["-q", "-L", "root", "-d", root, "-E", f"offset={_START}"]
            host.run(["mkfs.ext4", *options, part, f"{(SIZE - _START - _END) >> 10}k"])
            part.rename(image)
    boot = root / "boot"
    (kernel,) = boot.glob("vmlinuz-*")
    (initrd,) = boot.glob("initrd.img-*")
    return Base(image, kernel, initrd)
