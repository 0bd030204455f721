"""Bake a cluster with the previous minor version of Kubernetes. The first call compiles that version."""

from __future__ import annotations

import tempfile
from pathlib import Path

from recipes.sources import golang
from recipes.sources.components import load_components
from tests.lab.scenario import Baker

OLD = "v1.36.8"
KUBERNETES = load_components()["kubernetes"]


def bake_older(bake: Baker, name: str) -> None:
    """Bake a cluster with the older Kubernetes. Later builds use the pinned version."""
    components = bake.project.root / "recipes/sources/components.yaml"
    module = bake.project.root / "recipes/sources/modules/kubernetes"
    pinned = {path: path.read_text() for path in (components, *module.iterdir())}
    assert KUBERNETES.modules is not None
    packages = sorted(KUBERNETES.modules.packages.values())
    with tempfile.TemporaryDirectory() as scratch:
        files = golang.module_at(pinned[module / "go.mod"], OLD, packages, Path(scratch), lambda: None, title=OLD)
    for file, text in files.items():
        (module / file).write_text(text)
    components.write_text(pinned[components].replace(f"version: {KUBERNETES.version}", f"version: {OLD}", 1))
    bake.write(name)
    bake.run(name, "source=modules")
    for path, text in pinned.items():
        path.write_text(text)
