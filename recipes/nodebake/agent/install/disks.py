"""Format and mount the disks of the cluster file. Only an empty disk is formatted.

Each file system is found by its label, because the names of devices can change at each boot.
"""

from __future__ import annotations

import json
import logging
import os
import shutil
from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode

from ..host import files
from ..host.system import System, run
from .layers import UNIT_FOLDER

log = logging.getLogger(__name__)

_HEADER = "# Written by Nodebake, for an entry of disks in the cluster file.\n"
_NOTHING_FOUND = 2  # exit code of blkid
_EMPTY_BYTES = 1 << 20  # at each end of a disk. Some data has no signature, such as that of plain dm-crypt.


class Disk(NamedTuple):
    """An entry of paths.DISKS.

    Attributes:
        device: Path of the block device.
        filesystem: "ext4" or "xfs".
        label: Label of the file system.
        mount_point: Absolute path.
        unit: Name of the mount unit.
    """

    device: str
    filesystem: str
    label: str
    mount_point: str
    unit: str


def check(system: System, node_files: System) -> None:
    """Raise InstallError unless each disk of the node files is either empty or already formatted for its purpose."""
    devices = set()
    for disk in _listed(node_files):
        folder = system.path(disk.mount_point)
        if _needs_format(system, disk):
            if system.path(disk.device).resolve() in devices:
                raise _refusal(disk, "another entry of disks names the same disk", "remove one from the cluster file")
            devices.add(system.path(disk.device).resolve())
            would_hide = folder.is_mount() or (folder.is_dir() and any(folder.iterdir()))
        else:  # systemd-tmpfiles creates the empty folders of volumes even if the disk is missing at boot
            would_hide = not folder.is_mount() and any(not path.is_dir() for path in folder.rglob("*"))
        if would_hide:
            raise _refusal(disk, f"the disk would hide {disk.mount_point}", "move the data there out of the way")


def format_empty(system: System) -> None:
    """Create the missing file systems, or raise InstallError."""
    for disk in _listed(system):
        if _needs_format(system, disk):
            log.info("formatting the empty disk %s for %s", disk.device, disk.mount_point)
            command = [f"mkfs.{disk.filesystem}", "-q", "-L", disk.label, str(system.path(disk.device))]
            result = run(command, seconds=3600, errors=True)
            if result.code != 0:
                reason = f"{command[0]} has failed: {result.error or result.text.strip()}"
                raise _refusal(disk, reason, "check the disk on this machine: dmesg | tail")


def write_mount_units(system: System) -> list[str]:
    """Write a mount unit for each disk, remove those of earlier disks, and return the names of the units.

    The units are not node files, because their names may contain backslashes.
    """
    units = {}
    for disk in _listed(system):
        settings = f"What=/dev/disk/by-label/{disk.label}\nWhere={disk.mount_point}\nType={disk.filesystem}\n"
        units[disk.unit] = f"{_HEADER}[Mount]\n{settings}"
    for file in system.path(UNIT_FOLDER).glob("*.mount"):
        if file.name not in units and (system.text(f"{UNIT_FOLDER}/{file.name}") or "").startswith(_HEADER):
            file.unlink()
    for name, text in units.items():
        files.write_atomic(system.path(f"{UNIT_FOLDER}/{name}"), text)
    return list(units)


def _listed(system: System) -> list[Disk]:
    return [Disk(**entry) for entry in json.loads(system.text(paths.DISKS) or "[]")]


def _needs_format(system: System, disk: Disk) -> bool:
    """Return True for an empty disk, and False if the file system exists. Raise InstallError for anything else."""
    labelled = f"/dev/disk/by-label/{disk.label}"
    device = system.path(labelled if system.exists(labelled) else disk.device)
    try:
        with device.open("rb") as file:  # blkid reports an unreadable disk like an empty one
            ends = file.read(_EMPTY_BYTES)
            file.seek(-_EMPTY_BYTES, os.SEEK_END)
            ends += file.read()
    except OSError as error:
        raise _refusal(
            disk, str(error.strerror), "correct device in the cluster file. To list the disks: lsblk"
        ) from error
    result = run(["blkid", "--probe", "--output", "export", str(device)])
    if result.error:
        raise _refusal(disk, result.error, "install the package util-linux on this machine")
    tags = dict(line.partition("=")[::2] for line in result.text.splitlines())
    if (tags.get("LABEL"), tags.get("TYPE")) == (disk.label, disk.filesystem):
        return False
    if result.code != _NOTHING_FOUND or any(ends):
        content = tags.get("TYPE") or tags.get("PTTYPE") or "unknown data"
        remedy = (
            f"correct device in the cluster file. To keep a file system of the type {disk.filesystem}, give it the"
            f" label {disk.label}. To DESTROY the data: blkdiscard --force --zeroout {device}"
        )
        raise _refusal(disk, f"it is not empty, but has {content}", remedy)
    if shutil.which(f"mkfs.{disk.filesystem}") is None:
        raise _refusal(disk, f"mkfs.{disk.filesystem} is missing", "install e2fsprogs or xfsprogs on this machine")
    return True


def _refusal(disk: Disk, reason: str, remedy: str) -> InstallError:
    return InstallError(ExitCode.UNUSABLE_DISK, f"cannot use {disk.device} for {disk.mount_point}: {reason}", remedy)
