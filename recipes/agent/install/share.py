"""Give the payloads on the volume payloads.iso to the content service of a new control plane."""

from __future__ import annotations

import hashlib
import time
from pathlib import Path

from ..content.client import Unavailable, local, parts_of
from ..host.system import System, run
from ..protocol.errors import InstallError
from ..protocol.exit_codes import ExitCode
from ..protocol.paths import FIRST_BOOT_RUNTIME
from .journal import Journal

_VOLUME = "/dev/disk/by-label/nodebake"
_START_S = 120


def share_payloads(system: System, journal: Journal) -> None:
    """Copy all payloads if the volume is attached. Each machine verifies the one that it fetches."""
    if not system.exists(_VOLUME):
        return
    folder = system.path(f"{FIRST_BOOT_RUNTIME}/media/nodebake")
    folder.mkdir(parents=True, exist_ok=True)
    if (
        not folder.is_mount()
        and run(["mount", "-t", "iso9660", "-o", "ro,nosuid,nodev,noexec", _VOLUME, str(folder)], seconds=300).code
    ):
        raise InstallError(ExitCode.UNREADABLE_MEDIA, "cannot mount the volume nodebake", "attach payloads.iso again")
    try:
        _wait_for_service()
        for image in sorted(folder.glob("*.img")):
            if image.is_file() and not image.is_symlink():
                journal.say(f"copying {image.name} for the other machines")
                _share(image)
    except Unavailable as error:
        raise InstallError(
            ExitCode.DISK_ERROR, f"cannot serve the payloads: {error}", "journalctl -u nodebake-content"
        ) from error
    finally:
        run(["umount", str(folder)])


def _wait_for_service() -> None:
    for _ in range(_START_S):
        try:
            local().send("GET", "/healthz")
        except Unavailable:
            time.sleep(1)
        else:
            return


def _share(image: Path) -> None:
    with image.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
        file.seek(0)
        local().send("PUT", f"/blobs/{digest}", parts_of(file))
    local().call("PUT", f"/entries/volume/{image.stem}", [digest])
