"""Find the parts of an artifact by their digests: in memory, in node.tar, beside it, on payloads.iso or on a server."""

from __future__ import annotations

import logging
import os
import shutil
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Protocol

from nodebake.protocol import paths
from nodebake.protocol.artifacts import manifest
from nodebake.protocol.artifacts.archive import Archive, BadPartError, read_manifest
from nodebake.protocol.artifacts.manifest import ManifestKind, Part
from nodebake.protocol.artifacts.media import TARBALL
from nodebake.protocol.artifacts.payload import VOLUME_ARCHIVE
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode

from ...host.identity import environment
from ...host.system import System
from .. import fetch
from ..artifact import Artifact
from . import blobs, layers

log = logging.getLogger(__name__)

VOLUME_DEVICE = "/dev/disk/by-label/nodebake"
_DAMAGE_MARKER = f"{paths.FIRST_BOOT_RUNTIME}/damaged"


class PartSource(Protocol):
    """An Archive, or an update bundle."""

    @property
    def carried(self) -> Iterable[Part]: ...

    def read(self, part: Part) -> Iterator[bytes]: ...

    def check(self, part: Part) -> None: ...


@contextmanager
def open_archive(source: Path, kind: ManifestKind, node_files: System) -> Iterator[Archive]:
    """Yield an archive that is signed with the key in the node files, or raise InstallError."""
    with source.open("rb") as file:
        key = node_files.path(paths.SIGNING_PUBLIC_KEY).read_bytes()
        archive = Archive(file, manifest.verify(read_manifest(file), kind, key))
        if kind == ManifestKind.MACHINE and file.seek(0, os.SEEK_END) != archive.end:
            raise BadPartError(str(source), "it is damaged: it has data after its end")
        yield archive


def obtain(system: System, artifact: Artifact, parts: Sequence[Part], store: str = paths.BLOBS) -> None:
    """Put parts into a store.

    Raises:
        InstallError: The parts do not fit, or no source has an intact copy of a part.
    """
    blobs.check_space(system, parts, store)
    wanted = {}
    for part in parts:
        in_memory = blobs.path(system, part, paths.MEMORY_BLOBS)
        if not in_memory.exists():
            wanted[part.digest] = part
        else:
            with blobs.adding(system, part) as file:
                shutil.copyfile(in_memory, file)
    errors = []
    for source, kind in _sources(system, artifact):
        try:
            if wanted and (source.is_file() or source.is_block_device()):
                with open_archive(source, kind, artifact.node_files) as archive:
                    copy_wanted(system, archive, wanted, store)
        except (InstallError, OSError) as error:
            log.info("ignoring %s: %s", source, error)
            errors.append(error)
    if not wanted:
        return
    if urls := environment(artifact.node_files).get("PAYLOAD_URL", "").split():
        log.info("fetching the payload from %s", urls[0])
        servers = fetch.servers_of_media(urls, artifact.node_files.path(paths.MACHINE_CERTIFICATE))
        try:
            blobs.download(system, list(wanted.values()), servers, store)
        except InstallError as error:
            if error.exit_code != ExitCode.NO_MEDIA:
                raise
            remedy = f"{error.remedy}. After a 404, attach the payloads.iso of this ISO's build, or use a newer ISO"
            raise InstallError(error.exit_code, error.problem, remedy) from error
    elif errors:
        raise errors[0]
    else:
        raise InstallError(
            ExitCode.NO_MEDIA,
            f"cannot find {min(wanted.values()).name}: no intact copy is on this machine or on its media",
            "attach this cluster's payloads.iso, or use a node tarball that contains the payload (media.type: full)",
        )


def release(system: System) -> None:
    """Unmount the drives and the memory that first-boot has mounted."""
    blobs.keep_only(system, [], paths.MEMORY_BLOBS)  # the mount lasts for as long as this process runs from it
    for folder in (*system.glob(f"{paths.FIRST_BOOT_RUNTIME}/media/*"), paths.MEMORY_BLOBS):
        layers.detach(system.path(folder))


def _sources(system: System, artifact: Artifact) -> Iterator[tuple[Path, ManifestKind]]:
    if artifact.media:
        yield artifact.media / TARBALL, ManifestKind.MACHINE
        yield artifact.media / VOLUME_ARCHIVE, ManifestKind.VOLUME
        yield system.path(VOLUME_DEVICE), ManifestKind.VOLUME


def copy_wanted(system: System, archive: PartSource, wanted: dict[str, Part], store: str) -> None:
    """Copy the wanted parts that an archive has, and remove them from `wanted`."""
    for part in archive.carried:
        if part.digest not in wanted:
            continue
        if system.exists(_DAMAGE_MARKER):  # otherwise first boot would write a damaged part every 20 seconds
            archive.check(part)
        with blobs.adding(system, part, store) as partial, partial.open("wb") as file:
            try:
                file.writelines(archive.read(part))
            except (BadPartError, OSError):
                partial.unlink()
                system.path(_DAMAGE_MARKER).touch()
                raise
        del wanted[part.digest]
