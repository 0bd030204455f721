"""Write rclone's configuration for the backup target (https://rclone.org/s3/, https://rclone.org/alias/)."""

from __future__ import annotations

from urllib.parse import urlsplit


def configuration(location: str, region: str = "", login: tuple[str, str] | None = None) -> str:
    """Return the text that defines the remote `target:`.

    Args:
        location: A mount point, or the URL of a bucket.
        region: The bucket's region.
        login: The bucket's access key ID and secret access key.
    """
    url = urlsplit(location)
    lines = ["[target]", "type = alias", f"remote = s3:{url.path.strip('/')}" if url.scheme else f"remote = {location}"]
    if login:
        lines += [
            "[s3]",
            "type = s3",
            "provider = Other",
            f"endpoint = {url.scheme}://{url.netloc}",
            f"region = {region}",
            f"access_key_id = {login[0]}",
            f"secret_access_key = {login[1]}",
            "no_check_bucket = true",  # the key needs no permission to create buckets
        ]
    return "\n".join([*lines, ""])
