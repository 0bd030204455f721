"""Keep what a machine needs to roll back, and turn that into an artifact to install.

There are two kinds of rollback:

- `nodebake rollback` returns to the payload and the configuration from before the last change of payload or settings.
  Certificates, keys, tokens, accounts and denials stay the newest.
- An update that fails restores a snapshot of all node files, which was saved before the update.
"""

from __future__ import annotations

import hashlib
import logging
import os
import shutil
from collections.abc import Collection, Iterable
from fnmatch import fnmatchcase
from pathlib import Path

from nodebake.protocol import paths, restarts
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode

from ..host import files
from ..host.system import System
from . import payloads
from .artifact import Artifact, copy_tree, files_below, payload_files
from .write_files import installed_files

log = logging.getLogger(__name__)

# Node files that are rolled back, except for the lines with these prefixes.
_PRESERVED_LINES = {
    paths.NODE_ENV: ("APISERVER_AUTHORIZATION=",),  # denies machines
    paths.BOOTSTRAP_KUBECONFIG: ("    token:", "    certificate-authority-data:"),
}
_LISTINGS = (paths.SETTINGS, paths.MACHINE_SETTINGS)
# Patterns of the node files that are rolled back, besides those that the listings name.
CONFIGURATION = (
    *_LISTINGS,
    *_PRESERVED_LINES,
    paths.NODE_JSON,
    paths.GENERATION,
    "/etc/nodebake/node.cdx.json",
    "/etc/nodebake/fetch-payload",
    "/etc/nodebake/keepalived.conf",
    "/etc/nodebake/chrony.conf",
    "/etc/systemd/system/*",
    "/etc/kubernetes/kubelet.conf.d/*",
    "/etc/tmpfiles.d/*",
)


def installed_version(system: System) -> str:
    """Return a text that changes with the payload and with the settings, but not with credentials or objects."""
    return _version(payloads.current_release(system), system)


def record_previous(system: System, artifact: Artifact) -> None:
    """Copy the installed release and configuration into the folder of the artifact that replaces them.

    Nothing is copied if payload and settings stay the same, as with renewed certificates or a repair. Nothing is copied
    either if the machine is not completely installed, or if its configuration lacks a file.
    """
    digest = system.text(paths.INSTALLED)
    release = payloads.current_release(system)
    if digest is None or release is None or digest.strip() == artifact.digest:
        return
    if installed_version(system) == _version(artifact.release, artifact.node_files):
        return
    settings = _listed_settings(map(system.path, _LISTINGS))
    configuration = [path for path in _installed_node_files(system, release) if _is_configuration(path, settings)]
    has_identity = paths.NODE_ENV in configuration and paths.NODE_JSON in configuration
    if not has_identity or not all(os.path.lexists(system.path(path)) for path in configuration):
        log.debug("not keeping the payload %s for a rollback: a file of its configuration is missing", release)
        return
    folder = artifact.folder / "previous"
    for path in configuration:
        files.copy(system.path(path), _node_file(folder, path))
    (folder / "release").write_text(f"{release}\n")
    (folder / "digest").write_text(digest)


def commit_previous(system: System, artifact: Artifact) -> None:
    """Make the copy from record_previous() the target of the next rollback."""
    if (artifact.folder / "previous").exists():
        files.replace_folder(system.path(paths.PREVIOUS_ARTIFACT), artifact.folder / "previous")


def stage_previous(system: System) -> Artifact:
    """Return an artifact with the previous payload and configuration, and the newest credentials of this machine.

    Raises:
        InstallError: The machine has no previous payload, or that payload is not mounted.
    """
    pending = Artifact(system, system.path(paths.PENDING_ARTIFACT))  # only a part of its files may be installed
    commit_previous(system, pending)
    previous = Artifact(system, system.path(paths.PREVIOUS_ARTIFACT))
    release = payloads.current_release(system)
    if release is None or not previous.folder.exists():
        raise InstallError(
            ExitCode.NO_MEDIA,
            "cannot roll back: this machine has no previous payload (Kubernetes software)",
            "copy the node.tar of the version that you want to a folder on this machine, and run:"
            " sudo nodebake apply DIR",
        )
    if not system.path(f"{paths.PAYLOAD_MOUNTS}/{previous.release}/files").exists():
        raise InstallError(
            ExitCode.UNREADABLE_MEDIA,
            "cannot roll back: the previous payload is not mounted",
            "mount that software image on this machine:"
            f" sudo systemctl start {payloads.mount_unit_name(previous.release)}",
        )
    folder = system.path(f"{paths.FIRST_BOOT_RUNTIME}/stage.rollback")
    _create_private_folder(folder)
    copy_tree(previous.folder, folder)
    installed = {path: system.path(path) for path in _installed_node_files(system, release)}
    _add_credentials(folder, files_below(pending.folder / "files") or installed)
    _mark_as_not_from_iso(folder, paths.PREVIOUS_ARTIFACT)
    return Artifact(system, folder)


