"""Users and passwords of the operator's container registries."""

from __future__ import annotations

from nodebake.builder.model.cluster import Registry
from nodebake.builder.util.errors import BakeError


def credentials(registry: Registry) -> tuple[str, str] | None:
    """Return the user and password for a registry, or None if the cluster file has none.

    The password is the first line of its file.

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
            where=registry.password_file,
            remedy="correct passwordFile in the cluster file, or the permissions of this file",
        ) from None
    if not password:
        raise BakeError(
            f"the password for {registry.host} is empty",
            where=registry.password_file,
            remedy="write the password in the first line of this file",
        )
    return registry.username, password
