"""Return the inputs that several steps share, as JSON values for fingerprints.

Values that depend on every machine are computed once for each build.
"""

import hashlib
import hmac
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path

from nodebake.builder.artifacts import payload
from nodebake.builder.artifacts.operating_system import media
from nodebake.builder.artifacts.operating_system.image import OsImage
from nodebake.builder.credentials.profiles import admin_owner
from nodebake.builder.credentials.registry_login import credentials
from nodebake.builder.formats import helm
from nodebake.builder.model.cluster import Cluster, Role
from nodebake.builder.render import overlays
from nodebake.builder.site.context import Build
from nodebake.builder.site.fingerprint import digest, digest_of_files, stamp
from nodebake.builder.sources import archive_images, records
from nodebake.builder.sources.charts import pinned_digest
from nodebake.builder.sources.components import versions_of
from nodebake.builder.util.hashing import stat_key


@cache
def desired_state(build: Build) -> str:
    """Return a digest of everything that any machine gets. It is the same in all rounds of a key rotation.

    The digest is keyed, because it depends on passwords and the machines publish it.
    """
    charts = [(chart.title, pinned_digest(chart, build.host)) for chart in build.cluster.helm_charts]
    return keyed_digest(build, {"declared": declared_state(build), "charts": charts, "software": software(build)})


@cache
def declared_state(build: Build) -> str:
    """Return a digest like desired_state(), without what has to be downloaded or built first."""
    secrets = build.newest_secrets
    parts = {
        "cluster": portable_cluster(build),
        "versions": versions_of(build.cluster),  # another Nodebake may have other defaults
        "contents": contents(build),
        "charts": [(chart.title, helm.values(chart), chart.is_awaited) for chart in build.cluster.helm_charts],
        "skipCrds": [chart.skipped_crds for chart in build.cluster.helm_charts],
        "shared keys": secrets.keys,
        "keys of machines and administrators": [key.hex() for _, key in sorted(secrets.leaf_keys.items())],
        "bootstrap tokens": {name: token.id for name, token in secrets.tokens.items()},
        "console passwords": dict(secrets.new_console_passwords),
        "dates of keys": dict(secrets.later),
        "dates of renewals": dict(secrets.renewed),
    }
    return keyed_digest(build, parts)


def keyed_digest(build: Build, values: Mapping[str, object]) -> str:
    """Return an HMAC-SHA256 (hex) of values that digest() takes. It does not help to guess a password among them."""
    return hmac.new(build.newest_secrets.serial_seed, digest(values).encode(), "sha256").hexdigest()


def portable_cluster(build: Build) -> Cluster:
    """Return the cluster without the build host's paths, so that a moved project builds the same artifacts."""
    cluster = build.cluster
    return replace(
        cluster.without_download_settings(),
        file=Path(),
        images=(),
        public_certificate=cluster.public_certificate and replace(cluster.public_certificate, key=b"", key_file=None),
        image_folders=(),
        image_pools=(),
        public_images=tuple(Path(image).name if image.startswith("/") else image for image in cluster.public_images),
        extra_objects=(),
        helm_charts=(),
        local_packages=tuple(package._replace(path=Path()) for package in cluster.local_packages),
        registries=tuple(replace(registry, password_file=None) for registry in cluster.registries),
        backup_target=cluster.backup_target and replace(cluster.backup_target, password_file=None),
        warnings=(),
        acknowledged_warnings=(),
    )


def image_stamps(cluster: Cluster) -> list[tuple[Path, tuple[int, ...]]]:
    """Return values that change with each file of the archives and directories in `images`, without reading them.

    Size and modification time would not suffice: retrained weights have the same size, and a copy can keep the time.
    """
    files = [file for _, folder in cluster.image_folders for file in folder.files]
    files += [file for path in archive_images.paths_of(cluster) for file in archive_images.files_of(path)]
    return [(file, stat_key(file.stat())) for file in files if file.exists()]


def contents(build: Build) -> dict[str, object]:
    """Return the other inputs of node files, with secrets. Operators see the names of those that change."""
    registries = build.cluster.registries
    registry_files = [registry.password_file for registry in registries if registry.password_file]
    return {
        "Nodebake's code": build.code,
        "extraObjects": extra_objects(build),
        "registry files": [path.read_bytes().hex() for path in registry_files],
        "login of the backup target": build.cluster.backup_target and credentials(build.cluster.backup_target),
        "overlays": digest_of_overlays("."),
        "time of files": build.mtime,
    }


def software(build: Build) -> dict[str, str]:
    """Return "ROLE-ARCH" -> release for each built payload, and "os-ARCH" -> version for each system image."""
    paths = [build.paths.payload_record(*kind) for kind in build.cluster.payloads]
    versions = {path.stem: payload.read_record(path, "release")[0] for path in paths if path.exists()}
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
    authorities = [registry.ca for registry in cluster.registries]
    return [digest_of_overlays(*overlays.trees_of(cluster, role)), authorities]


@cache
def installer(build: Build) -> str | None:
    """Return a digest of the installer, or None if the media have no installer."""
    return digest(media.installer_files()) if build.cluster.has_os_image else None


def admins(build: Build) -> Sequence[object]:
    """Return user name and time of issue of each administrator's certificate."""
    secrets = build.secrets
    return [(secrets.admin_user(name), secrets.issued(admin_owner(name))) for name in build.cluster.admins]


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
            chart.skipped_crds,
            chart.file and pinned_digest(chart, build.host),
            [stamp(path) for path in chart.values_files],
        )
        for chart in build.cluster.helm_charts
    ]


def registry_passwords(build: Build) -> Sequence[object]:
    return [stamp(registry.password_file) for registry in build.cluster.registries if registry.password_file]


def digest_of_overlays(*names: str) -> str:
    return digest_of_files(overlays.inputs(names, overlays.OVERLAYS), overlays.OVERLAYS)
