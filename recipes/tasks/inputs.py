"""Return the inputs that several steps share, as JSON values for fingerprints.

Values that depend on every machine are computed once for each build.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path

from recipes.credentials.profiles import admin_owner
from recipes.render import overlays
from recipes.sources import records
from recipes.tasks.context import Build
from recipes.tasks.fingerprint import digest, digest_of_files, stamp


@cache
def machines(build: Build) -> str:
    """Return a digest of the cluster as control planes know it.

    The build host's paths are left out: a moved project builds the same artifacts.
    """
    cluster = build.cluster
    secrets = build.secrets
    registries = tuple(replace(registry, ca=None, password_file=None) for registry in cluster.registries)
    file = Path(cluster.file.name)
    view = replace(cluster.control_plane_view, file=file, images=(), extra_objects=(), registries=registries)
    tokens = [
        (node.name, secrets.tokens[node.name].id, secrets.life(node.name).install_by) for node in cluster.kubelets
    ]
    return digest({"cluster": view, "tokens": tokens})


@cache
def common_node_files(build: Build) -> str:
    """Return a digest of what the node files of every machine depend on."""
    templates = digest_of_overlays(overlays.PER_NODE)
    return digest({"cluster": build.cluster.payload_view, "users": build.cluster.users, "overlays": templates})


def admins(build: Build) -> Sequence[object]:
    """Return user name and times of each administrator's certificate."""
    secrets = build.secrets
    return [(secrets.admin_user(name), secrets.life(admin_owner(name))) for name in build.cluster.admins]


def extra_objects(build: Build) -> Sequence[str]:
    return [hashlib.sha256(path.read_bytes()).hexdigest() for path in build.cluster.extra_objects]


def registry_cas(build: Build) -> Sequence[object]:
    return [stamp(registry.ca) for registry in build.cluster.registries if registry.ca is not None]


def registry_passwords(build: Build) -> Sequence[object]:
    return [stamp(registry.password_file) for registry in build.cluster.registries if registry.password_file]


def image_references(build: Build) -> Sequence[object]:
    """Return the images' names, which cluster objects contain. They are the same on every architecture."""
    paths = [path for path in (build.paths.folder / "images").glob("*.json") if path.exists()]
    return sorted({(image.name, image.reference) for path in paths for image in records.read_images(path)})


def digest_of_overlays(*names: str) -> str:
    return digest_of_files(overlays.inputs(names), overlays.OVERLAYS)
