"""List the disks of the cluster file, and report those that are not mounted or have lost their entry."""

from __future__ import annotations

import re
from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.machine import data_disks
from nodebake.protocol.typed_json import APPLY_AGAIN, Reader, UnreadableRecord

from .identity import identity
from .system import System


class Disk(NamedTuple):
    """An entry of paths.DISKS.

    Attributes:
        device: Path of the block device. It matters only until the disk has its label.
        filesystem: "ext4" or "xfs".
        mount_point: Absolute path.
        label: Label of the file system, or of the LUKS header.
    """

    device: str
    filesystem: str
    mount_point: str
    label: str

    @property
    def link(self) -> str:
        return f"/dev/disk/by-label/{self.label}"

    @property
    def format_command(self) -> str:
        return f"sudo nodebake disk format {self.mount_point} DEVICE"


class _Entry(NamedTuple):
    device: str
    filesystem: str
    mount_point: str


DISKS_FILE = Reader(list[_Entry], paths.DISKS, APPLY_AGAIN)


def listed(node_files: System) -> list[Disk]:
    """Return the disks in an artifact's node files, or in a machine's installed files."""
    machine = identity(node_files)
    try:
        entries = node_files.load(paths.DISKS, DISKS_FILE) or []
    except UnreadableRecord:  # problems() reports the file, and `nodebake apply` has to restore it
        return []
    return [
        Disk(device, filesystem, folder, data_disks.label(folder, filesystem, machine.cluster_id, machine.node))
        for device, filesystem, folder in entries
    ]


def problems(system: System) -> list[str]:
    """Return one line for each disk that is not mounted."""
    try:
        system.load(paths.DISKS, DISKS_FILE)
    except UnreadableRecord as error:
        return [str(error)]
    lines = []
    for disk in listed(system):
        if system.path(disk.mount_point).is_mount():
            continue
        if system.exists(disk.link):
            reason = f"is not mounted. Read {paths.RUNBOOK}/replace-a-disk.md"
        else:
            reason = f"is missing. Attach it and reboot, or format an empty disk: {disk.format_command}"
        lines.append(f"the disk for {disk.mount_point} {reason}")
    return lines


def unit_path(mount_point: str) -> str:
    """Return the path of a disk's mount unit."""
    return f"/etc/systemd/system/{data_disks.mount_unit(mount_point)}"


def kept(system: System) -> list[str]:
    """Return the mount points of the disks that have lost their entry, and that the operator has not released."""
    mount_points = re.findall("RequiresMountsFor=(.+)", system.text(paths.KEPT_DISKS) or "")
    return [folder for folder in mount_points if system.exists(unit_path(folder))]


def warnings(system: System) -> list[str]:
    """Return one line for each kept disk."""
    return [
        f"the kubelet still requires the disk for {folder}, which is no longer in operatingSystem.disks. "
        f"To continue WITHOUT its data: sudo rm '{unit_path(folder)}' && sudo reboot"
        for folder in kept(system)
    ]
