"""Write the file that tells a machine its backup target."""

from nodebake.builder.credentials.registry_login import credentials
from nodebake.builder.model.cluster import BackupTarget
from nodebake.builder.model.files import File
from nodebake.protocol import paths
from nodebake.protocol.backups import rclone


def configuration(target: BackupTarget) -> File:
    """Return rclone's configuration. For a bucket, the file is secret."""
    text = rclone.configuration(target.path or target.url or "", target.region, credentials(target))
    return File(paths.BACKUP_TARGET, data=text.encode(), mode=0o600)
