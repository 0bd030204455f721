"""Drain Nodes, and show their part in an update. All functions raise ApiError or OSError."""

from __future__ import annotations

from ..kube.client import MERGE, Api, ApiError
from ..kube.resources import NODES
from ..protocol.types import Json

_STATE = "nodebake.local/update"
_CORDONED = "nodebake.local/cordoned"  # annotations


def mark(api: Api, name: str, state: str, *, cordon: bool | None = None) -> None:
    """Annotate a Node, if it exists.

    cordon: True keeps new pods away. False undoes that, unless an administrator had cordoned the Node.
    """
    try:
        node = api.call("GET", f"{NODES}/{name}")
    except ApiError as refused:
        if refused.status == 404:
            return
        raise
    before = node["metadata"].get("annotations", {})
    annotations: Json = {_STATE: state}
    spec: Json = {}
    if cordon and not node["spec"].get("unschedulable"):
        annotations[_CORDONED] = "true"
        spec["unschedulable"] = True
    elif cordon is False and _CORDONED in before:
        annotations[_CORDONED] = None
        spec["unschedulable"] = None
    if spec or before.get(_STATE) != state:
        api.call("PATCH", f"{NODES}/{name}", {"metadata": {"annotations": annotations}, "spec": spec}, kind=MERGE)


def drain(api: Api, name: str) -> str | None:
    """Ask a Node's pods to leave, within their disruption budgets. Return what to wait for, if anything."""
    mark(api, name, "draining", cordon=True)
    selector = f"spec.nodeName={name},status.phase!=Succeeded,status.phase!=Failed"
    waiting = None
    blocked = None
    for pod in api.call("GET", "/api/v1/pods", query={"fieldSelector": selector})["items"]:
        metadata = pod["metadata"]
        if any(owner["kind"] in ("DaemonSet", "Node") for owner in metadata.get("ownerReferences", ())):
            continue
        namespace = metadata["namespace"]
        pod_name = metadata["name"]
        waiting = f"the pod {namespace}/{pod_name} is ending"
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod_name}}
        try:
            if "deletionTimestamp" not in metadata:
                api.call("POST", f"/api/v1/namespaces/{namespace}/pods/{pod_name}/eviction", eviction)
        except ApiError as refused:
            if refused.status != 404:
                reason = "its disruption budget allows no eviction now" if refused.status == 429 else refused
                blocked = f"the pod {namespace}/{pod_name} stays: {reason}"
    return blocked or waiting
