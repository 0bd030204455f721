"""Format and mount the disks of the cluster file.

Only an empty disk is formatted, and an activation does so only for an entry that is new to the machine. Each disk is
found by its label, because the names of devices can change at each boot. A machine with a recovery key encrypts its
disks: see overlays/os/usr/lib/nodebake/unlock-disk.
"""

from __future__ import annotations

import logging
import re
import shutil
from pathlib import Path

from nodebake.protocol import os_image, paths
from nodebake.protocol.artifacts.disk_layout import EMPTY_BYTES, FAST_DERIVATION, read_ends
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.machine.choices import Choices, read_disks
from nodebake.protocol.machine.data_disks import SERVICE_FOLDERS, escape, mount_unit

from ...host import files, slots
from ...host.data_disks import DISKS_FILE, Disk, kept, listed, unit_path
from ...host.system import System, run
from ..store.layers import UNIT_FOLDER

log = logging.getLogger(__name__)

_HEADER = "# Written by Nodebake, for an entry of disks in the cluster file.\n"
_NOTHING_FOUND = 2  # exit code of blkid
_UNFINISHED = "nb-unfinished"  # the label of an encrypted disk until it has its file system
_WITH_KEY = ("--disable-external-tokens", f"--key-file={paths.RECOVERY_KEY}")
_WITH_TPM = ("--token-only",)
# A replaced disk has the label of its replacement. Several paths to one disk have the same UUID.
_REQUIRE_ONE_DISK = """\
[Service]
ExecStartPre=sh -c '! blkid -c /dev/null -t LABEL={label} -s UUID -o value | sort -u | sed 1d | grep -q . || \\
    ! echo cannot mount {label}: two disks have this label. Remove the outdated disk, and reboot'
"""
# Only Nodebake's own operating system has this program, and not in 0.5.0.
_CHECK_XFS = "/usr/lib/nodebake/check-xfs"
_XFS_HAS_QUOTAS = "/proc/fs/xfs/xqm"


def check(system: System, node_files: System) -> None:
    """Raise InstallError unless each disk of the node files is either new and empty, or formatted for its purpose."""
    read_disks(system.root)  # without an unreadable choice, another disk might be formatted
    node_files.load(paths.DISKS, DISKS_FILE)
    new = _as_chosen(system, _added(system, node_files))
    labels = _labels_in_units(system)
    for disk in new:
        if labels.get(disk.mount_point, disk.label) != disk.label and system.path(disk.mount_point).is_mount():
            remedy = f"choose another mountPoint. To continue WITHOUT that disk's data: sudo umount {disk.mount_point}"
            raise _refusal(disk, "another disk is mounted there", remedy)
    moved = [disk for disk in new if disk.mount_point not in labels]
    for disk in moved + _added(node_files, system):
        if disk.mount_point in SERVICE_FOLDERS and system.exists(paths.NODE_JSON):
            reason = "a running machine cannot move this directory to or from a disk"
            raise _refusal(disk, reason, "undo the change of disks, or reinstall this machine from its new ISO")
    devices = set()
    for disk in _as_chosen(system, listed(node_files)):
        device = _device(system, disk)
        if disk not in new and (not device.exists() or _needs_format(system, disk)):
            remedy = f"attach that disk, and reboot. To continue WITHOUT its data: {disk.format_command}"
            raise _refusal(disk, "the disk with the data is missing", remedy)
        if device.resolve() in devices:
            raise _refusal(disk, "another entry in disks names the same disk", "remove one from the cluster file")
        devices.add(device.resolve())
        _check_mount_point(system, disk, is_empty=disk in new and _needs_format(system, disk))


def check_rollback(system: System, node_files: System) -> None:
    """Raise InstallError if a disk that returns is unusable."""
    if _added(system, node_files):
        check(system, node_files)


def add(system: System, node_files: System) -> list[str]:
    """Format the disks that are new and empty, and write all mount units. Return the units of the new disks.

    The units are not node files, because their names may contain backslashes.
    """
    new = _as_chosen(system, _added(system, node_files))
    for disk in _as_chosen(system, listed(node_files)):
        if disk in new and _needs_format(system, disk):
            _format(system, disk)
        _write_mount_unit(system, disk)
    return [mount_unit(disk.mount_point) for disk in new]


def keep_mounted(system: System, node_files: System) -> None:
    """Make the kubelet require the mounted disks that the node files lack, until the operator deletes their units.

    Pods may use such a disk. After a reboot without the disk, these pods would write to an empty directory.
    """
    required = {disk.mount_point for disk in listed(node_files)}
    lines = ""
    for folder, label in _labels_in_units(system).items():
        # A disk that has moved to another mount point is still mounted here, but has another label.
        is_mounted = system.path(folder).is_mount() and system.exists(f"/dev/disk/by-label/{label}")
        has_entry = folder in required or node_files.exists(unit_path(folder))
        if not has_entry and (is_mounted or folder in kept(system)):
            lines += f"RequiresMountsFor={folder}\n"
    if lines:
        files.write_atomic(system.path(paths.KEPT_DISKS), f"[Unit]\n{lines}")
    elif system.exists(paths.KEPT_DISKS):
        system.path(paths.KEPT_DISKS).unlink()


