"""Decide whether a disk runs short, some time before the kubelet evicts pods or applications cannot write."""

from __future__ import annotations

import os
import re
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.kubernetes.quantities import to_bytes

from ..host.system import System

_MARGIN = 0.05  # of the disk, in addition to the kubelet's threshold
# The kubelet's files are YAML in block style, or JSON. A worker has no YAML parser.
_SECTION = re.compile(r'(evictionHard|evictionSoft)"?:(\s*\{[^}]*\}|(?:\n +.*)+)')
_THRESHOLD = re.compile(r'(nodefs|imagefs)\.(available|inodesFree)"?: *"?(\d[\w.]*%?)')
_WATCHED = {"nodefs": paths.KUBELET_DATA, "imagefs": paths.CONTAINERD_DATA}


def is_short(system: System, directory: Path, size: int = 0, files: int = 0) -> bool:
    """Return whether the disk with this directory has too few free bytes or inodes, after `files` with `size` bytes."""
    disk = os.statvfs(directory)
    supply = {
        "available": (disk.f_bavail * disk.f_frsize - size, disk.f_blocks * disk.f_frsize),
        "inodesFree": (disk.f_favail - files, disk.f_files),
    }
    thresholds = _thresholds(system, directory.stat().st_dev)
    for signal, (free, total) in supply.items():
        reserved = max((_amount(value, total) for name, value in thresholds if name == signal), default=0)
        if total and free < reserved + _MARGIN * total:  # btrfs counts no inodes
            return True
    return False


def _thresholds(system: System, device: int) -> list[tuple[str, str]]:
    """Return the signal and the value of each eviction threshold that applies to a disk."""
    settings = {}
    for name in ("/etc/kubernetes/kubelet.yaml", *system.glob("/etc/kubernetes/kubelet.conf.d/*.conf")):
        for section, text in _SECTION.findall(system.text(name) or ""):
            for filesystem, signal, value in _THRESHOLD.findall(text):
                settings[section, filesystem, signal] = value
    watched = [name for name, path in _WATCHED.items() if system.exists(path) and _device(system, path) == device]
    return [(signal, value) for (_, filesystem, signal), value in settings.items() if filesystem in watched]


def _device(system: System, path: str) -> int:
    return system.path(path).stat().st_dev


def _amount(value: str, total: int) -> float:
    if value == "100%":  # like 0%, it turns the threshold off
        return 0
    return float(value.removesuffix("%")) / 100 * total if value.endswith("%") else to_bytes(value)
