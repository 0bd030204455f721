"""Choose the disk to install on. This module does no I/O, and refuses whenever the choice is in doubt."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from recipes.agent.protocol.errors import AgentError
from recipes.installer.disks import Content, Disk
from recipes.installer.settings import DiskRule

_EXTERNAL = ("usb", "fc", "fcoe", "iscsi")  # such a disk may belong to somebody else, even if it is empty
_DATA_DISK_LABEL = re.compile(r"nb-[0-9a-f]{9}")  # see render/machine.py. The device's name may have changed since
_REBUILD = "in the cluster file, and build again: doit"
_NAME_DISK = f"set installDisk.serial or installDisk.path {_REBUILD}"


class Policy(NamedTuple):
    """The facts from which the disk follows. All paths are devices, not links.

    Attributes:
        disks: All drives of the machine.
        data_disks: The devices in the key `disks`.
        owner: Disk.owner of this machine's own installation.
        reinstall: The operator has chosen the reinstallation in the boot menu.
    """

    disks: Sequence[Disk]
    rule: DiskRule
    data_disks: Sequence[str]
    owner: str
    reinstall: bool = False

    def choose(self) -> Disk:
        """Return the disk to overwrite.

        Raises:
            AgentError: No disk may be written. The error lists all disks.
        """
        if own_disks := [disk for disk in self.disks if disk.owner == self.owner]:
            installed = [disk for disk in own_disks if disk.content is Content.SYSTEM]
            if installed:
                return self._installed_disk(installed)
            if interrupted := [disk for disk in own_disks if not self._exclusion(disk)]:
                return interrupted[0]
        if not self.rule.wipe and any(disk.content is Content.SYSTEM for disk in self.disks):
            remedy = "to keep that system, put its disk first in the boot order. "
            remedy += f"To DESTROY that system, set installDisk.wipe: true {_REBUILD}"
            raise self._refusal("a disk has another operating system", remedy)
        candidates = self._candidates()
        if self.rule.smallest:
            size = min(disk.size for disk in candidates)
            candidates = [disk for disk in candidates if disk.size == size]
            # Among empty disks of one size, no choice is wrong.
            candidates = [disk for disk in candidates if disk.content is Content.EMPTY][:1] or candidates
        if len(candidates) > 1:
            raise self._refusal(
                f"{len(candidates)} disks {'may be wiped' if self.rule.wipe else 'are empty'}", _NAME_DISK
            )
        return candidates[0]

    def systems_to_start(self) -> list[Disk]:
        """Return the disks whose operating system should run if the installation is refused."""
        systems = [disk for disk in self.disks if disk.content is Content.SYSTEM and not self.reinstall]
        return [disk for disk in systems if disk.owner == self.owner] or ([] if self.rule.wipe else systems)

    def _installed_disk(self, installed: Sequence[Disk]) -> Disk:
        if not self.reinstall:
            raise self._refusal("it is already installed", "put its disk first in the firmware's boot order")
        # An installation that stays on a second disk could start in place of the new installation.
        if len(installed) > 1:
            raise self._refusal("several disks have its installation", "remove all of these disks but one")
        if self._exclusion(installed[0]):
            remedy = f"remove that disk. Or correct installDisk {_REBUILD}"
            raise self._refusal(f"its installation is on {installed[0].path}, which is ruled out", remedy)
        return installed[0]

    def _candidates(self) -> list[Disk]:
        if all(disk.content is Content.MEDIA for disk in self.disks):
            raise self._refusal("it has no disk", "attach a disk. With a RAID controller, create a volume")
        matching = [disk for disk in self.disks if not self._exclusion(disk)]
        if not matching:
            raise self._refusal("no disk is suitable", f"attach a suitable disk. Or correct installDisk {_REBUILD}")
        if any(disk.content is Content.UNREADABLE for disk in matching):
            raise self._refusal("a disk is unreadable", f"replace or unlock that disk. Or {_NAME_DISK}")
        # After a mistake in `disks`, the disk that was meant for data would be a candidate.
        missing = sorted(set(self.data_disks) - {disk.path for disk in self.disks})
        if missing and not self.rule.names_disk:
            raise self._refusal(f"it lacks the data disk {missing[0]}", f"attach it. Or correct disks {_REBUILD}")
        candidates = [disk for disk in matching if self.rule.wipe or disk.content is Content.EMPTY]
        if not candidates:
            remedy = "attach an empty disk. To DESTROY a disk's data, set installDisk.serial and installDisk.wipe: true"
            raise self._refusal("no suitable disk is empty", f"{remedy} {_REBUILD}")
        return candidates

    def _exclusion(self, disk: Disk) -> str:
        """Return why a disk is ruled out even with `wipe`, or an empty text."""
        rule = self.rule
        is_external = disk.is_removable or disk.transport in _EXTERNAL
        paths = [other for other in self.disks if disk.wwn and (other.wwn, other.serial) == (disk.wwn, disk.serial)]
        reasons = {
            "an ISO, or read-only": disk.content is Content.MEDIA,
            "a data disk of the key disks": disk.path in self.data_disks or _DATA_DISK_LABEL.fullmatch(disk.label),
            f"not {rule.path}": rule.path not in (None, disk.path),
            f"not the serial number {rule.serial}": rule.serial not in (None, disk.serial),
            f"too small, {rule.min_size / (1 << 30):.1f} GiB are needed": disk.size < rule.min_size,
            "multipath is not supported": len(paths) > 1,
            "USB, removable or SAN, and not named in installDisk": is_external and not rule.names_disk,
        }
        return next((reason for reason, applies in reasons.items() if applies), "")

    def _refusal(self, reason: str, remedy: str) -> AgentError:
        lines = [f"cannot install this machine: {reason}"]
        for disk in self.disks:
            exclusion = self._exclusion(disk)
            lines.append(f"  {disk}: {disk.summary}" + (f" [{exclusion}]" if exclusion else ""))
        return AgentError("\n".join(lines), remedy)
