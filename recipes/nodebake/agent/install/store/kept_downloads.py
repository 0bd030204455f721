"""Record which downloads outlast a dry run or an abort: those of one update, for a week, while the disk has room.

The record has only digests. Node files are never kept, and the next preparation verifies each file again.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterable

from nodebake.protocol import paths

from ...host.files import write_atomic
from ...host.system import System

_MAX_AGE_S = 7 * 24 * 3600
_MIN_FREE = 0.2  # of a file system. At 0.15, the kubelet would evict pods


def read(system: System) -> set[str]:
    """Return the SHA-256 digests of the blobs and operating system files to keep."""
    return set((system.text(paths.KEPT_DOWNLOADS) or "").split())


def record(system: System, digests: Iterable[str]) -> None:
    """Keep the downloads with these digests, instead of earlier downloads."""
    write_atomic(system.path(paths.KEPT_DOWNLOADS), "\n".join(sorted(digests)))


def forget(system: System) -> None:
    """Let the next collection delete the downloads that no generation needs."""
    system.path(paths.KEPT_DOWNLOADS).unlink(missing_ok=True)


def have_expired(system: System) -> bool:
    """Return whether the machine keeps downloads that are too old, or whose space it needs."""
    if not system.exists(paths.KEPT_DOWNLOADS):
        return False
    age_s = abs(time.time() - system.path(paths.KEPT_DOWNLOADS).stat().st_mtime)  # the clock may have been set back
    disks = (shutil.disk_usage(system.path(folder)) for folder in (paths.BLOBS, paths.UPDATE_FOLDER))
    return age_s > _MAX_AGE_S or any(disk.free < _MIN_FREE * disk.total for disk in disks)