def prune_mount_units(system: System) -> list[str]:
    """Remove the mount units of disks that are neither listed nor kept. Return the units of the listed disks."""
    mount_points = [disk.mount_point for disk in listed(system)]
    for folder in _labels_in_units(system).keys() - {*mount_points, *kept(system)}:
        system.path(unit_path(folder)).unlink(missing_ok=True)
    return [mount_unit(folder) for folder in mount_points]


def format_replacement(system: System, disk: Disk) -> None:
    """Format `disk.device` in place of a lost disk, or raise InstallError. A repeated call formats nothing."""
    is_empty = _needs_format(system, disk)
    is_other_disk = _device(system, disk).resolve() != system.path(disk.device).resolve()
    is_open = system.path(disk.mount_point).is_mount() or system.exists(f"/dev/mapper/{disk.label}")
    if is_other_disk or (is_empty and is_open):
        raise _refusal(disk, "the old disk is still attached or in use", "remove the old disk, and reboot")
    _check_mount_point(system, disk, is_empty=is_empty)
    if is_empty:
        _format(system, disk)


def _write_mount_unit(system: System, disk: Disk) -> None:
    source = disk.link
    required = []
    timeouts = {disk.link: "5min"}  # systemd waits only 90 s for a device, and does not try again
    if system.exists(paths.RECOVERY_KEY):
        source = f"/dev/mapper/{disk.label}"
        required.append(f"nodebake-unlock@{escape(disk.label)}.service")
        timeouts[source] = "20min"  # outlasts the disk and the unlocking together
    for device, timeout in timeouts.items():
        drop_in = system.path(f"{UNIT_FOLDER}/{escape(device[1:])}.device.d/nodebake.conf")
        files.write_atomic(drop_in, f"{_HEADER}[Unit]\nJobRunningTimeoutSec={timeout}\n")
    fsck = f"systemd-fsck@{escape(source[1:])}.service"
    drop_in = system.path(f"{UNIT_FOLDER}/{fsck}.d/nodebake.conf")
    checks = _REQUIRE_ONE_DISK.format(label=disk.label)
    settings = f"What={source}\nWhere={disk.mount_point}\nType={disk.filesystem}\n"
    if disk.filesystem == "xfs":
        options = _xfs_options(system)
        checks += f"ExecStartPost=sh -c 'test ! -e {_CHECK_XFS} || {_CHECK_XFS} {source} {options}'\n"
        settings += f"Options={options}\nTimeoutSec=1h\n"  # the first mount with quotas counts all files
    files.write_atomic(drop_in, _HEADER + checks)
    units = " ".join([*required, fsck])
    text = f"{_HEADER}[Unit]\nRequires={units}\nAfter={units}\n[Mount]\n{settings}"
    files.write_atomic(system.path(unit_path(disk.mount_point)), text)


def _xfs_options(system: System) -> str:
    """Return the mount options that enforce project quotas. A kernel without quotas would refuse to mount the disk."""
    run(["modprobe", "xfs"])
    return "prjquota" if system.exists(_XFS_HAS_QUOTAS) else "defaults"


def _labels_in_units(system: System) -> dict[str, str]:
    """Return mount point -> label, for the mount units that this module has written."""
    texts = [system.text(path) or "" for path in system.glob(f"{UNIT_FOLDER}/*.mount")]
    own_units = "".join(text for text in texts if text.startswith(_HEADER))
    return {folder: label for label, folder in re.findall(r"What=.*/(.+)\nWhere=(.+)", own_units)}


def _added(old: System, new: System) -> list[Disk]:
    known = {(disk.mount_point, disk.filesystem) for disk in listed(old)}
    return [disk for disk in listed(new) if (disk.mount_point, disk.filesystem) not in known]


def _as_chosen(system: System, disks: list[Disk]) -> list[Disk]:
    """Return the disks with the devices that the operator has chosen at the installer's console."""
    chosen = Choices.read(system.root).disks
    return [disk._replace(device=chosen.get(disk.device, disk.device)) for disk in disks]


def _device(system: System, disk: Disk) -> Path:
    return system.path(disk.link if system.exists(disk.link) else disk.device)


