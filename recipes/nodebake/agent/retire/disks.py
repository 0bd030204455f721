"""Overwrite the disks of a machine with Nodebake's operating system.

The root file system is in use until the end of a shutdown. systemd then runs /run/initramfs/shutdown as the only
process, but never in a container (https://systemd.io/INITRD_INTERFACE/). The programs in /usr are in memory.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator
from dataclasses import dataclass

from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ..host import data_disks, files, mirror, slots
from ..host.system import System, run_checked

_EXITRD = "/run/initramfs"
_COLUMNS = "PATH,TYPE,SIZE,SERIAL,FSTYPE,LABEL,UUID,MOUNTPOINTS"
_SHUTDOWN = """\
#!/usr/bin/sh
export PATH=/usr/bin:/usr/sbin
show=/usr/lib/nodebake/on-all-consoles
# All disks are opened at once, so that a disk that is plugged in later cannot be mistaken for one of them.
for_each_disk() {{ printf '%s\\n' {devices} | $show xargs --max-procs=0 -I DISK "$@"; }}
# A file system or a mirror could write behind the zeros. If one stays in use, reading back shows such writes.
umount --lazy /oldroot
dmsetup remove_all --noudevsync
mdadm --stop --scan
$show echo "Nodebake: erasing the disks. Keep the power on"
# conv=sparse skips blocks of zeros, and /dev/full refuses any other block.
if for_each_disk shred --verbose --iterations=0 --zero DISK &&
    $show echo "Nodebake: reading the disks back. That takes about as long again" &&
    for_each_disk dd if=DISK iflag=direct bs=1M of=/dev/full conv=sparse,nocreat status=none; then
    $show echo "Nodebake: retired. Overwritten once with zeros, and read back:" {devices}
else
    $show echo "Nodebake: cannot erase all disks: DATA REMAINS. Destroy them:" {devices}
fi
$show echo "Nodebake: you can cut the power now"
exec sleep infinity
"""


@dataclass(frozen=True)
class DiskErasure:
    """The devices to overwrite, and the lines that the operator confirms."""

    devices: list[str]
    lines: list[str]

    def carry_out(self, system: System) -> None:
        """Begin the shutdown that ends with the erasure."""
        root = system.path(_EXITRD)
        (root / "usr").mkdir(parents=True, exist_ok=True)  # systemd adds /dev, /lib and the other directories
        run_checked("systemd-run", "--wait", "mount", "--bind", "/usr", str(root / "usr"))  # in systemd's namespace
        print("The machine shuts down. The disks are erased only when its console shows: Nodebake: retired")
        files.write_atomic(root / "shutdown", _SHUTDOWN.format(devices=shlex.join(self.devices)), mode=0o700)
        try:
            run_checked("systemctl", "start", "--no-block", "--job-mode=replace-irreversibly", "poweroff.target")
        except AgentError:
            (root / "shutdown").unlink()  # otherwise a later reboot would erase the disks
            raise


def plan(system: System, backup_target: str | None) -> DiskErasure:
    """Choose the boot disks and the mounted data disks, except for the backup target. Or raise AgentError."""
    if slots.is_on_trial(system):  # the trial's watchdog would restart the machine during the erasure
        raise AgentError("an update of its operating system is running", "Nothing was changed. Wait for the update")
    listing = json.loads(run_checked("lsblk", "--json", "--tree", f"--output={_COLUMNS}"))
    disks = [device for device in listing["blockdevices"] if device["type"] == "disk"]
    chosen = _boot_disks(disks)
    kept = ["the missing disk of the boot mirror"] if mirror.read(system) and len(chosen) < 2 else []
    devices = [device for disk in disks for device in _tree(disk) if device["type"] in ("disk", "part")]
    for entry in data_disks.listed(system):
        if entry.mount_point == backup_target:
            continue
        # The label is not enough: in a SAN, the volumes of other machines have the same label.
        mounted = [device for device in devices if device["label"] == entry.label and _holds(device, entry.mount_point)]
        chosen += mounted
        if not mounted:
            kept.append(f"{entry.mount_point}, which is not mounted from a disk or partition")
    if backup_target:
        kept.append(f"{backup_target}, which is the backup target")
        if any(_holds(device, backup_target) for device in chosen):
            raise AgentError(
                f"the backup target {backup_target} shares a disk with the machine's data",
                f"Nothing was changed. Copy the backups to another machine, and run: sudo umount {backup_target}",
            )
    kept += [_describe(disk) for disk in disks if disk not in chosen]
    lines = ["Erasure method: one pass of zeros, which is read back. It does not reach a drive's spare blocks."]
    for device in chosen:
        is_encrypted = any(part["fstype"] == "crypto_LUKS" for part in _tree(device))
        lines.append(f"  overwrite: {_describe(device)}{', with its encryption keys' if is_encrypted else ''}")
    lines += [f"  NOT erased: {subject}" for subject in kept]
    return DiskErasure([device["path"] for device in chosen], lines)


def _boot_disks(disks: list[Json]) -> list[Json]:
    """Return the disks with the root file system, and any disk that has left their mirror.

    Partition names are not enough: in a SAN, the disk of this machine's replacement has the same names.
    """
    running = [disk for disk in disks if _holds(disk, "/")]
    if not running:
        raise AgentError("cannot identify the boot disk", "Nothing was changed. Erase the disks with another tool")
    return [disk for disk in disks if disk in running or _arrays(disk) & _arrays(running[0])]


def _arrays(disk: Json) -> set[str]:
    return {part["uuid"] for part in _tree(disk) if part["fstype"] == "linux_raid_member"}


def _tree(device: Json) -> Iterator[Json]:
    yield device
    for child in device.get("children", ()):
        yield from _tree(child)


def _holds(device: Json, mount_point: str) -> bool:
    return any(mount_point in part["mountpoints"] for part in _tree(device))


def _describe(device: Json) -> str:
    # lsblk also lists bind mounts, such as those of pods. A file system's own mount point is usually the shortest.
    mount_points = {min(part["mountpoints"], key=len) for part in _tree(device) if any(part["mountpoints"])}
    use = f"mounted at {' and '.join(sorted(mount_points))}" if mount_points else "not mounted"
    return f"{device['path']} ({device['size']}, serial number {device['serial'] or 'unknown'}, {use})"
