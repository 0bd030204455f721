"""The status of the cluster reports the applications that have nothing in the API server."""

import base64
import json
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.backup import namespace_restores
from nodebake.agent.controller import inventory_configmap
from nodebake.agent.controller.charts import state
from nodebake.agent.controller.inventory_configmap import InventoryRecord, pack
from nodebake.agent.controller.objects import object_record
from nodebake.agent.controller.objects.object_record import AppliedObject, ObjectRecord
from nodebake.agent.host.system import System
from nodebake.agent.kube.client import ApiError
from nodebake.agent.status.cluster import applications, deleted_workloads
from nodebake.agent.status.cluster.overview import Overview

SECOND = Mock(generation=2)


@pytest.fixture
def read(monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    """Return a function that reads a cluster which has only these records."""

    def read(record: InventoryRecord, **entries: AppliedObject) -> Overview:
        monkeypatch.setattr(inventory_configmap, "get", lambda api: record)
        monkeypatch.setattr(object_record, "get", lambda api: ObjectRecord(entries))
        return applications.read(
            System(tmp_path), Mock(items=lambda *_, **__: [], call=lambda *_, **__: {}), datetime.now(UTC)
        )

    monkeypatch.setattr(state, "states", lambda api: [])
    monkeypatch.setattr(namespace_restores, "read", lambda api: {})
    return read


def test_objects_that_are_not_applied_are_problems(read) -> None:
    assert not read(InventoryRecord(SECOND, deployed=SECOND)).problems
    assert "not applied yet" in read(InventoryRecord(SECOND)).problems[0].text
    assert read(InventoryRecord(None, damage="damaged")).problems[0].text == "damaged"

    refused = {"Deployment.apps shop/web": "invalid", "ClusterRole.rbac.authorization.k8s.io reader": "invalid"}
    overview = read(InventoryRecord(SECOND, deployed=SECOND, refused=refused))
    assert [problem.names for problem in overview.problems] == [["shop/web"], []]
    assert [(item.namespace, item.ok) for item in overview.applications] == [("shop", False)]


def test_a_deleted_namespace_needs_a_bundle_after_a_rollback(read) -> None:
    applied = AppliedObject("/api/v1/namespaces/shop/configmaps/web", "1", "applied")
    [problem] = read(InventoryRecord(SECOND, deployed=Mock(generation=1)), web=applied).problems
    assert problem.text.endswith("update BUNDLE --reinstall shop")


@pytest.mark.parametrize(
    ("has_target", "remedy"), [(True, "restore namespace shop --keep-data"), (False, "with its earlier content")]
)
def test_a_deleted_secret_of_a_release_is_a_problem(has_target: bool, remedy: str) -> None:
    def call(method: str, path: str, **_) -> dict:
        if path == "/api/v1/namespaces/shop/secrets/kept":
            return {"metadata": {}}
        raise ApiError(404, "not found")

    documents = [f"apiVersion: v1\nkind: Secret\nmetadata:\n  name: {name}" for name in ("kept", "password")]
    content = pack(json.dumps({"manifest": "\n---\n".join(documents)}).encode())
    record = {
        "metadata": {"name": "web.v1", "namespace": "shop", "labels": {"name": "web"}},
        "data": {"release": base64.b64encode(content.encode()).decode()},
    }
    api = Mock(items=lambda *_, **__: [record], call=call)
    [problem] = deleted_workloads.of_releases(api, {"shop/web"}, (), has_target=has_target)
    assert problem.names == ["shop/password"]
    assert problem.text.startswith("Secret shop/password was deleted.") and remedy in problem.text
