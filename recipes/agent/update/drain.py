"""Drain Nodes, and annotate them with their state in a rollout. All functions raise ApiError or OSError."""

from __future__ import annotations

import logging
from http import HTTPStatus

from ..kube.client import MERGE, Api, ApiError
from ..kube.resources import NODES
from ..protocol.types import Json

log = logging.getLogger(__name__)

_STATE_ANNOTATION = "nodebake.local/update"
_CORDONED_ANNOTATION = "nodebake.local/cordoned"  # the rollout has cordoned the Node, and not an administrator


def annotate(api: Api, name: str, state: str, *, cordon: bool | None = None) -> None:
    """Write the state of its update into a Node's annotation, if the Node exists.

    Args:
        api: Client for the API server.
        name: Name of the Node.
        state: Value of the annotation.
        cordon: True cordons the Node. False uncordons the Node, unless an administrator had cordoned it.
    """
    try:
        node = api.call("GET", f"{NODES}/{name}")
    except ApiError as error:
        if error.status == HTTPStatus.NOT_FOUND:
            return
        raise
    old_annotations = node["metadata"].get("annotations", {})
    annotations: Json = {_STATE_ANNOTATION: state}
    spec: Json = {}
    if cordon and not node["spec"].get("unschedulable"):
        annotations[_CORDONED_ANNOTATION] = "true"
        spec["unschedulable"] = True
    elif cordon is False and _CORDONED_ANNOTATION in old_annotations:
        annotations[_CORDONED_ANNOTATION] = None
        spec["unschedulable"] = None
    if spec or old_annotations.get(_STATE_ANNOTATION) != state:
        api.call("PATCH", f"{NODES}/{name}", {"metadata": {"annotations": annotations}, "spec": spec}, kind=MERGE)


def drain(api: Api, name: str) -> str | None:
    """Cordon a Node, and request the eviction of its pods.

    Returns:
        What the drain still waits for, or None if all pods are gone. Static pods and pods of DaemonSets stay.
    """
    annotate(api, name, "draining", cordon=True)
    selector = f"spec.nodeName={name},status.phase!=Succeeded,status.phase!=Failed"
    terminating = None
    blocked = None
    for pod in api.call("GET", "/api/v1/pods", query={"fieldSelector": selector})["items"]:
        metadata = pod["metadata"]
        if any(owner["kind"] in ("DaemonSet", "Node") for owner in metadata.get("ownerReferences", ())):
            continue
        terminating = f"waiting for the pod {metadata['namespace']}/{metadata['name']} to terminate"
        if "deletionTimestamp" not in metadata:
            blocked = _evict(api, metadata["namespace"], metadata["name"]) or blocked
    return blocked or terminating


def _evict(api: Api, namespace: str, name: str) -> str | None:
    """Request the eviction of a pod. Return why the API server has refused it, if it has."""
    log.debug("requesting the eviction of the pod %s/%s", namespace, name)
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
    try:
        api.call("POST", f"/api/v1/namespaces/{namespace}/pods/{name}/eviction", eviction)
    except ApiError as error:
        if error.status == HTTPStatus.TOO_MANY_REQUESTS:
            return f"cannot evict the pod {namespace}/{name}: its PodDisruptionBudget allows no eviction now"
        if error.status != HTTPStatus.NOT_FOUND:
            return f"cannot evict the pod {namespace}/{name}: {error}"
    return None
