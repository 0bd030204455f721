"""The operating system image, and its place on a machine's disk. The build host, the installer and the agent share it.

Partition 1 is the EFI system partition (ESP), and partition 2 the root file system. The ESP has:

    EFI/                   a copy of ESP_TEMPLATE: shim, GRUB and grub.cfg
    os/a/, os/b/           the two slots, each with SLOT_FILES and ARGUMENTS
    os/env                 GRUB's variables, see environment_block()
    os/machine-ID          an empty file, by which an ISO finds its own installation
    os/mirror              exists only with two boot disks. Its variable `mirror` is the UUID of their array
    os/recovery-key.age    exists only if the root file system is encrypted

GRUB starts the slot in the variable `good`. If `try` names a slot, GRUB clears `try` and starts that slot, with a
watchdog of `limit` seconds. It reports to the system with these options of the kernel:

    nodebake.esp=PARTUUID       the ESP
    nodebake.args               the slot's own arguments follow, up to nodebake.slot
    nodebake.mirror=UUID        partition 2 is one half of this RAID 1
    nodebake.slot=SLOT          the running slot
    nodebake.trial=SECONDS      this start is a trial, and the watchdog (softdog) runs
    nodebake.unloadable=SLOT    GRUB could not load this other slot
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

KERNEL = "vmlinuz"
INITRD = "initrd.img"  # copies IMAGE into memory, checks its SHA-256, and mounts it
IMAGE = "os.img"  # squashfs
SLOT_FILES = (KERNEL, INITRD, IMAGE)
ARGUMENTS = "args"  # the only file of a slot that differs between machines, see arguments_file()

# In the image
VERSION_FILE = "/usr/lib/nodebake/os-version"
ESP_TEMPLATE = "/usr/lib/nodebake/esp"
XFS_FEATURES = "/usr/share/xfsprogs/mkfs/lts_6.12.conf"  # for mkfs.xfs: what the kernel of a rollback can still mount

IMAGE_SOURCE = "/run/nodebake-image-source"  # the device whose copy the initrd took, if the slot's own is damaged

# On the ESP
ENVIRONMENT = "os/env"
MIRROR = "os/mirror"
RECOVERY_KEY = "os/recovery-key.age"


def environment_block(variables: Mapping[str, str]) -> bytes:
    """Return a file that GRUB's load_env reads and save_env overwrites (GRUB 2.12, "The GRUB environment block")."""
    lines = "".join(f"{name}={value}\n" for name, value in variables.items())
    return f"# GRUB Environment Block\n{lines}".encode().ljust(1024, b"#")


def arguments_file(kernel_args: str) -> bytes:
    """Return a slot's file ARGUMENTS for the operator's kernel arguments, which are separated by spaces."""
    return environment_block({"args": kernel_args})


def slot_version(image_version: str, kernel_args: str) -> str:
    """Return the text that identifies a slot's contents. An update that changes this text needs a trial."""
    return f"{image_version} with {kernel_args}" if kernel_args else image_version


def machine_marker(cluster_id: str, node_name: str) -> str:
    """Return the path on the ESP of the file that names an installation."""
    return "os/machine-" + hashlib.sha256(f"{cluster_id}/{node_name}".encode()).hexdigest()[:16]
