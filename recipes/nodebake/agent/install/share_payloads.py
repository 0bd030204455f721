"""Upload the payloads on payloads.iso to the content service of a new control plane, for the other machines."""

from __future__ import annotations

import hashlib
import logging
import time
from collections.abc import Iterator
from pathlib import Path

from nodebake.protocol import paths, payload_list
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.payload_list import ListedPayload

from ..content.client import ContentError, local_client
from ..content.store import VOLUME
from ..host.crypto import is_signed
from ..host.system import System, run

log = logging.getLogger(__name__)

_DEVICE = "/dev/disk/by-label/nodebake"
_SERVICE_START_S = 120
_MAX_LIST_BYTES = 1 << 16


def upload_from_iso(system: System) -> None:
    """Upload all payloads if payloads.iso is attached. Nothing is uploaded unless the whole volume is verified.

    Raises:
        InstallError: The volume cannot be mounted or is not this cluster's, or the content service rejects a payload.
    """
    if not system.exists(_DEVICE):
        return
    folder = system.path(paths.PAYLOADS_ISO_MOUNT)
    _mount(folder)
    try:
        payloads = _read_list(folder, system.path(paths.SIGNING_PUBLIC_KEY))
        for payload in payloads:
            _verify(folder, payload)
        _wait_for_content_service()
        local_client().call("POST", "/room", {payload.digest: payload.size for payload in payloads})
        for payload in payloads:
            _upload(folder, payload)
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
    if run(["mount", "-t", "iso9660", "-o", "ro,nosuid,nodev,noexec", _DEVICE, str(folder)], seconds=300).code:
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


def _read_list(folder: Path, public_key: Path) -> list[ListedPayload]:
    content = b"".join(_read(folder / payload_list.FILE_NAME, _MAX_LIST_BYTES))
    if not is_signed(content, payload_list.FORMAT_LINE, public_key):
        raise InstallError(
            ExitCode.BAD_SIGNATURE,
            "cannot accept the volume with the label nodebake: it is not signed with this cluster's key",
            "detach that volume from this machine, or replace it by this cluster's payloads.iso",
        )
    return payload_list.parse(content)


def _verify(folder: Path, payload: ListedPayload) -> None:
    sha256 = hashlib.sha256()
    for part in _read(folder / payload.file_name, payload.size):
        sha256.update(part)
    if sha256.hexdigest() != payload.digest:
        raise InstallError(
            ExitCode.CORRUPT_ARTIFACT,
            f"cannot accept payloads.iso: its file {payload.file_name} is damaged or missing",
            "copy payloads.iso from the build host again, and attach it to this machine",
        )


def _upload(folder: Path, payload: ListedPayload) -> None:
    log.info(
        "copying the software payload %s to this control plane, where other machines download it", payload.file_name
    )
    # The service checks the digest again, because an untrusted drive may return other bytes each time.
    local_client().send("PUT", f"/blobs/{payload.digest}", _read(folder / payload.file_name, payload.size))
    # The entry is named by the digest, so that the volume of an earlier build cannot displace a payload.
    local_client().call("PUT", f"/entries/{VOLUME}{payload.digest}", [payload.digest])


def _read(path: Path, limit: int) -> Iterator[bytes]:
    """Yield at most `limit` bytes of an untrusted file, and nothing unless it is a regular file."""
    if path.is_symlink() or not path.is_file():
        return
    with path.open("rb") as file:
        while part := file.read(min(limit, 1 << 20)):
            limit -= len(part)
            yield part
