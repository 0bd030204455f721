"""Upload the payloads on payloads.iso to the content service of a new control plane, for the other machines."""

from __future__ import annotations

import logging
import time

from nodebake.protocol.artifacts.archive import Archive
from nodebake.protocol.artifacts.manifest import ManifestKind
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode

from ...content.client import Client, ContentError, local_client
from ...content.store import VOLUME
from ...host.system import System
from . import media

log = logging.getLogger(__name__)

_SERVICE_START_S = 120


def upload_from_iso(system: System) -> None:
    """Upload all payloads if payloads.iso is attached. Nothing is uploaded unless the whole volume is verified.

    Raises:
        InstallError: The volume is damaged or is not this cluster's, or the content service rejects a payload.
    """
    if not system.exists(media.VOLUME_DEVICE):
        return
    try:
        with media.open_archive(system.path(media.VOLUME_DEVICE), ManifestKind.VOLUME, system) as archive:
            _upload(archive)
    except InstallError as error:
        raise InstallError(
            error.exit_code,
            f"cannot accept the volume with the label nodebake: {error.problem.removeprefix('cannot accept ')}",
            "detach that volume from this machine, or replace it with an intact copy of this cluster's payloads.iso",
        ) from error
    except ContentError as error:
        raise InstallError(
            ExitCode.DISK_ERROR,
            f"cannot copy the software payloads from payloads.iso to this machine's content service: {error}",
            "read the log of the service on this machine: journalctl -u nodebake-content",
        ) from error


def wait_for_content_service() -> Client:
    """Give this machine's content service time to start, and return a client."""
    for _ in range(_SERVICE_START_S):
        try:
            local_client().send("GET", "/healthz")
        except ContentError:
            time.sleep(1)
        else:
            break
    return local_client()


def _upload(archive: Archive) -> None:
    for part in archive.manifest.parts:
        archive.check(part)
    log.info("copying the software payloads to this control plane, where other machines download them")
    client = wait_for_content_service()
    client.call("POST", "/room", {part.digest: part.size for part in archive.carried})
    for part in archive.carried:
        client.send("PUT", f"/blobs/{part.digest}", archive.read(part))
        # The entry is named by the digest, so that the volume of an earlier build cannot displace a blob.
        client.call("PUT", f"/entries/{VOLUME}{part.digest}", [part.digest])
