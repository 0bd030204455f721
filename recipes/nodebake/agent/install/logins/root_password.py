"""Give root the console password of the node files. Only Nodebake's operating system gets one."""

from __future__ import annotations

from nodebake.protocol import os_image, paths

from ...host import files
from ...host.system import System
from . import passwd


def apply(system: System) -> None:
    """Set the password, or remove the one that Nodebake has set. Without both, a password that was set by hand stays.

    Raises:
        InstallError: A program of the package passwd has failed.
    """
    if not system.exists(os_image.VERSION_FILE):
        return
    if password_hash := (system.text(paths.CONSOLE_PASSWORD) or "").strip():
        files.write_atomic(system.path(paths.MANAGED_ROOT_PASSWORD), "")
        passwd.run(system, "pwconv")  # the image's root has no shadow entry, so all users could read the hash
        passwd.set_password(system, "root", password_hash)
    elif system.exists(paths.MANAGED_ROOT_PASSWORD):
        passwd.set_password(system, "root", passwd.LOCKED)
        files.remove(system.path(paths.MANAGED_ROOT_PASSWORD))
