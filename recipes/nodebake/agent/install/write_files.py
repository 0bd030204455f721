"""Write the files of an artifact to the disk, in such a way that the machine works after any interruption.

Each file is replaced atomically, and only if it differs.
"""

from __future__ import annotations

import logging
import shutil
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode

from ..host import files
from ..host.system import System
from .artifact import Artifact, installed_files
from .store import generation_store, layers

log = logging.getLogger(__name__)

_OVERHEAD_BYTES = 8192  # what a file may need beyond its size: the rest of its last block, and a folder


def find_differences(system: System, artifact: Artifact) -> list[str]:
    """Return the paths on the machine that differ from the artifact, sorted."""
    sources = artifact.files()
    changed = {path for path, source in sources.items() if not files.is_same(source, system.path(path))}
    changed |= set(installed_files(system)).symmetric_difference(sources)
    if not generation_store.is_current(system, artifact):
        changed.add(paths.CURRENT_PAYLOAD)
    return sorted(changed)


def check_disk_space(system: System, artifact: Artifact) -> None:
    """Raise InstallError if a file system has no space for the artifact's files in addition to the installed files."""
    needed_bytes: Counter[int] = Counter()  # by device
    folders: dict[int, Path] = {}  # one folder on each device
    for path, source in artifact.files().items():
        for destination in (system.path(path), system.path(f"{paths.GENERATIONS}/new")):
            folder = next(parent for parent in destination.parents if parent.is_dir())
            device = folder.stat().st_dev
            folders.setdefault(device, folder)
            needed_bytes[device] += source.lstat().st_size + _OVERHEAD_BYTES
    for device, folder in folders.items():
        free_bytes = shutil.disk_usage(folder).free
        if free_bytes < needed_bytes[device]:
            raise InstallError(
                ExitCode.LOW_DISK_SPACE,
                f"cannot install the artifact (ISO or node.tar): not enough space for {folder}:"
                f" {free_bytes >> 10} KiB free, {needed_bytes[device] >> 10} KiB needed",
                f"free some space on this machine, or use a larger disk. To see the usage: df -h {folder}",
            )


def write_all(system: System, artifact: Artifact, stop_units: Callable[[list[str]], None]) -> None:
    """Write the artifact's files, activate its payload, and remove the files that only earlier artifacts had.

    Args:
        system: The machine.
        artifact: The pending generation.
        stop_units: Called with the sorted names of the services and timers that are about to be removed.

    Raises:
        InstallError: A folder with files that Nodebake has not installed is in the way.
    """
    sources = artifact.files()
    old_paths = installed_files(system)
    _record_installed(system, [*old_paths, *sources])  # an interrupted run leaves files of two artifacts
    obsolete = sorted(set(old_paths) - sources.keys())
    needed_folders = {str(folder) for path in sources for folder in Path(path).parents}
    for path in needed_folders.intersection(obsolete):
        files.remove(system.path(path))
    # Write all files before the first one is replaced. Otherwise a full disk could separate a certificate from its key.
    changed = _write_temporary_copies(system, sources, obsolete)
    layers.enable(system, artifact.payload.layers)
    files.sync(system)
    for path in changed:
        log.debug("replacing the file %s", path)
        files.temporary(system.path(path)).replace(system.path(path))
    files.set_link(system.path(paths.CURRENT_PAYLOAD), f"{generation_store.location(artifact)}/{generation_store.TREE}")
    stop_units([Path(path).name for path in obsolete if _is_service_or_timer(path)])
    for path in obsolete:
        log.debug("removing the file %s, which only an earlier artifact had", path)
        files.remove(system.path(path))
    _record_installed(system, sources)
    files.sync(system)


def _write_temporary_copies(system: System, sources: dict[str, Path], obsolete: list[str]) -> list[str]:
    """Copy each changed file next to its destination. Return the destinations in the order in which to replace them."""
    ordered = sorted(sources, key=lambda path: (sources[path].is_symlink(), path))  # links last: they enable units
    changed = [path for path in ordered if not files.is_same(sources[path], system.path(path))]
    for path in ordered:
        files.temporary(system.path(path)).unlink(missing_ok=True)  # of an interrupted run
    for path in changed:
        destination = system.path(path)
        if destination.is_dir() and not destination.is_symlink():
            _remove_obsolete_folder(system, destination, obsolete)
        files.copy(sources[path], files.temporary(destination))
    return changed


def _remove_obsolete_folder(system: System, folder: Path, obsolete: Iterable[str]) -> None:
    """Remove a folder that contains only files of earlier artifacts. Raise InstallError if it contains other files."""
    for name in obsolete:
        if system.path(name).is_relative_to(folder):
            system.path(name).unlink(missing_ok=True)
    for path in sorted(folder.rglob("*"), reverse=True):
        if path.is_dir() and not path.is_symlink() and not any(path.iterdir()):
            path.rmdir()
    if any(folder.iterdir()):
        raise InstallError(
            ExitCode.DISK_ERROR,
            f"cannot write the file {folder}: a directory with this name contains files that Nodebake did not install",
            f"move the directory out of the way on this machine: mv {folder} {folder}.old",
        )
    folder.rmdir()


def _record_installed(system: System, installed: Iterable[str]) -> None:
    files.write_atomic(system.path(paths.INSTALLED_FILES), "".join(f"{path}\n" for path in sorted(set(installed))))


def _is_service_or_timer(path: str) -> bool:
    folder, _, name = path.rpartition("/")
    return folder == layers.UNIT_FOLDER and name.endswith((".service", ".timer"))
