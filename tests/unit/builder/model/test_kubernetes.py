"""Test the key kubernetes.version, and what follows from its minor version."""

from pathlib import Path

import pytest

from nodebake.builder.artifacts import payload
from nodebake.builder.model.kubernetes import minor_version
from nodebake.builder.site.outline import outline
from nodebake.builder.sources.components import load_components
from nodebake.protocol import versions
from tests.support.builder.build_host import Host
from tests.support.builder.cluster_files import cluster, errors, load


def test_the_default_is_the_pinned_minor_version() -> None:
    assert minor_version(None).name == versions.minor(load_components()["kubernetes"].version)


@pytest.mark.parametrize(
    ("text", "problem", "remedy"),
    [
        ("v1.34.3", "does not support Kubernetes 1.34", "1.35, 1.36, 1.37 or 1.38"),
        ("v1.39.0-rc.0", "does not support Kubernetes 1.39", "1.35, 1.36, 1.37 or 1.38"),
        ("1.36", '"1.36" is not a Kubernetes release', "like v1.36.8"),
        ("v1.36.08", "is not a Kubernetes release", "like v1.36.8"),
        ("v1.38.0-beta.0", "is not a Kubernetes release", "like v1.38.0-rc.0"),
        ("v1.38.1-rc.0", "is not a Kubernetes release", "like v1.38.0-rc.0"),
    ],
)
def test_other_versions_are_refused(tmp_path: Path, text: str, problem: str, remedy: str) -> None:
    [(_, column, message, advice)] = errors(tmp_path, cluster(f"kubernetes: {{version: {text}}}"))
    assert column == 23 and problem in message and remedy in advice


def test_the_machines_and_the_diff_get_the_versions(tmp_path: Path) -> None:
    older = load(tmp_path, cluster("kubernetes: {version: v1.36.0}"))
    software = outline(Host(tmp_path).create_build(older.file), "control-plane", "amd64")
    for listing in (payload.versions(older.payload_view), {name: item.text for name, item in software.items()}):
        assert (listing["kubernetes"], versions.minor(listing["etcd"])) == ("v1.36.0", "3.6")
