"""Only control planes write Nodebake's own ConfigMaps, on a real API server."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from nodebake.agent.kube.client import MERGE, Api, ApiError
from nodebake.agent.kube.client_certificates import Identity
from nodebake.agent.kube.resources import CONFIG_MAPS
from nodebake.protocol.types import Json
from tests.support import samples
from tests.support.kubernetes.plane import Stand, begun, is_ready
from tests.support.machines.layout import on_loopback

REFUSAL = "only control planes may write this ConfigMap"
OWNER = {"apiVersion": "v1", "kind": "ConfigMap", "name": "gone", "uid": "1"}  # the garbage collector would delete
CHANGES: list[Json] = [
    {"data": {"rollout": "an old rollback"}},
    {"binaryData": {"more": "eA=="}},
    {"immutable": True},
    {"metadata": {"finalizers": ["example.org/forever"]}},
    {"metadata": {"ownerReferences": [OWNER]}},
    {"metadata": {"labels": {"nodebake.local/addon": "metrics"}}},
    {"metadata": {"annotations": {"nodebake.local/applied": "9-0"}}},
]


@pytest.fixture(scope="module")
def stand(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stand]:
    with begun(tmp_path_factory.mktemp("own"), binaries, on_loopback(samples.single())) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin), "ready")
        yield stand


def config_map(name: str) -> Json:
    metadata = {"name": name, "labels": {"test": name}}
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"rollout": "current"}}


@pytest.mark.parametrize("name", ["nodebake-inventory", "nodebake-objects", "nodebake-update", "kubelet-serving-ca"])
def test_no_request_of_another_user_changes_a_config_map_of_nodebake(stand: Stand, name: str) -> None:
    identity = Identity(stand.authority, stand.folder / "other.pem", "nodebake:admin:alice:0", "system:masters")
    other = Api(stand.server, stand.authority.certificate, identity)
    path = f"{CONFIG_MAPS}/{name}"

    def assert_refused(
        method: str, target: str, body: Any = None, kind: str = "application/json", **query: str
    ) -> None:
        with pytest.raises(ApiError, match=REFUSAL):
            other.call(method, target, body, kind=kind, query=query)

    assert_refused("POST", CONFIG_MAPS, config_map(name))
    assert_refused("PATCH", path, config_map(name), "application/apply-patch+yaml", fieldManager="other")
    stored = stand.control_plane.call("POST", CONFIG_MAPS, config_map(name))
    for change in CHANGES:
        applied = {**config_map(name), **change, "metadata": {"name": name, **change.get("metadata", {})}}
        assert_refused("PUT", path, applied)
        assert_refused("PATCH", path, applied, "application/apply-patch+yaml", fieldManager="other", force="true")
        assert_refused("PATCH", path, change, MERGE)
        assert_refused("PATCH", path, change, "application/strategic-merge-patch+json")
    assert_refused("PATCH", path, [{"op": "remove", "path": "/data"}], "application/json-patch+json")
    assert_refused("DELETE", path)
    assert_refused("DELETE", path, {"propagationPolicy": "Foreground"})
    assert_refused("DELETE", CONFIG_MAPS, labelSelector=f"test={name}")
    other.call("PATCH", path, {}, kind=MERGE)  # as a migration of the storage format does
    assert other.call("GET", path) == stored
    stand.control_plane.call("DELETE", path)


def test_other_config_maps_are_not_affected(stand: Stand) -> None:
    for collection, name in ((CONFIG_MAPS, "coredns"), ("/api/v1/namespaces/default/configmaps", "nodebake-update")):
        stand.admin.call("POST", collection, config_map(name))
        stand.admin.call("PATCH", f"{collection}/{name}", {"immutable": True}, kind=MERGE)
        stand.admin.call("DELETE", collection, query={"labelSelector": f"test={name}"})
        assert stand.found(f"{collection}/{name}") is None
    generated = stand.admin.call("POST", CONFIG_MAPS, {"metadata": {"generateName": "other-"}})
    assert generated["metadata"]["name"].startswith("other-")
