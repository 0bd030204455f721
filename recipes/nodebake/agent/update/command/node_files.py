"""Find this control plane's node files of a build, for a plan. The functions raise AgentError or OSError.

An update deletes the previous files with their credentials, and the cluster's first generation has no bundle. So the
checkpoint keeps what later plans need of its build: the facts, and Nodebake's own objects.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.types import Json
from nodebake.protocol.updates.ancestry import FACTS_FILE
from nodebake.protocol.updates.facts import Facts
from nodebake.protocol.updates.target import Build

from ...content.client import Client
from ...controller import inventory
from ...controller.objects.checkpoint import Checkpoint, Kind, undo_reader
from ...host import identity
from ...host.system import System
from ...kube import masters
from ..bundle import decrypt_node_files, unpack_node_files
from . import stored_bundles

log = logging.getLogger(__name__)

_ROOT = "/etc/nodebake/"
_NEEDED = (paths.INVENTORY, paths.FACTS, f"{_ROOT}objects/", f"{paths.CHARTS}/")


class _SavedBuild(NamedTuple):
    """The undo record of the kind BUILD. `objects` are Nodebake's own objects, by title."""

    facts: Facts
    objects: dict[str, Json]


_SAVED_BUILD = undo_reader(_SavedBuild)


def find(system: System, content: Client, build: Build) -> dict[str, bytes] | None:
    """Return path -> content of the files, from this machine's disk or from a stored bundle, or None."""
    folder = system.path(_ROOT)
    with suppress(FileNotFoundError, ValueError, LookupError):  # the files may be half replaced
        sources = {f"{_ROOT}{file.relative_to(folder)}": file for file in folder.rglob("[!.]*")}
        files = {path: file.read_bytes() for path, file in sources.items() if path.startswith(_NEEDED)}
        if objects(files).inventory.is_of(build):
            return files
    node = identity.identity(system).node
    if digest := stored_bundles.available(system, content, build).bundle:
        with suppress(AgentError):  # a part may be gone, and this machine's key may be newer than the bundle
            manifest = stored_bundles.rounds(system, content, digest)[digest]
            if node in manifest.machines:
                encrypted = stored_bundles.blob(content, manifest.node_files.digest)
                return unpack_node_files(decrypt_node_files(system, encrypted, manifest, node))
    return None


def objects(files: Mapping[str, bytes]) -> inventory.DesiredState:
    """Return the objects in a control plane's node files."""
    return inventory.parse_artifact(lambda name: files[f"{_ROOT}{name}"])


def facts(system: System, content: Client, build: Build) -> Facts | None:
    """Return the facts of a build, or None if neither its files nor the checkpoint have them."""
    if files := find(system, content, build):
        return FACTS_FILE.parse(files[paths.FACTS])
    with masters.connect(system) as api:
        saved = _read(Checkpoint(api, build))
    return saved.facts if saved else None


def save(system: System, content: Client, build: Build) -> None:
    """Add a build's facts and own objects to its checkpoint. A failure is only logged: the update may be its repair."""
    try:
        with masters.connect(system) as api:
            checkpoint = Checkpoint(api, build)
            if not checkpoint.has(Kind.BUILD, "") and (files := find(system, content, build)):
                desired = objects(files)
                own = {name: desired.objects[name] for name in desired.own_titles}
                checkpoint.save(Kind.BUILD, "", _SavedBuild(FACTS_FILE.parse(files[paths.FACTS]), own)._asdict())
    except (AgentError, OSError) as error:
        log.warning(
            "cannot save the undo records of generation %d: %s. No object changes until that works."
            " If a webhook or a policy refuses them, exempt Nodebake from it (see roll-back.md)",
            build.number,
            error,
        )


def saved_objects(checkpoint: Checkpoint) -> inventory.DesiredState | None:
    """Return Nodebake's own objects of a checkpoint's build, or None if save() has not stored them."""
    saved = _read(checkpoint)
    base = checkpoint.base()
    if not (saved and base):
        return None
    return inventory.DesiredState(base.inventory, saved.objects, {}, {})


def _read(checkpoint: Checkpoint) -> _SavedBuild | None:
    """Return None also for an unreadable record, which only adds details and repairs to a rollback."""
    try:
        return checkpoint.read(Kind.BUILD, _SAVED_BUILD).get("")
    except UnreadableRecord as error:
        log.warning("%s", error)
        return None
