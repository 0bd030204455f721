"""Combine the real node files of two builds, as a rollback does."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.install import rollback
from nodebake.agent.install.artifact import Artifact, files_below
from nodebake.builder.artifacts.payload import NOT_BUILT
from nodebake.builder.model.cluster import Cluster
from tests.support import artifacts, samples
from tests.support.layout import IMAGES

pytestmark = pytest.mark.slow


def generation(folder: Path, cluster: Cluster, name: str) -> Artifact:
    secrets = artifacts.secrets(folder.parent, cluster)
    artifact = Artifact(System(folder), folder, Mock(encode=lambda: b"", part=lambda _: Mock(digest=folder.name)))
    [node] = [node for node in cluster.nodes if node.name == name]
    for file in artifacts.all_node_files(cluster, node, secrets, NOT_BUILT, image=IMAGES):
        write_atomic(artifact.node_files.path(file.path), file.data or b"")
    return artifact


@pytest.mark.parametrize(
    ("cluster", "name"),
    [
        *((samples.external_etcd(), name) for name in ("etcd-1", "control-1", "worker-1")),
        (samples.balanced(), "balancer-1"),
        (samples.balanced(), "control-3"),
    ],
)
def test_a_rollback_brings_no_replaced_member_back(tmp_path: Path, cluster: Cluster, name: str) -> None:
    removed = [node for node in cluster.nodes if node.name.endswith("-2")]
    added = [
        samples.node(f"new-{node.name}", node.role, 100 + node.address.packed[3], runs_etcd=node.runs_etcd)
        for node in removed
    ]
    changed = replace(cluster, nodes=(*(node for node in cluster.nodes if node not in removed), *added))
    previous = generation(tmp_path / "previous", cluster, name)
    newest = generation(tmp_path / "newest", changed, name)
    staged = rollback.stage(previous, newest, tmp_path / "staged")

    def mentions(artifact: Artifact) -> set[tuple[str, str]]:
        texts = {path: file.read_text() for path, file in files_below(artifact.node_files.root).items()}
        addresses = {path: re.findall(r"192\.168\.10\.\d+", text) for path, text in texts.items()}
        return {(path, address) for path in addresses for address in addresses[path]}

    assert mentions(staged) == mentions(newest) != mentions(previous)


def test_a_rollback_restores_the_operators_time_servers(tmp_path: Path) -> None:
    previous, newest = (generation(tmp_path / name, samples.ha(ntp=(name,)), "worker-1") for name in ("good", "wrong"))
    staged = rollback.stage(previous, newest, tmp_path / "staged")
    assert "NTP=good" in staged.node_files.path("/etc/systemd/timesyncd.conf.d/10-nodebake.conf").read_text()
