"""The API servers' files name each kubelet that the history has removed."""

import re
from pathlib import Path

import pytest

from nodebake.builder.artifacts import node as node_recipe
from nodebake.builder.artifacts.payload import NOT_BUILT
from nodebake.builder.site import history
from nodebake.builder.site.context import Build
from tests.support.builder.build_host import FILE, Host
from tests.support.builder.cluster_files import merged


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


def with_workers(count: int, *more: str) -> str:
    return merged(FILE, f"pools: [{{name: worker, role: worker, count: {count}, firstAddress: 192.168.10.21}}]", *more)


def refused(build: Build) -> list[str]:
    files = node_recipe.own_files(
        build.cluster.control_plane_view,
        build.cluster.control_planes[0],
        build.secrets,
        NOT_BUILT,
        image=node_recipe.any_images(),
        facts=history.recorded(build).facts,
    )
    texts = {file.path: (file.data or b"").decode("latin-1") for file in files}
    names = re.findall(r'"system:node:(.+)"', texts.get("/etc/kubernetes/authorization.yaml", ""))
    assert ("--authorization-config" in texts["/etc/nodebake/node.env"]) == bool(names)
    return names


def test_a_removed_worker_is_refused_until_it_is_added_again(host: Host) -> None:
    assert refused(host.record(host.file("ha.yaml", with_workers(3, "access: {clusterAdmins: [alice]}")))) == []
    assert refused(host.record(host.file("ha.yaml", with_workers(1)))) == ["worker-2", "worker-3"]
    file = host.file("ha.yaml", with_workers(1, "access: {approval: group}"))
    assert refused(host.record(file, since=2)) == ["worker-2", "worker-3"]

    file = host.file("ha.yaml", with_workers(2))
    host.create_build(file).rekey({"worker-1", "worker-2"})
    assert refused(host.record(file)) == ["worker-3"]