def _check_mount_point(system: System, disk: Disk, *, is_empty: bool) -> None:
    """Refuse to hide files. systemd-tmpfiles creates the empty folders of volumes even if the disk is missing."""
    folder = system.path(disk.mount_point)
    would_hide = is_empty if folder.is_mount() else any(not path.is_dir() for path in folder.rglob("*"))
    if would_hide:
        raise _refusal(disk, f"the disk would hide {disk.mount_point}", "move the data there out of the way")


def _needs_format(system: System, disk: Disk) -> bool:
    """Return True for an empty disk, and False if the file system exists. Raise InstallError for anything else."""
    device = _device(system, disk)
    tags = _probe(disk, device)
    is_encrypted = system.exists(paths.RECOVERY_KEY)
    if not tags:
        if not is_encrypted and slots.running(system) and system.exists("/dev/mapper/root"):
            reason = f"the boot disk is encrypted, but {paths.RECOVERY_KEY}, the key for data disks, is missing"
            raise _refusal(disk, reason, "reinstall this machine from its new ISO")
        if shutil.which(f"mkfs.{disk.filesystem}") is None:
            raise _refusal(disk, f"mkfs.{disk.filesystem} is missing", "install e2fsprogs or xfsprogs on this machine")
        return True
    if tags.get("LABEL") == _UNFINISHED and _opens(device):
        return True
    expected_type = "crypto_LUKS" if is_encrypted else disk.filesystem
    if (tags.get("LABEL"), tags.get("TYPE")) == (disk.label, expected_type):
        if is_encrypted and not _opens(device):
            reason = "neither the TPM nor this machine's recovery key opens the disk"
            raise _refusal(disk, reason, f"use the disk's recovery key: {paths.RUNBOOK}/replace-a-disk.md")
        return False
    content = tags.get("TYPE") or tags.get("PTTYPE")
    expected = f"{expected_type} with the label {disk.label}"
    reason = f"it is not empty, but has {content} with the label '{tags.get('LABEL', '')}'. Expected: {expected}"
    remedy = "specify another device"
    if content == expected_type == disk.filesystem and disk.mount_point not in SERVICE_FOLDERS:
        remedy += ", or keep the data by giving the file system that label"
    raise _refusal(disk, reason, f"{remedy}. To DESTROY the data: blkdiscard --force --zeroout {device}")


def _probe(disk: Disk, device: Path) -> dict[str, str]:
    """Return blkid's tags of a device. Only an empty device has none."""
    try:
        ends = read_ends(device)
    except OSError as error:
        raise _refusal(disk, str(error.strerror), "correct the disk's device. To list the disks: lsblk") from error
    result = run(["blkid", "--probe", "--output", "export", str(device)])
    if result.error:
        raise _refusal(disk, result.error, "install the package util-linux on this machine")
    if result.code == _NOTHING_FOUND and ends == bytes(2 * EMPTY_BYTES):
        return {}
    return dict(line.partition("=")[::2] for line in result.text.splitlines()) or {"TYPE": "unknown data"}


def _opens(device: Path) -> bool:
    command = ["cryptsetup", "open", "--test-passphrase", str(device)]
    return any(run([*command, *key], seconds=120).code == 0 for key in (_WITH_KEY, _WITH_TPM))


def _format(system: System, disk: Disk) -> None:
    log.info("formatting the empty disk %s for %s", disk.device, disk.mount_point)
    device = str(_device(system, disk))
    mkfs = [f"mkfs.{disk.filesystem}", "-q"]
    if disk.filesystem == "xfs" and slots.running(system):
        mkfs += ["-c", f"options={os_image.XFS_FEATURES}"]
    if not system.exists(paths.RECOVERY_KEY):
        _run(disk, *mkfs, "-L", disk.label, device)
        return
    run(["cryptsetup", "close", _UNFINISHED])  # of an interrupted run
    _run(disk, "cryptsetup", "luksFormat", "-q", f"--label={_UNFINISHED}", *FAST_DERIVATION, device, paths.RECOVERY_KEY)
    _run(disk, "/usr/lib/nodebake/unlock-disk", device, _UNFINISHED)
    _run(disk, *mkfs, f"/dev/mapper/{_UNFINISHED}")
    _run(disk, "cryptsetup", "close", _UNFINISHED)
    _run(disk, "cryptsetup", "open", "--test-passphrase", *_WITH_TPM, device)
    _run(disk, "cryptsetup", "config", f"--label={disk.label}", device)


def _run(disk: Disk, *command: str) -> None:
    result = run(command, seconds=3600, errors=True)
    if result.code != 0:
        reason = f"{' '.join(command)} failed: {result.error or result.text.strip()}"
        raise _refusal(disk, reason, "check the hardware of this machine: dmesg | tail")


def _refusal(disk: Disk, reason: str, remedy: str) -> InstallError:
    return InstallError(ExitCode.UNUSABLE_DISK, f"cannot use {disk.device} for {disk.mount_point}: {reason}", remedy)
