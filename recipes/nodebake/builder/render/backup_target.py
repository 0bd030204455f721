"""Write rclone's configuration for the backup target (https://rclone.org/s3/, https://rclone.org/alias/)."""

from __future__ import annotations

from urllib.parse import urlsplit

from nodebake.builder.credentials.registry_login import credentials
from nodebake.builder.model.cluster import BackupTarget
from nodebake.builder.model.files import File
from nodebake.protocol import paths


def configuration(target: BackupTarget) -> File:
    """Return the file that defines the remote `target:`. For a bucket, the file is secret."""
    url = urlsplit(target.url or "")
    location = target.path or f"s3:{url.path.strip('/')}"
    lines = ["[target]", "type = alias", f"remote = {location}"]
    if login := credentials(target):
        lines += [
            "[s3]",
            "type = s3",
            "provider = Other",
            f"endpoint = {url.scheme}://{url.netloc}",
            f"region = {target.region}",
            f"access_key_id = {login[0]}",
            f"secret_access_key = {login[1]}",
            "no_check_bucket = true",  # the key needs no permission to create buckets
        ]
    return File(paths.BACKUP_TARGET, data="\n".join([*lines, ""]).encode(), mode=0o600)
