"""Return the inputs that several steps share, as JSON values for fingerprints.

Values that depend on every machine are computed once for each build.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

from recipes.artifacts import payload
from recipes.artifacts.operating_system import media
from recipes.artifacts.operating_system.image import OsImage
from recipes.credentials.profiles import admin_owner
from recipes.model.cluster import HelmChart, Role
from recipes.render import overlays
from recipes.sources import records
from recipes.sources.charts import pinned_digest
from recipes.tasks.context import Build
from recipes.tasks.fingerprint import digest, digest_of_files, stamp
from recipes.util.hashing import sha256_of


@cache
def desired_state(build: Build) -> str:
    """Return a digest of everything that any machine gets. It is the same in all rounds of a key rotation.

    The digest is keyed, because it depends on passwords and the machines publish it.
    """
    return keyed_digest(build, state_parts(build))


def keyed_digest(build: Build, values: Mapping[str, object]) -> str:
    """Return an HMAC-SHA256 (hex) of values that digest() takes. It does not help to guess a password among them."""
    return hmac.new(build.newest_secrets.serial_seed, digest(values).encode(), "sha256").hexdigest()


def state_parts(build: Build) -> dict[str, Any]:
    """Return everything that any machine gets, with secrets. The report shows the names of the parts that change.

    The build host's paths and file times are left out, so that a moved project builds the same artifacts.
    """
    cluster = build.cluster
    secrets = build.newest_secrets
    registries = tuple(replace(registry, ca=None, password_file=None) for registry in cluster.registries)
    registry_files = [path for registry in cluster.registries for path in (registry.ca, registry.password_file) if path]
    images = [build.paths.payload(*kind) for kind in cluster.payloads if build.paths.payload_record(*kind).exists()]
    return {
        "Nodebake's code": build.code,
        "cluster": replace(
            cluster,
            file=Path(),
            images=(),
            image_pools=(),
            extra_objects=(),
            helm_charts=(),
            registries=registries,
            warnings=(),
        ),
        "extraObjects": extra_objects(build),
        "helmCharts": [
            (chart.title, pinned_digest(chart, build.host), _values(chart)) for chart in cluster.helm_charts
        ],
        "registry files": [path.read_bytes().hex() for path in registry_files],
        "overlays": digest_of_overlays("."),
        "payloads": [payload.read_record(path, "sha256") for path in images],
        "operating systems": os_versions(build),
        "shared keys": secrets.keys,
        "keys of machines and administrators": [key.hex() for _, key in sorted(secrets.leaf_keys.items())],
        "bootstrap tokens": {name: token.id for name, token in secrets.tokens.items()},
        "dates of keys": dict(secrets.later),
        "time of files": build.mtime,
    }


def os_versions(build: Build) -> dict[str, str]:
    """Return "os-ARCH" -> version, for the cluster's operating system images that are built."""
    versions = {}
    for arch in sorted({arch for _, arch in build.cluster.payloads}):
        record = build.paths.record("os", arch)
        if build.cluster.has_os_image and record.exists():
            versions[f"os-{arch}"] = OsImage.from_record(records.read_fetched(record)).version
    return versions


@cache
def common_node_files(build: Build) -> str:
    """Return a digest of what the node files of every machine depend on."""
    templates = digest_of_overlays(overlays.PER_NODE)
    return digest({"cluster": build.cluster.payload_view, "users": build.cluster.users, "overlays": templates})


@cache
def settings(build: Build, role: Role) -> Sequence[object]:
    """Return digests of the templates and files from which the settings of a role are made."""
    cluster = build.cluster
    authorities = [sha256_of(registry.ca) for registry in cluster.registries if registry.ca is not None]
    return [digest_of_overlays(*overlays.layers(cluster, role)), authorities]


@cache
def installer(build: Build) -> str | None:
    """Return a digest of the installer, or None if the media have no installer."""
    return digest(media.installer_files()) if build.cluster.has_os_image else None


def admins(build: Build) -> Sequence[object]:
    """Return user name and times of each administrator's certificate."""
    secrets = build.secrets
    return [(secrets.admin_user(name), secrets.life(admin_owner(name))) for name in build.cluster.admins]


def extra_objects(build: Build) -> Sequence[object]:
    """Return the digest and the default namespace of each of the operator's manifests."""
    files = build.cluster.extra_objects
    return [(hashlib.sha256(file.path.read_bytes()).hexdigest(), file.namespace) for file in files]


def charts(build: Build) -> Sequence[object]:
    """Return a value for each entry of helmCharts that changes with the entry and with its files."""
    return [
        (
            chart.title,
            chart.source,
            chart.file and sha256_of(chart.file),
            chart.values_file and stamp(chart.values_file),
        )
        for chart in build.cluster.helm_charts
    ]


def _values(chart: HelmChart) -> str:
    return chart.values_file.read_text(encoding="utf-8") if chart.values_file else ""


def registry_passwords(build: Build) -> Sequence[object]:
    return [stamp(registry.password_file) for registry in build.cluster.registries if registry.password_file]


def digest_of_overlays(*names: str) -> str:
    return digest_of_files(overlays.inputs(names, overlays.OVERLAYS), overlays.OVERLAYS)
