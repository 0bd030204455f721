"""Remove copies of secrets from an installed machine, and make cloud-init ignore further seeds."""

from __future__ import annotations

import subprocess
from pathlib import Path

from ..host.system import System
from ..protocol.errors import InstallError
from ..protocol.exit_codes import ExitCode
from .journal import Journal

TARBALL = "node.tar"
_SEEDS = ("/var/lib/cloud/seed/nocloud", "/var/lib/cloud/seed/nocloud-net")
_LABEL = Path("/dev/disk/by-label/cidata")
_START = 1 << 20  # bytes at the beginning of the seed partition that are overwritten last
_APPLICATION = (32768 + 574, b"NODEBAKE")  # where an ISO 9660 volume names the program that wrote it, see ECMA-119, 8.4


def remove_copies(system: System, media: Path | None, journal: Journal) -> None:
    """Remove the node tarball from the folder that the operator has named, and from cloud-init's folders."""
    for folder in (media, *map(system.path, _SEEDS)):
        if folder is not None and (folder / TARBALL).exists():
            try:
                (folder / TARBALL).unlink()
            except OSError:
                continue  # mounted read-only
            journal.say(f"removed {folder / TARBALL}, because it contains secrets")


def turn_cloud_init_off(system: System) -> None:
    """Make sure that nobody can change this machine with another volume cidata."""
    if system.path("/etc/cloud").is_dir():
        system.path("/etc/cloud/cloud-init.disabled").touch()


def wipe_own_seed(journal: Journal, *, label: Path = _LABEL, devices: Path = Path("/sys/class/block")) -> None:
    """Overwrite the seed partition of a disk image, which is on the same disk as /.

    Other media (CD, USB stick, another disk) and seeds of other programs are not changed: the operator removes them.
    Raises InstallError if the partition cannot be overwritten.
    """
    if not label.exists():
        return
    partition = label.resolve()
    root = _output("findmnt", "--noheadings", "--output=SOURCE", "--nofsroot", "/")
    disk = _disk_of(partition.name, devices)
    if disk is None or disk != _disk_of(Path(root).resolve().name, devices) or not _is_seed(partition):
        return
    # The beginning comes last, because an interrupted run finds the partition by its label.
    for place in (["--offset", str(_START)], ["--length", str(_START)]):
        done = subprocess.run(["blkdiscard", "--zeroout", *place, partition], capture_output=True, text=True)
        if done.returncode:
            raise InstallError(
                ExitCode.DISK_ERROR,
                f"cannot overwrite {partition}, which contains secrets: {done.stderr.strip()}",
                f"lsof {partition}",
            )
        subprocess.run(["sync", partition], check=False)
    subprocess.run(
        ["udevadm", "trigger", "--settle", partition], check=False
    )  # otherwise the label stays until a reboot
    journal.say("overwrote the seed partition, because it contains secrets")


def _is_seed(partition: Path) -> bool:
    """Return whether Nodebake has written the volume."""
    start, name = _APPLICATION
    with partition.open("rb") as file:
        file.seek(start)
        return file.read(len(name)) == name


def _disk_of(name: str, devices: Path) -> Path | None:
    """Return the disk of a partition, or None if the device is not a partition."""
    device = (devices / name).resolve()
    return device.parent if (device / "partition").exists() else None


def _output(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
