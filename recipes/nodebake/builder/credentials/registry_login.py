"""Read the logins that the cluster file names, for registries, the backup target and the build host's downloads."""

import os

from nodebake.builder.model.cluster import BackupTarget, DownloadHost, Registry
from nodebake.builder.util import text_files
from nodebake.builder.util.errors import BakeError, Location


def credentials(
    registry: Registry | DownloadHost | BackupTarget, where: Location | None = None
) -> tuple[str, str] | None:
    """Return the user and password for a host, or None if the cluster file has none.

    Raises:
        BakeError: The file has no usable password. If the file cannot be opened, the error names `where`.
    """
    if registry.username is None or registry.password_file is None:
        return None
    try:
        return registry.username, text_files.read_password(registry.password_file, f"the password for {registry.host}")
    except BakeError as error:
        if where and not os.access(registry.password_file, os.R_OK):
            remedy = f"correct passwordFile in the cluster file, or the permissions of {registry.password_file}"
            raise BakeError(error.problem, where=where, remedy=remedy) from None
        raise
