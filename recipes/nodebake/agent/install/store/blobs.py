"""The blob store. A file gets its digest as its name only after it was verified."""

from __future__ import annotations

import hashlib
import logging
import os
import shutil
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.artifacts.payload import LAYERS, mount_point
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode

from ...host import files
from ...host.system import System
from .. import fetch
from . import layers

log = logging.getLogger(__name__)

RESERVE_BYTES = 64 << 20  # stay free, because etcd may be running on the same disk


def path(system: System, part: Part, store: str = paths.BLOBS) -> Path:
    """Return the file of a blob, on the disk or in paths.MEMORY_BLOBS."""
    return system.path(f"{store}/{part.digest}")


def missing(system: System, parts: Iterable[Part]) -> list[Part]:
    """Return the parts of which the disk has no intact copy."""
    damaged = [part for part in parts if _digest(path(system, part)) != part.digest]
    for part in damaged:
        with suppress(OSError):
            os.utime(path(system, part))  # otherwise the next small update would trust this copy because of its age
    return damaged


def check_space(system: System, parts: Sequence[Part], store: str = paths.BLOBS) -> None:
    """Raise InstallError unless these parts fit into the store."""
    folder = system.path(store)
    downloaded = sum(file.stat().st_size for part in parts for file in folder.glob(f"{part.digest}.part"))
    needed = sum(part.size for part in parts) - downloaded + RESERVE_BYTES
    free = shutil.disk_usage(folder if folder.exists() else folder.parent).free
    if parts and free < needed:
        raise InstallError(
            ExitCode.LOW_DISK_SPACE,
            f"cannot store the payload: not enough space for {store}: {free >> 20} MiB free, {needed >> 20} MiB needed",
            "free some space on this machine, or use a larger disk. To see the usage: df -h",
        )


@contextmanager
def adding(system: System, part: Part, store: str = paths.BLOBS) -> Iterator[Path]:
    """Yield the file into which the caller writes a verified part. Then replace a damaged or in-memory copy."""
    destination = path(system, part, store)
    destination.parent.mkdir(mode=0o750, exist_ok=True)
    partial = destination.with_suffix(".part")
    yield partial
    partial.chmod(0o644)
    files.fsync(partial)
    is_layer = part.name.startswith(LAYERS)
    if is_layer and destination.exists():
        log.info("the copy of %s on this machine is damaged, and will be replaced", part.name)
        files.write_atomic(system.path(paths.RESTART_MARKER), "")  # any service may run from the damaged layer
    has_other_copy = destination.exists() or path(system, part, paths.MEMORY_BLOBS).exists()
    remounted = [part] if is_layer and has_other_copy and layers.is_mounted(system, part) else []
    if remounted:
        layers.detach(system.path(mount_point(part)))
    partial.replace(destination)
    layers.mount(system, remounted, store)


def download(system: System, parts: Sequence[Part], servers: fetch.Servers, store: str = paths.BLOBS) -> None:
    """Download parts into the store, or raise InstallError."""
    check_space(system, parts, store)
    working_url = ""
    for part in parts:
        with adding(system, part, store) as file:
            working_url = fetch_to(file, part, servers, working_url)


def fetch_to(file: Path, part: Part, servers: fetch.Servers, preferred: str = "") -> str:
    """Complete and verify the file of a part, or raise InstallError. Return the base URL that has worked."""
    try:
        return fetch.fetch(servers, part.digest, part.size, 0, file, preferred=preferred)
    except fetch.FetchError as error:
        raise InstallError(
            ExitCode(error.exit_code),
            f"cannot fetch {part.name} from {servers.urls[0]}: {error}",
            "check that server and the network. The next attempt resumes the download",
        ) from error


def keep_only(system: System, digests: Container[str], store: str = paths.BLOBS) -> None:
    """Delete all other blobs and partial downloads. The kernel keeps a deleted layer for as long as it is mounted."""
    for file in system.path(store).glob("*"):
        if file.stem not in digests:
            files.remove(file)


def _digest(blob: Path) -> str | None:
    try:
        with blob.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    except OSError:
        return None
