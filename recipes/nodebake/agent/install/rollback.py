"""Combine the settings of an earlier generation with the newest identity.

protocol/artifacts/parts.py describes both parts.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import shutil
from pathlib import Path
from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.artifacts.parts import LISTINGS, PartDescription
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.machine import restarts
from nodebake.protocol.typed_json import APPLY_AGAIN, Reader, UnreadableRecord

from ..host import files, generations, identity
from ..host.system import System
from .artifact import Artifact, files_below


def installed_version(system: System) -> str:
    """Return a text that changes with the payload and with the settings, but not with the identity or objects."""
    listings = b"".join(system.read(listing) or b"" for listing in LISTINGS)
    return f"{identity.release(system)} {hashlib.sha256(listings).hexdigest()[:16]}"


log = logging.getLogger(__name__)


class _Source(NamedTuple):
    """The part of paths.CREDENTIALS_SOURCE that is not the lineage."""

    digest: str


_SOURCE_FILE = Reader(_Source, paths.CREDENTIALS_SOURCE, APPLY_AGAIN)


def can_return(old: Artifact, new: Artifact) -> bool:
    """Return whether a generation can be the destination of a rollback. It cannot after a mere renewal or repair."""
    listed = _listed_settings(old)
    is_complete = paths.NODE_JSON in listed and all(os.path.lexists(old.node_files.path(path)) for path in listed)
    has_changed = installed_version(old.node_files) != installed_version(new.node_files)
    return is_complete and has_changed and old.digest != new.digest


def remove_credentials(generation: Artifact) -> None:
    """Delete everything from a generation's node files that a rollback does not restore."""
    for path in files_below(generation.node_files.root).keys() - _settings(generation).keys():
        generation.node_files.path(path).unlink()


def stage(previous: Artifact, newest: Artifact, folder: Path) -> Artifact:
    """Fill a folder with the previous manifest and settings, and with the newest identity.

    Raises:
        InstallError: One part needs a file that the other part lacks.
        UnreadableRecord: The previous settings cannot be put together.
    """
    chosen = _identity(newest) | _settings(previous)
    settings = PartDescription.parse(previous.node_files.text(paths.SETTINGS_PART))
    needs = {**settings.needs, **_describe_outgoing(newest, paths.IDENTITY_PART).needs}
    if path := min(needs.keys() - chosen.keys(), default=""):
        raise InstallError(
            ExitCode.NO_MEDIA,
            f"cannot roll back: an update has changed {needs[path]}, and the machine would lack {path}",
            "restore the previous settings in the cluster file, and update the cluster",
        )
    shutil.rmtree(folder, ignore_errors=True)
    artifact = previous.copy_to(folder, chosen)
    for path, pieces in settings.joined.items():
        text = "".join(chosen[piece].read_text() for piece in pieces)
        files.write_atomic(artifact.node_files.path(path), text, mode=0o644)
    if head := generations.of_node_files(newest.node_files):
        origin = head.lineage.document() | {"digest": credentials_digest(newest.node_files) or newest.digest}
        files.write_atomic(artifact.node_files.path(paths.CREDENTIALS_SOURCE), json.dumps(origin), mode=0o644)
    return artifact


def credentials_digest(node_files: System) -> str:
    """Return the digest of the node files from which stage() has taken the credentials, or "" for a plain build."""
    try:
        source = node_files.load(paths.CREDENTIALS_SOURCE, _SOURCE_FILE)
    except UnreadableRecord:  # no update has these credentials then, so the next update installs its own
        return ""
    return source.digest if source else ""


def _settings(artifact: Artifact) -> dict[str, Path]:
    names = {*LISTINGS, *_listed_settings(artifact)}
    return {path: file for path, file in files_below(artifact.node_files.root).items() if path in names}


def _identity(artifact: Artifact) -> dict[str, Path]:
    others = {*_settings(artifact), *_describe_outgoing(artifact, paths.SETTINGS_PART).joined}
    return {path: file for path, file in files_below(artifact.node_files.root).items() if path not in others}


def _listed_settings(artifact: Artifact) -> set[str]:
    return set(restarts.listed_files("\n".join(artifact.node_files.text(listing) or "" for listing in LISTINGS)))


def _describe_outgoing(artifact: Artifact, path: str) -> PartDescription:
    try:
        return PartDescription.parse(artifact.node_files.text(path))
    except UnreadableRecord as error:  # the damage may be the reason for the rollback
        log.warning("WARNING: %s. The rollback continues without that file", error.problem)
        return PartDescription()
