"""Compare an artifact with the files on the machine, and remember the restarts until they are done."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.machine import kubelet_state, restarts
from nodebake.protocol.machine.restarts import Content, Impact
from nodebake.protocol.typed_json import Reader, UnreadableRecord

from ..host import files
from ..host.system import System
from . import operator_units, write_files
from .artifact import Artifact, installed_files
from .store import blobs, generation_store


def impact_of(system: System, artifact: Artifact) -> Impact:
    """Return what the installation of an artifact does to the units, with what an interrupted one has left to do.

    The comparison is with the files on the disk. So the repair of a damaged file restarts the units that read the file.
    """
    sources = artifact.files()
    installed = {path: system.path(path) for path in (*installed_files(system), *sources)}
    return restarts.impact(_read(installed), _read(sources)).including(_pending(system, artifact))


def outdated_kubelet_state(system: System, artifact: Artifact) -> list[str]:
    """Return the kubelet's state files that it would refuse with the artifact's settings."""
    before, after = (
        {path: machine.text(path) or "" for path in kubelet_state.CONFIGURATION}
        for machine in (system, artifact.node_files)
    )
    return kubelet_state.outdated(before, after)


def keeps_software(system: System, artifact: Artifact) -> bool:
    """Return whether the machine is fully installed, and already has an artifact's payload and systemd files."""
    healthy = generation_store.linked(system, paths.HEALTHY_ARTIFACT)
    if healthy is None or healthy.payload != artifact.payload or not system.exists(paths.INSTALLED):
        return False
    return not any(path.startswith("/etc/systemd/") for path in write_files.find_differences(system, artifact))


def parts_to_verify(system: System, update: Artifact) -> list[Part]:
    """Return all parts of an update. If it restarts nothing, return only those written since the last activation."""
    with suppress(OSError):
        if keeps_software(system, update) and impact_of(system, update).is_empty:
            installed_at = system.path(paths.INSTALLED).stat().st_mtime
            return [part for part in update.payload.parts if blobs.path(system, part).stat().st_ctime >= installed_at]
    return list(update.payload.parts)


class _Restarts(NamedTuple):
    restarted: Sequence[str]
    reloaded: Sequence[str]


_MARKER = Reader(_Restarts, paths.RESTART_MARKER, "The next installation restarts all services")


def remember(system: System, impact: Impact) -> None:
    """Store the restarts before any file is replaced. Afterwards, the files no longer show what has changed."""
    files.write_atomic(system.path(paths.RESTART_MARKER), json.dumps(_Restarts(impact.restarted, impact.reloaded)))


def _pending(system: System, artifact: Artifact) -> Impact:
    """Return the restarts from remember(). An empty or damaged marker stands for all units."""
    text = system.text(paths.RESTART_MARKER)
    if text is None:
        return Impact()
    units = {*artifact.units(), *restarts.HOST_UNITS, *operator_units.listed(artifact.node_files)}
    for machine in (system, artifact.node_files):
        units.update(*restarts.listed_files(machine.text(paths.MACHINE_SETTINGS) or "").values())
    try:
        restarted, reloaded = _MARKER.parse(text)
        return Impact(sorted(units.intersection(restarted)), sorted(units.intersection(reloaded)))
    except UnreadableRecord:
        return Impact(artifact.units())


def _read(sources: Mapping[str, Path]) -> restarts.Files:
    contents = {}
    for path, source in sources.items():
        with suppress(OSError):  # missing, or a folder
            status = source.lstat()
            text = str(source.readlink()) if source.is_symlink() else source.read_bytes().decode("latin-1")
            group = "" if source.is_symlink() else status.st_gid
            contents[path] = Content(text, f"{status.st_mode:o} {status.st_uid}:{group}")
    return contents
