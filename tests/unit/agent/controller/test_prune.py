"""A removed object stays if the garbage collector would delete data with it."""

from __future__ import annotations

from typing import cast
from unittest.mock import Mock

import pytest

from recipes.agent.controller import object_record
from recipes.agent.controller.object_record import AppliedObject, ObjectRecord
from recipes.agent.controller.prune import prune
from recipes.agent.kube.client import Api, ApiError
from recipes.agent.protocol.types import Json

GROUP = "/apis/example.com/v1"
CLAIMS = "/api/v1/persistentvolumeclaims"
MACHINE = f"{GROUP}/machines/a"


def owned_by(*kinds: str) -> Json:
    """Return an object with these owners. Each owner's UID is its kind."""
    owners = [
        {"apiVersion": "v1" if kind == "Pod" else "example.com/v1", "kind": kind, "name": "a", "uid": kind}
        for kind in kinds
    ]
    return {"metadata": {"namespace": "shop", "ownerReferences": owners}}


def discovery(*kinds: str) -> Json:
    return {
        "resources": [{"kind": kind, "name": f"{kind.lower()}s", "namespaced": kind != "Machine"} for kind in kinds]
    }


class Server:
    """Answers requests with the objects of one cluster, in which a Machine owns a Disk and a Pod."""

    items = Api.items

    def __init__(self, collection: str, owner: str) -> None:
        self.objects = {
            "/api/v1": discovery("Pod"),
            GROUP: discovery("Machine", "Disk", "Loop", "Deleted"),
            MACHINE: owned_by(),
            f"{GROUP}/namespaces/shop/disks/a": owned_by("Machine"),
            f"{GROUP}/namespaces/shop/loops/a": owned_by("Loop"),
            "/api/v1/namespaces/shop/pods/a": owned_by("Machine"),
            collection: {"metadata": {}, "items": [owned_by(owner)]},
        }

    def call(self, method: str, path: str, *_: object, **__: object) -> Json:
        if path not in self.objects:
            raise ApiError(404, "not found")
        return self.objects.pop(path) if method == "DELETE" else self.objects[path]


@pytest.mark.parametrize(
    ("collection", "owner", "is_kept"),
    [
        (CLAIMS, "Disk", True),
        ("/api/v1/namespaces", "Machine", True),
        ("/api/v1/persistentvolumes", "Machine", True),
        ("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", "Machine", True),
        ("/apis/snapshot.storage.k8s.io/v1/volumesnapshots", "Disk", True),
        (CLAIMS, "Pod", False),
        (CLAIMS, "Loop", False),
        (CLAIMS, "Deleted", False),
        (CLAIMS, "Undefined", False),
    ],
)
def test_an_owner_of_data_is_kept(collection: str, owner: str, is_kept: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    record = ObjectRecord(2, {"Machine a": AppliedObject(MACHINE, "Machine", "1", False)}, ["Machine a"])
    monkeypatch.setattr(object_record, "get", Mock(return_value=record))
    monkeypatch.setattr(object_record, "modify", Mock())
    server = Server(collection, owner)
    prune(cast(Api, server), 2)
    assert (MACHINE in server.objects) == is_kept


def test_a_broken_api_service_is_deleted_although_it_hides_an_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    service = "/apis/apiregistration.k8s.io/v1/apiservices/v1.example.com"

    class BrokenServer(Server):
        def call(self, method: str, path: str, *_: object, **__: object) -> Json:
            if path.startswith(GROUP):
                raise ApiError(503, "service unavailable")
            return super().call(method, path)

    entries = {"APIService.apiregistration.k8s.io v1.example.com": AppliedObject(service, "service", "1", False)}
    monkeypatch.setattr(object_record, "get", Mock(return_value=ObjectRecord(2, entries, list(entries))))
    monkeypatch.setattr(object_record, "modify", Mock())
    server = BrokenServer(CLAIMS, "Disk")
    server.objects[service] = owned_by()
    prune(cast(Api, server), 2)
    assert service not in server.objects
