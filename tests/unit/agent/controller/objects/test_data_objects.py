"""A removed object stays if the garbage collector would delete data with it."""

from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from nodebake.agent.controller.charts import kept_data, leftovers
from nodebake.agent.controller.charts.records import HelmError
from nodebake.agent.controller.objects import object_record
from nodebake.agent.controller.objects.checkpoint import Kind
from nodebake.agent.controller.objects.data_objects import DataObjects
from nodebake.agent.kube.client import Api, ApiError
from nodebake.agent.update.command.objects import rollback_plan
from nodebake.builder.model.resources import resource
from nodebake.protocol.types import Json

KINDS = {
    "v1": ("Pod", "Namespace", "PersistentVolume", "PersistentVolumeClaim"),
    "apiextensions.k8s.io/v1": ("CustomResourceDefinition",),
    "snapshot.storage.k8s.io/v1": ("VolumeSnapshot",),
    "example.com/v1": ("Machine", "Disk", "Loop", "Deleted"),
    "broken.example.com/v1": ("Broken",),
}
VERSIONS = {kind: version for version, kinds in KINDS.items() for kind in kinds}


class Server:
    """A cluster in which a Machine owns a Disk and a Pod. Each object's UID is its kind."""

    def __init__(self, kind: str, owner: str) -> None:
        self.owners = {"Machine": "Deleted", "Disk": "Machine", "Pod": "Machine", "Loop": "Loop", kind: owner}

    def call(self, method: str, path: str, accept: str = "") -> Json:
        if path == "/apis":
            versions = list(KINDS)[1:]
            return {"groups": [{"name": name.split("/")[0], "versions": [{"groupVersion": name}]} for name in versions]}
        if "broken" in path:
            raise ApiError(503, "service unavailable")
        kinds = KINDS[path.split("/", 2)[2]]
        return {"resources": [{"kind": kind, "name": kind, "verbs": ["list", "delete"]} for kind in kinds]}

    def items(self, path: str, accept: str) -> list[Json]:
        kind = path.rpartition("/")[2]
        if not (owner := self.owners.get(kind)):
            return []
        reference = {"apiVersion": VERSIONS.get(owner, "v1"), "kind": owner, "uid": owner}
        return [{"metadata": {"name": "a", "namespace": "shop", "uid": kind, "ownerReferences": [reference]}}]


@pytest.mark.parametrize(
    ("kind", "owner", "is_kept"),
    [
        ("PersistentVolumeClaim", "Disk", True),
        ("Namespace", "Machine", True),
        ("PersistentVolume", "Machine", True),
        ("CustomResourceDefinition", "Machine", True),
        ("VolumeSnapshot", "Disk", True),
        ("PersistentVolumeClaim", "Pod", False),
        ("PersistentVolumeClaim", "Loop", False),
        ("PersistentVolumeClaim", "Deleted", False),
        ("PersistentVolumeClaim", "Undefined", False),
    ],
)
def test_an_owner_of_data_is_kept(kind: str, owner: str, is_kept: bool) -> None:
    data = DataObjects(cast(Api, Server(kind, owner)))
    assert bool(data.reason_to_keep("Machine.example.com shop/a", {"uid": "Machine", "namespace": "shop"})) == is_kept


@pytest.mark.parametrize(
    ("manager", "namespace", "is_kept"),
    [
        ("app", "shop", True),
        ("app", "mail", False),
        ("nodebake", "shop", False),
        ("kube-controller-manager", "shop", False),
    ],
)
def test_a_secret_that_a_program_has_filled_stays_beside_a_claim(manager: str, namespace: str, is_kept: bool) -> None:
    data = DataObjects(cast(Api, Server("PersistentVolumeClaim", "Deleted")))
    metadata = {"uid": "a", "namespace": namespace, "managedFields": [{"manager": manager, "fieldsV1": {"f:data": {}}}]}
    assert bool(data.reason_to_keep(f"Secret {namespace}/a", metadata)) == is_kept


def test_an_unknown_owner_of_a_namespace_stops_helm(monkeypatch: pytest.MonkeyPatch) -> None:
    server = Server("Namespace", "Broken")
    [namespace] = server.items("Namespace", "")
    del namespace["metadata"]["namespace"]
    monkeypatch.setattr(server, "items", lambda path, **options: [namespace] if path.endswith("Namespace") else [])
    release: Any = SimpleNamespace(objects={"Secret mail/a": {"kind": "Secret", "metadata": {"namespace": "mail"}}})
    with pytest.raises(HelmError, match="cannot find the owners"):
        kept_data.protect(cast(Api, server), release, "upgrade")


def test_an_owner_in_a_broken_api_keeps_only_objects_of_its_namespace() -> None:
    data = DataObjects(cast(Api, Server("PersistentVolumeClaim", "Broken")))
    assert "broken.example.com" in data.reason_to_keep("Secret shop/a", {"uid": "a", "namespace": "shop"})
    assert not data.reason_to_keep("Role.rbac.authorization.k8s.io shop/a", {"uid": "a", "namespace": "shop"})
    assert not data.reason_to_keep("Secret mail/a", {"uid": "a", "namespace": "mail"})
    assert not data.reason_to_keep("APIService.apiregistration.k8s.io v1.broken.example.com", {"uid": "a"})


def test_an_unknown_owner_of_data_stops_an_upgrade_but_no_rollback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(object_record, "get", lambda api: object_record.ObjectRecord())
    api = cast(Api, Server("PersistentVolumeClaim", "Broken"))
    objects = {"Secret shop/added": resource("v1", "Secret", "added", namespace="shop")}
    release = Mock(objects=objects, titles=set(objects), hooks=lambda _: [], reason_to_keep_key=lambda _: "")
    kept_data.protect(api, release, "rollback")
    with pytest.raises(HelmError, match="cannot find the owners of data"):
        kept_data.protect(api, release, "upgrade")


def test_a_request_that_times_out_stops_no_rollback(monkeypatch: pytest.MonkeyPatch) -> None:
    api = Mock(call=Mock(side_effect=TimeoutError), items=Mock(side_effect=TimeoutError))
    monkeypatch.setattr(object_record, "get", lambda api: object_record.ObjectRecord())
    assert not leftovers.find(api, Mock(), [resource("v1", "Secret", "a")], ())
    undo = {Kind.OBJECT: {"Secret shop/a": resource("v1", "Secret", "a")}, Kind.RELEASE: {}}
    monkeypatch.setattr(rollback_plan, "DataObjects", Mock())
    plan = rollback_plan.RollbackPlan(Mock(api=api, read=undo.get), {})
    assert "WARNING" in plan.lines[0] and plan.returning == ["Secret shop/a"]
