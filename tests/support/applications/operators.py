"""A kind of custom resource for tests that act as its Kubernetes operator."""

from http import HTTPStatus

from nodebake.agent.kube.client import MERGE, Api, try_call
from nodebake.protocol.types import Json
from tests.support.kubernetes.plane import eventually

VERSION = "example.com/v1"
DEFINITION = "databases.example.com"


def define(api: Api) -> None:
    """Create the kind Database, which can be scaled."""
    version = {
        "name": "v1",
        "served": True,
        "storage": True,
        "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}},
        "subresources": {"status": {}, "scale": {"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.n"}},
    }
    names = {"kind": "Database", "plural": "databases"}
    spec = {"group": "example.com", "scope": "Namespaced", "names": names, "versions": [version]}
    definition = {"metadata": {"name": DEFINITION}, "spec": spec}
    try_call(api, "POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
    wait_until_served(api, path("default"))


def wait_until_served(api: Api, collection: str) -> None:
    """Wait until the objects of a new kind can be listed."""
    tolerated = (HTTPStatus.NOT_FOUND, HTTPStatus.TOO_MANY_REQUESTS)
    eventually(lambda: try_call(api, "GET", collection, tolerated=tolerated), "the kind is served")


def path(namespace: str, name: str = "") -> str:
    """Return the URL path of a Database, or that of the collection."""
    return f"/apis/{VERSION}/namespaces/{namespace}/databases/{name}".removesuffix("/")


def create(api: Api, namespace: str, name: str, size: int) -> Json:
    """Create a Database, and return the owner reference for what it owns."""
    identity = {"apiVersion": VERSION, "kind": "Database"}
    stored = api.call("POST", path(namespace), {**identity, "metadata": {"name": name}, "spec": {"size": size}})
    return {**identity, "name": name, "uid": stored["metadata"]["uid"], "controller": True}


def report(api: Api, namespace: str, name: str, conditions: object) -> None:
    """Write the conditions of a Database."""
    api.call("PATCH", f"{path(namespace, name)}/status", {"status": {"conditions": conditions}}, kind=MERGE)
