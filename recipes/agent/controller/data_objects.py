"""Find the Kubernetes objects whose deletion would lose data."""

from __future__ import annotations

from http import HTTPStatus

from ..kube.client import METADATA_LIST, Api, ApiError
from ..protocol.types import Json
from .server_side_apply import ServerSideApply

# URL path of a collection -> API version and kind of its objects
_COLLECTIONS = {
    "/api/v1/namespaces": ("v1", "Namespace"),
    "/api/v1/persistentvolumeclaims": ("v1", "PersistentVolumeClaim"),
    "/api/v1/persistentvolumes": ("v1", "PersistentVolume"),
    "/apis/apiextensions.k8s.io/v1/customresourcedefinitions": ("apiextensions.k8s.io/v1", "CustomResourceDefinition"),
    "/apis/snapshot.storage.k8s.io/v1/volumesnapshots": ("snapshot.storage.k8s.io/v1", "VolumeSnapshot"),
}


def find(api: Api) -> list[Json]:
    """Return the objects that hold data, and their owners, because the garbage collector deletes data with its owner.

    Each object has only apiVersion, kind and metadata.

    Raises:
        AgentError: The API server refuses a request.
        OSError: The API server does not answer.
    """
    client = ServerSideApply(api)
    objects = [
        {**item, "apiVersion": version, "kind": kind}
        for path, (version, kind) in _COLLECTIONS.items()
        for item in _list_if_served(api, path)
    ]
    visited: set[str] = set()
    dependents = list(objects)
    while dependents:
        metadata = dependents.pop()["metadata"]
        for reference in metadata.get("ownerReferences", ()):
            # A pod's own claim is temporary, and must not keep the pod's Deployment.
            if reference["uid"] in visited or reference["kind"] == "Pod":
                continue
            visited.add(reference["uid"])
            owner_type = {"apiVersion": reference["apiVersion"], "kind": reference["kind"]}
            names = {"name": reference["name"], "namespace": metadata.get("namespace")}
            if owner := client.find({**owner_type, "metadata": names}):
                objects.append({**owner, **owner_type})
                dependents.append(owner)
    return objects


def owner_uids(api: Api) -> set[str]:
    """Return the UIDs of all owners of data, also of those whose API version is no longer served."""
    return {owner["uid"] for item in find(api) for owner in item["metadata"].get("ownerReferences", ())}


def _list_if_served(api: Api, path: str) -> list[Json]:
    try:
        return list(api.items(path, accept=METADATA_LIST))
    except ApiError as error:
        if error.status != HTTPStatus.NOT_FOUND:
            raise
        return []
