"""Keep the Kubernetes objects and Helm releases of the target and of the previous target."""

from __future__ import annotations

from nodebake.protocol import paths
from nodebake.protocol.target import Build

from ...content.client import Client
from ...host import generations
from ...host.system import System
from ...install.artifact import installed_files

_KEPT = (paths.INVENTORY, paths.FACTS, "/etc/nodebake/objects/", f"{paths.CHARTS}/")


def read(system: System, content: Client, build: Build) -> dict[str, bytes] | None:
    """Return path -> content of a build's inventory, facts, objects and charts, or None if the cluster lacks them."""
    installed = generations.of_node_files(system)
    if installed is None or installed.generation.digest != build.generation.digest:
        return None
    return {path: system.path(path).read_bytes() for path in installed_files(system) if path.startswith(_KEPT)}
