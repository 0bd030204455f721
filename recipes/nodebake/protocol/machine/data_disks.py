"""The names of the disks in operatingSystem.disks, on which build host, installer and agent agree."""

from __future__ import annotations

import hashlib
import re

from nodebake.protocol import paths

SERVICE_FOLDERS = (paths.ETCD_DATA, paths.CONTAINERD_DATA, paths.KUBELET_DATA)


def label(mount_point: str, filesystem: str, cluster_id: str, node: str) -> str:
    """Return the label of a disk's file system or LUKS header.

    Volumes may move to another machine. A service's data may not, so its label depends on cluster and machine.
    """
    owner = f" {cluster_id} {node}" if mount_point in SERVICE_FOLDERS else ""
    digest = hashlib.sha256(f"{mount_point} {filesystem}{owner}".encode()).hexdigest()
    return f"nb-{digest[:9]}"  # XFS allows 12 characters


def mount_unit(mount_point: str) -> str:
    """Return the name of the systemd unit for a mount point."""
    return f"{escape(mount_point[1:])}.mount"


def escape(text: str) -> str:
    """Escape a text like systemd-escape, for the characters that a mount point or a device may have."""
    return re.sub(r"^\.|[-@+]", lambda match: f"\\x{ord(match[0]):02x}", text).replace("/", "-")
