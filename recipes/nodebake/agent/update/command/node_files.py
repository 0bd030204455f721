"""Find this control plane's node files of a build, for a plan. The functions raise AgentError or OSError.

An update deletes the previous files with their credentials, and the cluster's first generation has no bundle. So the
checkpoint keeps what later plans need of its build: the facts, and Nodebake's own objects.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from contextlib import suppress

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.facts import Facts
from nodebake.protocol.target import Build

from ...content.client import Client
from ...controller import inventory
from ...controller.checkpoint import Checkpoint, Kind
from ...host import identity
from ...host.system import System
from ...kube import masters
from ..bundle import decrypt_node_files, unpack_node_files
from . import stored_bundles

log = logging.getLogger(__name__)

_ROOT = "/etc/nodebake/"
_NEEDED = (paths.INVENTORY, paths.FACTS, f"{_ROOT}objects/", f"{paths.CHARTS}/")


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
        return dict(json.loads(files[paths.FACTS]))
    with masters.connect(system) as api:
        saved = Checkpoint(api, build).read(Kind.BUILD).get("")
    return dict(saved["facts"]) if saved else None


def save(system: System, content: Client, build: Build) -> None:
    """Add a build's facts and own objects to its checkpoint. A failure is only logged: the update may be its repair."""
    try:
        with masters.connect(system) as api:
            checkpoint = Checkpoint(api, build)
            if not checkpoint.has(Kind.BUILD, "") and (files := find(system, content, build)):
                desired = objects(files)
                record = {
                    "facts": json.loads(files[paths.FACTS]),
                    "objects": {name: desired.objects[name] for name in desired.own_titles},
                }
                checkpoint.save(Kind.BUILD, "", record)
    except (AgentError, OSError) as error:
        log.warning(
            "cannot save the undo records of generation %d: %s. No object changes until that works."
            " If a webhook or a policy refuses them, exempt Nodebake from it (see the-update-went-wrong.md)",
            build.number,
            error,
        )


def saved_objects(checkpoint: Checkpoint) -> inventory.DesiredState | None:
    """Return Nodebake's own objects of a checkpoint's build, or None if save() has not stored them."""
    saved = checkpoint.read(Kind.BUILD).get("")
    base = checkpoint.base()
    if not (saved and base):
        return None
    return inventory.DesiredState(base.inventory, saved["objects"], {}, {})
