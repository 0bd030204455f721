"""The installer's settings. The build host writes them into the seed's manifest, as the field `installer`."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from nodebake.protocol import os_image

from ..typed_json import Reader

ARCHIVE = "installer.img"
BOOT_FILES = (*os_image.SLOT_FILES, ARCHIVE)  # GRUB or /init puts them into the root folder of the initrd
SMALLEST_DISK = 8 << 30  # bytes


def needed_memory_mib(role: str) -> int:
    """Return the least MemTotal with which a machine is installed."""
    return {"control-plane": 1700, "worker": 900}.get(role, 400)


def is_persistent(device: str) -> bool:
    """Return whether a path follows the hardware. /dev/sda passes to the next disk if the first is dead or late."""
    return device.startswith(("/dev/disk/by-id/", "/dev/disk/by-path/"))


class DiskRule(NamedTuple):
    """The key installDisk of the cluster file.

    Attributes:
        path: The disk's device, or a link to that device.
        serial: The disk's serial number.
        smallest: Take the smallest of several suitable disks.
        min_size: In bytes.
        wipe: The disk may have data. The rule has to identify the disk.
        model: The disk's model, or a shell pattern.
        max_size: In bytes.
        mirror: Take two disks, as RAID 1.
    """

    path: str | None = None
    serial: str | None = None
    smallest: bool = False
    min_size: int = SMALLEST_DISK
    wipe: bool = False
    model: str | None = None
    max_size: int | None = None
    mirror: bool = False

    @property
    def disk_count(self) -> int:
        return 2 if self.mirror else 1

    @property
    def names_disk(self) -> bool:
        """True if the rule names a disk, or the port of a disk."""
        return bool(self.serial) or is_persistent(self.path or "")

    @property
    def identifies_disk(self) -> bool:
        """True if the rule names one physical disk. Ports can be renumbered when a disk or a controller is dead."""
        return bool(self.serial) or (self.path or "").startswith("/dev/disk/by-id/")


class Neighbours(NamedTuple):
    """The IP addresses that a machine expects around it. Workers are left out, so a new one changes no other ISO.

    Attributes:
        virtual_ip: Empty unless this machine can hold the virtual IP.
        holders: The other machines that can hold the virtual IP.
    """

    gateway: str = ""
    control_planes: Sequence[str] = ()
    virtual_ip: str = ""
    holders: Sequence[str] = ()


class Settings(NamedTuple):
    """The facts that the installer needs before it opens the node tarball.

    Attributes:
        name: The machine's name.
        marker: From os_image.machine_marker().
        expires: First boot refuses this machine after installBy.
        data_disks: Each device in the key `disks` -> the label that first boot gives the disk.
        network: netplan's mapping `network`.
        ntp: The time servers.
        memory_mib: From needed_memory_mib().
        recovery_recipient: The age recipient of the recovery key, or None if the disk is not to be encrypted.
        kernel_args: The operator's kernel arguments, separated by spaces.
        is_worker: After installBy, the installer ignores `wipe`, and the machine waits for admission.
        disk_gib: The least size of the disk that the rule selects.
        addresses: netplan ID -> the machine's IPv4 addresses there, with prefix lengths. A reserved lease is included.
    """

    name: str
    arch: str
    marker: str
    expires: bool
    rule: DiskRule
    data_disks: Mapping[str, str]
    network: Mapping[str, Any]
    ntp: Sequence[str]
    memory_mib: int
    recovery_recipient: str | None = None
    kernel_args: str = ""
    is_worker: bool = False
    disk_gib: int = 0
    addresses: Mapping[str, Sequence[str]] = {}
    neighbours: Neighbours = Neighbours()

    def to_json(self) -> str:
        return json.dumps(self._asdict() | {"rule": self.rule._asdict(), "neighbours": self.neighbours._asdict()})

    @classmethod
    def parse(cls, text: str) -> Settings:
        """Parse the result of to_json(), or raise UnreadableRecord."""
        return SETTINGS.parse(text)


SETTINGS = Reader(
    Settings, "the installer's settings in the ISO", "use a machine's ISO and a boot.iso of the same build"
)