def save_snapshot(system: System, folder: Path) -> None:
    """Copy what is installed into a folder, as an artifact that restores the machine exactly."""
    _create_private_folder(folder)
    release = system.path(paths.CURRENT_PAYLOAD).readlink().name
    for path in _installed_node_files(system, release):
        if os.path.lexists(system.path(path)):
            files.copy(system.path(path), _node_file(folder, path))
    files.copy(system.path(paths.INSTALLED), folder / "digest")
    (folder / "release").write_text(f"{release}\n")
    _mark_as_not_from_iso(folder, str(folder))
    files.sync(system)


def stage_snapshot(system: System, snapshot: Path) -> Artifact:
    """Return a copy of a folder from save_snapshot(). An installation removes the folder that it is given."""
    folder = system.path(f"{paths.FIRST_BOOT_RUNTIME}/stage.saved")
    _create_private_folder(folder)
    copy_tree(snapshot, folder)
    return Artifact(system, folder)


def _add_credentials(folder: Path, newest_node_files: dict[str, Path]) -> None:
    """Add to an artifact's folder all parts of the newest node files that are not rolled back."""
    settings = _listed_settings(map(newest_node_files.get, _LISTINGS))
    settings |= _listed_settings(_node_file(folder, listing) for listing in _LISTINGS)
    for path, source in newest_node_files.items():
        target = _node_file(folder, path)
        if not _is_configuration(path, settings) and os.path.lexists(source):
            files.copy(source, target)
        elif path in _PRESERVED_LINES and source.exists() and target.exists():
            target.write_text(_replace_lines(target.read_text(), source.read_text(), _PRESERVED_LINES[path]))


def _replace_lines(old_text: str, new_text: str, prefixes: Iterable[str]) -> str:
    """Return the old text, in which each line with one of the prefixes is replaced by that line of the new text."""
    lines = old_text.splitlines(keepends=True)
    for prefix in prefixes:
        for new_line in new_text.splitlines(keepends=True):
            if new_line.startswith(prefix):
                lines = [new_line if line.startswith(prefix) else line for line in lines]
    return "".join(lines)


def _mark_as_not_from_iso(folder: Path, origin: str) -> None:
    """Make first boot continue with this artifact after an interruption, even if an ISO is attached."""
    (folder / "media").write_text(f"{origin}\n")


def _create_private_folder(folder: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(mode=0o700)  # the folder gets copies of keys


def _node_file(artifact_folder: Path, path: str) -> Path:
    return artifact_folder / "files" / path.lstrip("/")


def _installed_node_files(system: System, release: str) -> list[str]:
    """Return the installed files that do not come from the payload."""
    return sorted(set(installed_files(system)) - payload_files(system, release).keys())


def _version(release: str | None, node_files: System) -> str:
    listings = b"".join(node_files.read(listing) or b"" for listing in _LISTINGS)
    return f"{release} {hashlib.sha256(listings).hexdigest()[:16]}"


def _listed_settings(listings: Iterable[Path | None]) -> set[str]:
    """Return the paths in copies of _LISTINGS, which may be missing."""
    texts = [listing.read_text(errors="replace") for listing in listings if listing is not None and listing.is_file()]
    return set(restarts.listed_files("\n".join(texts)))


def _is_configuration(path: str, settings: Collection[str]) -> bool:
    return path in settings or any(fnmatchcase(path, pattern) for pattern in CONFIGURATION)
