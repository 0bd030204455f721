"""Choose the disk to install on. This module does no I/O, and refuses whenever the choice is in doubt."""

from __future__ import annotations

import re
from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import NamedTuple

from nodebake.installer.disks import Content, Disk
from nodebake.protocol.artifacts.installer_settings import SMALLEST_DISK, DiskRule
from nodebake.protocol.errors import AgentError

_EXTERNAL = ("usb", "fc", "fcoe", "iscsi")  # such a disk may belong to somebody else, even if it is empty
_DATA_DISK_LABEL = re.compile(r"nb-[0-9a-f]{9}")  # see data_disks.label(). The device's name may have changed since
_MIRROR_SIZE_RATIO = 1.1  # allows 480 GB beside 512 GB
REBUILD = "in the cluster file, and build again: doit"
_NAME_DISK = f"set operatingSystem.installDisk.serial, or a link in /dev/disk/by-id as its path, {REBUILD}"
_NARROW_RULE = f"set model, minSize or maxSize in operatingSystem.installDisk {REBUILD}"
_WIPE_DISK = f"set operatingSystem.installDisk.serial and wipe: true {REBUILD}"


class Policy(NamedTuple):
    """The facts from which the disk follows. Only the rule's path may be a link.

    Attributes:
        disks: All drives of the machine.
        data_disks: The devices in the key `disks`.
        owner: Disk.owner of this machine's own installation.
        reinstall: The operator has chosen the reinstallation in the boot menu.
        link_target: The device that the rule's path leads to.
        chosen: The disks that the operator has chosen at the console. They replace the rule.
        disk_gib: From the settings. It is no part of the rule, or the system could move to a disk meant for data.
    """

    disks: Sequence[Disk]
    rule: DiskRule
    data_disks: Sequence[str]
    owner: str
    reinstall: bool = False
    link_target: str | None = None
    chosen: Sequence[Disk] = ()
    disk_gib: int = 0

    @property
    def installed(self) -> list[Disk]:
        """The disks with this machine's complete installation."""
        return [disk for disk in self.disks if disk.owner == self.owner and disk.content is Content.SYSTEM]

    def choose(self) -> tuple[Disk, ...]:
        """Return the disk to overwrite, or the two disks of a mirror with the smaller disk first.

        Raises:
            AgentError: No disk may be written.
        """
        if self.installed and not self.reinstall:
            raise refusal("it is already installed", "put its disk first in the firmware's boot order")
        # An installation that stays on a further disk could start in place of the new installation.
        if len({*self.installed, *self.chosen}) > self.rule.disk_count:
            raise refusal("several disks have its installation", "remove all of these disks but one")
        if 0 < len(self.chosen) < self.rule.disk_count:
            raise refusal(f"the mirror has only {self.chosen[0].path}", "choose a second disk")
        targets = list(self.chosen) or self._own_disks()
        if len(targets) < self.rule.disk_count:
            targets += self._further_disks(targets)
            sizes = [disk.size for disk in targets]
            # If one boot disk is dead or late, a disk that was meant for data must not take its place.
            if max(sizes) > min(sizes) * _MIRROR_SIZE_RATIO:
                raise refusal("the two disks for the mirror differ in size", "attach two disks of the same size")
        targets.sort(key=lambda disk: disk.size)
        if not self.chosen and targets[0].size < self.disk_gib << 30:
            reason = f"{targets[0].path} is too small for the images and their updates, which need {self.disk_gib} GiB"
            raise refusal(reason, "attach a larger disk. To install anyway, choose the disk below")
        return tuple(targets)

    def _further_disks(self, taken: Sequence[Disk]) -> list[Disk]:
        if self.rule.wipe and not self.rule.identifies_disk:
            raise refusal("installDisk has wipe, but does not name one physical disk", _NAME_DISK)
        if not self.rule.wipe and not taken and any(disk.content is Content.SYSTEM for disk in self.disks):
            remedy = "to keep that system, put its disk first in the boot order. "
            remedy += f"To DESTROY that system, {_WIPE_DISK}"
            raise refusal("a disk has another operating system", remedy)
        suitable = [disk for disk in self._suitable_disks() if disk not in taken]
        # The volumes of one controller can share a serial number. The intended volume may be one that is ruled out.
        namesakes = [disk for disk in self.disks if disk.serial == self.rule.serial]
        if len(namesakes) > 1 and not self.rule._replace(serial=None).identifies_disk:
            remedy = f"set operatingSystem.installDisk.path to a link in /dev/disk/by-id {REBUILD}"
            raise refusal(f"{len(namesakes)} disks have this serial number", remedy)
        return suitable[:1] if self.rule.wipe else self._empty_disks(suitable, self.rule.disk_count - len(taken))

    def systems_to_start(self) -> list[Disk]:
        """Return the disks whose operating system should run if the installation is refused."""
        systems = [disk for disk in self.disks if disk.content is Content.SYSTEM and not self.reinstall]
        return [disk for disk in systems if disk.owner == self.owner] or (
            [] if self.rule.wipe or self.chosen else systems
        )

    def objection(self, disk: Disk, *, is_for_system: bool) -> str:
        """Return why the operator may not choose a disk at the console, or an empty text."""
        if disk.content is Content.UNREADABLE:
            return disk.summary
        if is_for_system and len({*self.installed, *self.chosen, disk}) > self.rule.disk_count:
            return f"the old installation would stay on {self.installed[0].path}. Choose or remove that disk"
        if disk in self.installed and not is_for_system:
            return "it has this machine's installation"
        return self._unusable(disk, SMALLEST_DISK if is_for_system else 0)

    def _unusable(self, disk: Disk, min_size: int) -> str:
        paths = [other for other in self.disks if disk.wwn and (other.wwn, other.serial) == (disk.wwn, disk.serial)]
        if disk.content is Content.MEDIA:
            return "an ISO, or read-only"
        if disk.size < min_size:
            return f"too small, {min_size / (1 << 30):.1f} GiB are needed"
        return "multipath is not supported" if len(paths) > 1 else ""

    def _own_disks(self) -> list[Disk]:
        """Return the disks that have this machine's complete or interrupted installation."""
        own_disks = [disk for disk in self.disks if disk.owner == self.owner]
        installed = self.installed
        for disk in installed:
            if self.exclusion(disk):
                remedy = f"remove that disk. Or correct operatingSystem.installDisk {REBUILD}"
                raise refusal(f"its installation is on {disk.path}, which is ruled out", remedy)
        interrupted = [disk for disk in own_disks if disk not in installed and not self.exclusion(disk)]
        return (installed + interrupted)[: self.rule.disk_count]

    def _suitable_disks(self) -> list[Disk]:
        if all(disk.content is Content.MEDIA for disk in self.disks):
            raise refusal("it has no disk", "attach a disk. With a RAID controller, create a volume")
        matching = [disk for disk in self.disks if not self.exclusion(disk)]
        if not matching:
            raise refusal(
                "no disk is suitable", f"attach a suitable disk. Or correct operatingSystem.installDisk {REBUILD}"
            )
        if any(disk.content is Content.UNREADABLE for disk in matching):
            raise refusal("a disk is unreadable", f"replace or unlock that disk. Or {_NAME_DISK}")
        return matching

    def _empty_disks(self, suitable: Sequence[Disk], count: int) -> list[Disk]:
        empty = [disk for disk in suitable if disk.content is Content.EMPTY]
        wipe_remedy = f"Or {_NARROW_RULE}" if self.rule.mirror else f"To DESTROY a disk's data, {_WIPE_DISK}"
        if len(empty) < count:
            reason = "a mirror needs two suitable empty disks" if self.rule.mirror else "no suitable disk is empty"
            raise refusal(reason, f"attach an empty disk. {wipe_remedy}")
        if len(empty) > count and not self.rule.smallest:
            raise refusal(f"{len(empty)} disks are empty", _NARROW_RULE if self.rule.mirror else _NAME_DISK)
        chosen = sorted(empty, key=lambda disk: disk.size)[:count]
        # Leftovers on the boot disk must not move the system to a disk that was meant for data.
        if any(disk.size < chosen[-1].size for disk in suitable if disk not in chosen):
            remedy = f"choose a disk below. {wipe_remedy}"
            raise refusal("the smallest suitable disk is not empty", remedy)
        return chosen

    def exclusion(self, disk: Disk) -> str:
        """Return why a disk is ruled out even with `wipe`, or an empty text."""
        rule = self.rule
        is_external = disk.is_removable or disk.transport in _EXTERNAL
        reasons = {
            "configured as a data disk": disk.path in self.data_disks or _DATA_DISK_LABEL.fullmatch(disk.label),
            f"not {rule.path}": (self.link_target or rule.path) not in (None, disk.path),
            f"not the serial number {rule.serial}": rule.serial not in (None, disk.serial),
            f"larger than maxSize, {(rule.max_size or 0) / (1 << 30):.1f} GiB": rule.max_size
            and disk.size > rule.max_size,
            f"not the model {rule.model}": rule.model and not fnmatchcase(disk.model, rule.model),
            "USB, removable or SAN, and not named in installDisk": is_external and not rule.names_disk,
        }
        return next((reason for reason, applies in reasons.items() if applies), self._unusable(disk, rule.min_size))


def refusal(reason: str, remedy: str) -> AgentError:
    """Return the error for a check that the machine does not pass."""
    return AgentError(f"cannot install this machine: {reason}", remedy)
