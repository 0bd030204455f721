"""Test the order in which nodes ask the control planes for images, and the registries' CA files."""

import tomllib
from datetime import UTC, datetime
from pathlib import Path

from nodebake.builder.artifacts.payload import NOT_BUILT
from nodebake.builder.credentials import store
from nodebake.builder.model.cluster import Registry
from nodebake.protocol import paths
from nodebake.protocol.artifacts.parts import PartDescription
from tests.support import samples
from tests.support.builder import artifacts
from tests.support.machines.layout import IMAGES


def test_workers_begin_with_different_control_planes_for_a_listed_registry(tmp_path: Path) -> None:
    cluster = samples.ha(registries=(Registry("registry.example"),))
    secrets = store.open(tmp_path / "secrets", cluster, now=datetime.now(UTC))
    path = "/etc/containerd/certs.d/registry.example/hosts.toml"
    first_hosts = set()
    for worker in cluster.workers:
        # The view has no workers, so one more worker cannot change the order of another.
        files = artifacts.all_node_files(cluster.payload_view, worker, secrets, NOT_BUILT, image=IMAGES)
        texts = {file.path: (file.data or b"").decode() for file in files}
        first_hosts.add(next(iter(tomllib.loads(texts[path])["host"])))
        assert path in PartDescription.parse(texts[paths.SETTINGS_PART]).joined, "a rollback restores the mirrors"
    assert len(first_hosts) == len(cluster.control_planes)
