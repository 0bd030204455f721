"""Read the state of the RAID 1 of the boot disks (Linux's Documentation/admin-guide/md.rst). Every user may do so."""

from __future__ import annotations

import re
from dataclasses import dataclass

from nodebake.protocol import paths
from nodebake.protocol.artifacts import disk_layout

from .system import System

REMEDY = f"Read {paths.RUNBOOK}/replace-a-disk.md"


@dataclass(frozen=True)
class Half:
    """A boot disk that the array writes to.

    Attributes:
        disk: The whole disk, such as /dev/sda.
        is_complete: False during the rebuild onto this disk.
    """

    disk: str
    is_complete: bool


@dataclass(frozen=True)
class Mirror:
    """The array.

    Attributes:
        halves: The working disks, with complete disks first.
        rebuilt_percent: The progress of a rebuild.
    """

    halves: list[Half]
    rebuilt_percent: int = 0

    @property
    def is_degraded(self) -> bool:
        return sum(half.is_complete for half in self.halves) < 2

    def __str__(self) -> str:
        rebuild = f"is being rebuilt ({self.rebuilt_percent}%)"
        states = [f"{half.disk} {'is up to date' if half.is_complete else rebuild}" for half in self.halves]
        if len(states) < 2:
            states.append("the other disk is missing or has failed")
        return ", ".join(states)


def read(system: System) -> Mirror | None:
    """Return the mirror, or None if the machine has one boot disk."""
    if not system.exists(disk_layout.ARRAY):
        return None
    folder = f"/sys/block/{system.path(disk_layout.ARRAY).resolve().name}/md"
    halves = []
    for member in system.glob(f"{folder}/dev-*"):
        state = system.text(f"{member}/state") or "faulty"
        if "faulty" not in state and system.exists(f"{member}/block"):  # md notices a pulled disk only at its next use
            disk = system.path(f"{member}/block").resolve().parent.name
            halves.append(Half(f"/dev/{disk}", is_complete="in_sync" in state))
    halves.sort(key=lambda half: not half.is_complete)
    sectors = re.match(r"(\d+) / (\d+)", system.text(f"{folder}/sync_completed") or "")
    return Mirror(halves, 100 * int(sectors[1]) // int(sectors[2]) if sectors else 0)


def warnings(system: System, mirror: Mirror) -> list[str]:
    """Return the mirror's faults. They are no problems of the machine's health, which would stop updates."""
    faults = [f"the boot mirror is degraded: {mirror}"] if mirror.is_degraded else []
    record = system.text(paths.MIRROR_RECORD) or ""
    if len(record.split()) != sum(half.is_complete for half in mirror.halves):
        faults.append("the firmware has not recorded which boot disks are up to date")
    return [f"{fault}. {REMEDY}" for fault in faults]


def partition(disk: str, number: int) -> str:
    """Return the kernel's name for a partition of a disk, such as /dev/sda1 or /dev/nvme0n1p1."""
    return f"{disk}p{number}" if disk[-1].isdigit() else f"{disk}{number}"
