"""Find this control plane's node files of a build, for a plan. The functions raise AgentError or OSError."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.facts import Facts
from nodebake.protocol.target import Build

from ...content.client import Client
from ...controller import inventory
from ...host import identity
from ...host.system import System
from ...install import generation_store
from ..bundle import decrypt_node_files, unpack_node_files
from . import stored_bundles

_ROOT = "/etc/nodebake/"
_NEEDED = (paths.INVENTORY, paths.FACTS, f"{_ROOT}objects/", f"{paths.CHARTS}/")


def find(system: System, content: Client, build: Build) -> dict[str, bytes] | None:
    """Return path -> content of the files, from this machine's disk or from a stored bundle, or None."""
    for root in (system, *(generation.node_files for generation in generation_store.earlier(system))):
        folder = root.path(_ROOT)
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
    """Return the facts of a build, or None if this control plane has none of its files."""
    files = find(system, content, build)
    return dict(json.loads(files[paths.FACTS])) if files else None
