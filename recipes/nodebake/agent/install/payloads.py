"""Mount payloads at every boot, and remove the payloads that the machine no longer needs."""

from __future__ import annotations

import logging
import subprocess
from pathlib import Path

from nodebake.protocol import paths

from ..host import files
from ..host.system import System

log = logging.getLogger(__name__)

UNIT_FOLDER = "/etc/systemd/system"
_MOUNT_UNIT = """\
[Unit]
Description=Nodebake: payload {release}

[Mount]
What={images}/{release}.img
Where={mounts}/{release}
Type=squashfs
Options=loop,ro,nodev,nosuid
"""


def current_release(system: System) -> str | None:
    """Return the release of the active payload, or None if the machine has none."""
    link = system.path(paths.CURRENT_PAYLOAD)
    return link.readlink().name if link.is_symlink() else None


def mount_unit_name(release: str) -> str:
    """Return the name of the unit that mounts a payload. systemd.mount(5) derives the name from the mount point."""
    return f"opt-nodebake-{release}.mount"


def mount_unit_path(release: str) -> str:
    """Return the path of the unit that mounts a payload."""
    return f"{UNIT_FOLDER}/{mount_unit_name(release)}"


def enable_mount(system: System, release: str) -> None:
    """Let systemd mount a payload at every boot, before the services start."""
    files.write_atomic(system.path(mount_unit_path(release)), _mount_unit_text(release))
    files.set_link(system.path(_mount_link_path(release)), f"../{mount_unit_name(release)}")


def is_mount_enabled(system: System, release: str) -> bool:
    """Return whether the files of enable_mount() are intact."""
    if system.text(mount_unit_path(release)) != _mount_unit_text(release):
        return False
    return files.links_to(system.path(_mount_link_path(release)), f"../{mount_unit_name(release)}")


def remove_unused(system: System) -> None:
    """Remove all payloads except the current one, the previous one, and that of an unfinished installation.

    Containers may still run from a removed payload. Its disk space is free when the last container has ended.
    """
    in_use = {current_release(system)}
    for folder in (paths.PREVIOUS_ARTIFACT, paths.PENDING_ARTIFACT):
        in_use.add((system.text(f"{folder}/release") or "").strip())
    for image in system.glob(f"{paths.PAYLOAD_IMAGES}/*.img"):
        if Path(image).stem not in in_use:
            _remove(system, Path(image).stem)


def _remove(system: System, release: str) -> None:
    log.debug("removing the unused payload %s", release)
    files.remove(system.path(_mount_link_path(release)))
    files.remove(system.path(mount_unit_path(release)))
    mount_point = system.path(f"{paths.PAYLOAD_MOUNTS}/{release}")
    if mount_point.is_mount():
        subprocess.run(["umount", "--lazy", mount_point], check=False, capture_output=True)
    system.path(f"{paths.PAYLOAD_IMAGES}/{release}.img").unlink()
    if mount_point.is_dir() and not any(mount_point.iterdir()):
        mount_point.rmdir()


def _mount_link_path(release: str) -> str:
    return f"{UNIT_FOLDER}/local-fs.target.wants/{mount_unit_name(release)}"


def _mount_unit_text(release: str) -> str:
    return _MOUNT_UNIT.format(release=release, images=paths.PAYLOAD_IMAGES, mounts=paths.PAYLOAD_MOUNTS)
