"""Bake a cluster with an older minor version of Kubernetes."""

from __future__ import annotations

from tests.lab.scenario import Baker

OLDEST = "v1.35.12"
OLD = "v1.36.8"


def bake_at(bake: Baker, version: str) -> None:
    """Bake the cluster `worker` with another version of Kubernetes. The first call compiles that version."""
    bake.write("worker", f"kubernetes: {{version: {version}}}")
    bake.run("worker")
