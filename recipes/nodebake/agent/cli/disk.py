"""The commands that take a new disk."""

from __future__ import annotations

from pathlib import Path

from nodebake.protocol.errors import UsageError
from nodebake.protocol.machine.data_disks import mount_unit

from ..host import data_disks, files
from ..host.system import System, run
from ..install import services
from ..install.filesystems import boot_disk, disks
from ..install.store import generation_store
from .requirements import require_root


def format_disk(mount_point: Path, device: Path) -> None:
    """Format an empty disk in place of a lost data disk, mount it, and start the services that need the disk."""
    require_root()
    system = System()
    listed = {disk.mount_point: disk for disk in data_disks.listed(system)}
    disk = listed.get(str(mount_point))
    generation = generation_store.newest(system)
    if disk is None or generation is None:
        problem = f"cannot format {device}: this machine has no data disk for {mount_point}"
        raise UsageError(
            problem, f"Specify a mountPoint from operatingSystem.disks: {', '.join(listed) or 'it is empty'}"
        )
    disks.format_replacement(system, disk._replace(device=str(device.absolute())))
    services.mount([mount_unit(disk.mount_point)])
    for path, source in generation.files().items():  # such as the kubelet's registry logins
        if Path(path).is_relative_to(mount_point):
            files.copy(source, system.path(path))
    run(["sync", "--file-system", str(system.path(disk.mount_point))])
    services.create_folders()
    services.start(generation.units(), restarted=())
    print(f"{device} is mounted at {mount_point}. To see the services start: sudo nodebake status")


def add_to_mirror(device: Path) -> None:
    """Make a disk the second boot disk."""
    require_root()
    boot_disk.add(System(), device)
    print(f"{device} is being rebuilt in the background. To see the progress: sudo nodebake status")
