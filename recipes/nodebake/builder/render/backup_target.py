"""Write the files that tell a machine its backup target, and that mount the target."""

from dataclasses import replace

from nodebake.builder.credentials.registry_login import credentials
from nodebake.builder.model.cluster import BackupTarget
from nodebake.builder.model.files import File
from nodebake.builder.model.machine import UNIT_FOLDER, MachineSettings, OperatorFile
from nodebake.protocol import paths
from nodebake.protocol.backups import rclone
from nodebake.protocol.machine.data_disks import escape, mount_unit

# With nofail, the machine boots without waiting for the target.
_MOUNT_UNIT = """\
[Unit]
Description=Nodebake: backup target

[Mount]
What={source}
Where={path}
Type={filesystem}
Options=nofail,nodev,nosuid

[Install]
WantedBy={wanted_by}
"""


def configuration(target: BackupTarget) -> File:
    """Return rclone's configuration. For a bucket, the file is secret."""
    text = rclone.configuration(target.path or target.url or "", target.region, credentials(target))
    return File(paths.BACKUP_TARGET, data=text.encode(), mode=0o600)


def with_mount(settings: MachineSettings | None, target: BackupTarget | None) -> MachineSettings | None:
    """Return a machine's settings with the target's mount unit, if the cluster file names a disk or a share.

    The agent treats the unit like one of the operator's, so a missing target fails no installation and no update.
    """
    if not (target and target.path and (source := target.disk or target.nfs)):
        return settings
    if target.disk:  # the device starts the unit whenever the disk is plugged in
        filesystem = "auto"
        wanted_by = f"local-fs.target {escape(source[1:])}.device"
    else:  # systemd does not repeat a failed mount, and the server may boot later than this machine
        filesystem = "nfs"
        wanted_by = "remote-fs.target nodebake-copies.service nodebake-upload.service"
    unit = mount_unit(target.path)
    text = _MOUNT_UNIT.format(source=source, path=target.path, filesystem=filesystem, wanted_by=wanted_by)
    settings = settings or MachineSettings()
    file = OperatorFile(f"{UNIT_FOLDER}/{unit}", text.encode())
    return replace(settings, files=(*settings.files, file), units=tuple(sorted({*settings.units, unit})))
