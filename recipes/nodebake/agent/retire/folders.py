"""Delete the cluster's files from a site's own Linux, or from a container. This module opens no device."""

from __future__ import annotations

import json
import logging
from collections.abc import Container
from dataclasses import dataclass
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.machine.daemons import FIRST_BOOT_UNIT

from ..host import data_disks, files, systemd
from ..host.system import System, run, run_checked
from ..volumes import directory, set_aside

log = logging.getLogger(__name__)

_LOCAL_TYPES = ("ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "overlay", "tmpfs")  # others may be shared
_DATA = (paths.KUBELET_DATA, paths.CONTAINERD_DATA, "/var/log/pods", "/var/log/kubernetes")
# The agent's own files come last, so that an interrupted command can usually run again.
_SECRETS = (
    paths.ETCD_DATA,
    "/var/lib/cloud/seed",
    "/var/lib/cloud/instances",
    "/var/lib/nodebake",
    "/etc/kubernetes",
    "/etc/etcd",
    "/etc/nodebake",
    paths.GENERATIONS,
)
_KUBELET_SECRETS = (paths.KUBELET_PKI, f"{paths.KUBELET_DATA}/config.json")


@dataclass(frozen=True)
class FolderErasure:
    """The folders to empty, the backup target's path if it has one, and the lines that the operator confirms."""

    folders: list[Path]
    backup_target: Path | None
    lines: list[str]

    def carry_out(self, system: System) -> None:
        """Stop the cluster's programs for good, and empty the folders."""
        _stop_services(system)
        # A mount below a folder may be a pod's volume on a storage server.
        kept = {*_mounts(), system.path(paths.ORIGINAL_FILES)}
        secrets = {system.path(name).resolve() for name in (*_SECRETS, *_KUBELET_SECRETS)}
        for folder in self.folders:
            log.info("emptying %s", folder)
            self._empty(folder, kept, secrets)
        files.sync(system)
        print("This machine is retired: keys were overwritten, and data was deleted. Power it off to clear its memory.")

    def _empty(self, folder: Path, kept: Container[Path], secrets: set[Path]) -> None:
        if self.backup_target and folder.samefile(self.backup_target):  # the source of a bind mount
            return
        for path in list(folder.iterdir()):
            if path in kept:
                continue
            if path.is_symlink():
                path.unlink()
            elif path.is_dir():
                self._empty(path, kept, secrets)
                if not any(path.iterdir()):
                    path.rmdir()
            else:
                if path.is_file() and not secrets.isdisjoint((path, *path.parents)):
                    run_checked("shred", "--force", "--iterations=1", str(path))
                path.unlink()


def plan(system: System, backup_target: str | None) -> FolderErasure:
    """Choose the folders with the cluster's data and keys."""
    state = [name for name in system.glob("/var/lib/nodebake-*") if name not in (paths.BLOBS, paths.GENERATIONS)]
    disks = [disk.mount_point for disk in data_disks.listed(system)]
    candidates = [system.path(name).resolve() for name in (*_volumes(system), *disks, *_DATA, *state, *_SECRETS)]
    mounts = _mounts()
    backup_folder = system.path(backup_target).resolve() if backup_target and system.exists(backup_target) else None
    folders = []
    lines = ["Erasure method: files only. Forensic tools may recover keys and data from the disks."]
    for folder in filter(Path.is_dir, dict.fromkeys(candidates)):
        filesystem = next(mounts[path] for path in (folder, *folder.parents) if path in mounts)
        if backup_folder and folder.is_relative_to(backup_folder):
            lines.append(f"  NOT erased: {folder}, which is on the backup target")
        elif filesystem in _LOCAL_TYPES:
            folders.append(folder)
            lines.append(f"  empty: {folder}")
        else:
            lines.append(f"  NOT erased: {folder}, which is on {filesystem}")
    lines += [f"  NOT erased: the unmounted disk for {name}" for name in disks if not system.path(name).is_mount()]
    lines.append("  NOT erased: mounts below these directories, and Linux with its settings, accounts and journal")
    return FolderErasure(folders, backup_folder, lines)


def _volumes(system: System) -> list[str]:
    """Return the folders of local volumes, and of the data that restores have set aside."""
    static = directory.declared(system)
    return static + set_aside.configured_directories(system) + set_aside.homes(system)


def _mounts() -> dict[Path, str]:
    """Return mount point -> type. Path.is_mount() would miss a bind mount from the same file system."""
    listing = json.loads(run_checked("findmnt", "--json", "--list", "--output=TARGET,FSTYPE"))
    return {Path(entry["target"]): entry["fstype"] for entry in listing["filesystems"]}


def _stop_services(system: System) -> None:
    log.info("stopping the cluster's services and pods")
    run_checked("systemctl", "stop", "nodebake-*", "kubelet*")  # unlike a name, a pattern may match nothing
    run([str(paths.PROGRAMS / "crictl"), "rmp", "--all", "--force"], seconds=300)  # containerd may be broken
    run_checked("systemctl", "stop", "kubepods*.slice")
    run_checked("systemctl", "disable", "--now", FIRST_BOOT_UNIT, *systemd.names(system))
