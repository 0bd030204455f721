"""Give etcd its own file system, in a preallocated file on the boot disk, so that no other program can take its space.

Reserved blocks and quotas would not stop containerd or a privileged pod, which have CAP_SYS_RESOURCE.
"""

from __future__ import annotations

import logging
import os
import shutil

from nodebake.protocol import paths
from nodebake.protocol.artifacts.disk_layout import ETCD_MAX_BYTES, ETCD_SHARE
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode

from ...host import data_disks, files, slots
from ...host.system import System, run
from ..artifact import Artifact
from ..store.layers import UNIT_FOLDER

log = logging.getLogger(__name__)

_IMAGE = "/var/lib/etcd.img"  # also in 90-nodebake-etcd.rules
# Discarding blocks, or zeroing inode tables later, would punch holes into the file.
_MKFS = ("mkfs.ext4", "-q", "-m0", "-b4096", "-Tlargefile", "-Enodiscard,assume_storage_prezeroed=1")
_FSCK = "nodebake-etcd-fsck.service"  # systemd-fsck checks only block devices
_FSCK_UNIT = f"""\
[Unit]
DefaultDependencies=no
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/usr/sbin/e2fsck -y {_IMAGE}
SuccessExitStatus=1
"""
_UNIT = f"""\
[Unit]
Requires={_FSCK}
After={_FSCK}
[Mount]
What={_IMAGE}
Where={paths.ETCD_DATA}
Type=ext4
Options=loop,noatime,noinit_itable
"""


def reserve(system: System, artifact: Artifact) -> None:
    """Create the file system and its mount unit, if a new machine with our operating system has no disk for etcd."""
    has_disk = any(disk.mount_point == paths.ETCD_DATA for disk in data_disks.listed(artifact.node_files))
    if has_disk or "etcd.service" not in artifact.units() or not slots.running(system):
        return
    image = system.path(_IMAGE)
    if not image.exists():
        size = min(int(shutil.disk_usage(image.parent).total * ETCD_SHARE), ETCD_MAX_BYTES) >> 20 << 20
        log.info("reserving %.1f GiB for etcd", size / (1 << 30))
        partial = files.temporary(image)
        partial.touch(0o600)
        with partial.open("wb") as file:
            file.truncate(size)
            result = run([*_MKFS, str(partial)], seconds=600, errors=True)
            os.posix_fallocate(file.fileno(), 0, size)
        if result.code != 0:
            problem = f"cannot format {_IMAGE}: {result.error or result.text.strip()}"
            raise InstallError(ExitCode.DISK_ERROR, problem, "check the disk of this machine: dmesg | tail")
        files.rename_durably(partial, image)
    files.write_atomic(system.path(f"{UNIT_FOLDER}/{_FSCK}"), _FSCK_UNIT)
    files.write_atomic(system.path(paths.ETCD_MOUNT_UNIT), _UNIT)
