"""Upload the payloads on payloads.iso to the content service of a new control plane, for the other machines."""

from __future__ import annotations

import hashlib
import logging
import time
from pathlib import Path

from ..content.client import ContentError, local_client, parts_of
from ..host.system import System, run
from ..protocol import paths
from ..protocol.errors import InstallError
from ..protocol.exit_codes import ExitCode

log = logging.getLogger(__name__)

_VOLUME = "/dev/disk/by-label/nodebake"
_SERVICE_START_S = 120


def upload_from_iso(system: System) -> None:
    """Upload all payloads if payloads.iso is attached. Each machine verifies the payload that it downloads.

    Raises:
        InstallError: The ISO cannot be mounted, or the content service does not accept a payload.
    """
    if not system.exists(_VOLUME):
        return
    folder = system.path(paths.PAYLOADS_ISO_MOUNT)
    _mount(folder)
    try:
        _wait_for_content_service()
        for image in sorted(folder.glob("*.img")):
            if image.is_file() and not image.is_symlink():
                log.info(
                    "copying the software payload %s to this control plane, where other machines download it",
                    image.name,
                )
                _upload(image)
    except ContentError as error:
        raise InstallError(
            ExitCode.DISK_ERROR,
            f"cannot copy the software payloads from payloads.iso to this machine's content service: {error}",
            "read the log of the service on this machine: journalctl -u nodebake-content",
        ) from error
    finally:
        run(["umount", str(folder)])


def _mount(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    if folder.is_mount():
        return
    if run(["mount", "-t", "iso9660", "-o", "ro,nosuid,nodev,noexec", _VOLUME, str(folder)], seconds=300).code:
        raise InstallError(
            ExitCode.UNREADABLE_MEDIA,
            "cannot mount payloads.iso, the volume with the label nodebake",
            "attach payloads.iso to this machine again",
        )


def _wait_for_content_service() -> None:
    for _ in range(_SERVICE_START_S):
        try:
            local_client().send("GET", "/healthz")
        except ContentError:
            time.sleep(1)
        else:
            return


def _upload(image: Path) -> None:
    with image.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
        file.seek(0)
        local_client().send("PUT", f"/blobs/{digest}", parts_of(file))
    local_client().call("PUT", f"/entries/volume/{image.stem}", [digest])
