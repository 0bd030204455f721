"""Read the logins that the cluster file names, for registries, the backup target and the build host's downloads."""

from __future__ import annotations

from nodebake.builder.model.cluster import BackupTarget, DownloadHost, Registry
from nodebake.builder.util.errors import BakeError, Location


def credentials(
    registry: Registry | DownloadHost | BackupTarget, where: Location | None = None
) -> tuple[str, str] | None:
    """Return the user and password for a host, or None if the cluster file has none.

    The password is the first line of its file. Errors name `where`, or else that file.

    Raises:
        BakeError: The file cannot be read, or its first line is empty.
    """
    if registry.username is None or registry.password_file is None:
        return None
    try:
        password = registry.password_file.read_text(encoding="utf-8").partition("\n")[0]
    except (OSError, UnicodeDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not text"
        raise BakeError(
            f"cannot read the password for {registry.host}: {reason}",
            where=where or registry.password_file,
            remedy=f"correct passwordFile in the cluster file, or the permissions of {registry.password_file}",
        ) from None
    if not password:
        raise BakeError(
            f"the password for {registry.host} is empty",
            where=where or registry.password_file,
            remedy=f"write the password on the first line of {registry.password_file}",
        )
    return registry.username, password
