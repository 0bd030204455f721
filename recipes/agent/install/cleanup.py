"""Remove copies of secrets from an installed machine, and make cloud-init ignore further seeds."""

from __future__ import annotations

import logging
import subprocess
from pathlib import Path

from ..host.system import System
from ..protocol import paths
from ..protocol.errors import InstallError
from ..protocol.exit_codes import ExitCode

log = logging.getLogger(__name__)

_TARBALL = "node.tar"
_CLOUD_INIT_SEEDS = ("/var/lib/cloud/seed/nocloud", "/var/lib/cloud/seed/nocloud-net")
_SEED_VOLUME = Path("/dev/disk/by-label/cidata")
_HEADER_BYTES = 1 << 20  # the beginning of the seed partition, which has its label
_APPLICATION_ID_OFFSET = 32768 + 574  # where an ISO 9660 volume names the program that wrote it, see ECMA-119, 8.4
_APPLICATION_ID = b"NODEBAKE"


def remove_tarball_copies(system: System, media: Path | None) -> None:
    """Remove the node tarball from the folder that the operator has named, and from the folders for seeds."""
    folders = [system.path(seed) for seed in (paths.INSTALLER_SEED, *_CLOUD_INIT_SEEDS)]
    if media is not None:
        folders.insert(0, media)
    for folder in folders:
        tarball = folder / _TARBALL
        if not tarball.exists():
            continue
        try:
            tarball.unlink()
        except OSError as error:  # the folder is mounted read-only
            log.debug("cannot remove %s, which contains secrets: %s", tarball, error.strerror)
        else:
            log.info("removed %s, because it contains secrets", tarball)
    system.path(f"{paths.INSTALLER_SEED}/payload.img").unlink(missing_ok=True)  # from an ISO with a passphrase


def disable_cloud_init(system: System) -> None:
    """Make sure that nobody can change this machine with another volume that has the label cidata."""
    if system.path("/etc/cloud").is_dir():
        system.path("/etc/cloud/cloud-init.disabled").touch()


def wipe_seed_partition(*, label: Path = _SEED_VOLUME, devices: Path = Path("/sys/class/block")) -> None:
    """Overwrite the seed partition of a disk image, which is on the same disk as /.

    Other media (CD, USB stick, another disk) and seeds of other programs are not changed: the operator removes them.

    Args:
        label: The link to the seed's device.
        devices: The kernel's folder of block devices.

    Raises:
        InstallError: The partition cannot be overwritten.
    """
    if not label.exists():
        return
    partition = label.resolve()
    if not _is_on_root_disk(partition, devices) or not _is_written_by_nodebake(partition):
        log.debug("not overwriting %s: it is not a partition that Nodebake has written to the root disk", partition)
        return
    # The header comes last, because an interrupted run finds the partition by its label.
    _zero_out(partition, "--offset", str(_HEADER_BYTES))
    _zero_out(partition, "--length", str(_HEADER_BYTES))
    subprocess.run(["udevadm", "trigger", "--settle", partition], check=False)  # or the label stays until a reboot
    log.info("overwrote the seed partition (cidata) with zeros, because it contained this machine's secrets")


def _zero_out(partition: Path, *range_options: str) -> None:
    result = subprocess.run(["blkdiscard", "--zeroout", *range_options, partition], capture_output=True, text=True)
    if result.returncode:
        raise InstallError(
            ExitCode.DISK_ERROR,
            f"cannot overwrite the seed partition {partition}, which contains secrets: {result.stderr.strip()}",
            f"stop the program that uses the partition. To find the program on this machine: lsof {partition}",
        )
    subprocess.run(["sync", partition], check=False)


def _is_written_by_nodebake(partition: Path) -> bool:
    with partition.open("rb") as file:
        file.seek(_APPLICATION_ID_OFFSET)
        return file.read(len(_APPLICATION_ID)) == _APPLICATION_ID


def _is_on_root_disk(partition: Path, devices: Path) -> bool:
    command = ["findmnt", "--noheadings", "--output=SOURCE", "--nofsroot", "/"]
    root_device = subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    disk = _disk_of(partition.name, devices)
    return disk is not None and disk == _disk_of(Path(root_device).resolve().name, devices)


def _disk_of(name: str, devices: Path) -> Path | None:
    """Return the disk of a partition, or None if the device is not a partition."""
    device = (devices / name).resolve()
    return device.parent if (device / "partition").exists() else None
