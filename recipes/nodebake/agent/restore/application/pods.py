"""Restart the pods that a restore has outdated, and wait for the workloads. The functions raise ApiError or OSError."""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from http import HTTPStatus

from nodebake.protocol.backups.claims import is_active
from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes import workloads
from nodebake.protocol.types import Json

from ...backup.object_collector import MAX_OWNERS, is_lasting
from ...controller.inventory import title
from ...controller.objects.server_side_apply import ServerSideApply
from ...host.log import printable
from ...kube.client import Api, try_call
from ...update.coordinator import listing
from . import kinds, writer


def using(api: Api, namespace: str, titles: Collection[str]) -> list[Json]:
    """Return the pods that use any of these Secrets, ConfigMaps or claims."""
    return [pod for pod in _pods(api, namespace) if not kinds.needed_by([pod]).isdisjoint(titles)]


def restart(api: Api, namespace: str, titles: Collection[str]) -> None:
    """Delete the pods that have read these objects."""
    for pod in _restartable(api, namespace, titles):
        delete(api, pod)


def readers(api: Api, namespace: str, titles: Collection[str]) -> list[str]:
    """Return the workloads whose pods restart() would delete."""
    return sorted({" ".join(workloads.workload_of(pod)) for pod in _restartable(api, namespace, titles)})


def delete(api: Api, pod: Json) -> None:
    """Let a pod shut down."""
    path = "/api/v1/namespaces/{namespace}/pods/{name}".format(**pod["metadata"])
    options = {"preconditions": {"uid": pod["metadata"]["uid"]}}
    try_call(api, "DELETE", path, options, tolerated=(HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT))


def remove_outdated(client: ServerSideApply, items: Iterable[Json]) -> list[str]:
    """Keep the replaced pod templates of these objects from starting pods. Return the workloads that still may.

    A rolling update keeps the old ReplicaSet until the new pods are ready. Its pods would run on the restored data.
    """
    waiting = []
    for workload in _live_servers(client, items):
        metadata = workload["metadata"]
        if workload["status"].get("observedGeneration", 0) < metadata["generation"]:
            waiting.append(title(workload))
        elif workload["kind"] == "Deployment" and not workload["spec"].get("paused"):
            collection = f"/apis/apps/v1/namespaces/{metadata['namespace']}/replicasets"
            for replica_set in client.api.items(collection):
                if _is_outdated(replica_set, workload):
                    path = f"{collection}/{replica_set['metadata']['name']}"
                    options = {"propagationPolicy": "Foreground"}  # it then stays until its pods have ended
                    try_call(client.api, "DELETE", path, options, tolerated=(HTTPStatus.NOT_FOUND,))
                    waiting.append(title(workload))
    return waiting


def unready(client: ServerSideApply, items: Iterable[Json]) -> list[str]:
    """Return the title and the reason for each workload among these objects that lacks pods.

    Also delete the pods that keep a StatefulSet from returning to its restored template.
    """
    lines = []
    for workload, pods in listing.with_pods(client.api, _live_servers(client, items)):
        count = workloads.count_pods(workload)
        # The workload's status lags behind its pods, and a pod that crashes is ready now and then.
        reasons = [workloads.instability(pod, math.inf, time.time()) for pod in pods]
        if count.missing or sum(map(workloads.is_serving, pods)) < count.wanted:
            reasons.insert(0, workloads.explain(workload, pods))
        if reason := next(filter(None, reasons), ""):
            lines.append(f"{title(workload)}: {printable(reason, 300)}")
        if workload["kind"] == "StatefulSet":
            for pod in workloads.stuck_pods(workload, pods):
                delete(client.api, pod)
    return lines


def unready_with_data(api: Api, namespace: str, titles: Collection[str]) -> list[str]:
    """Return a line for each pod of these claims that is not ready. No saved object names the pods of an operator."""
    waiting = [pod for pod in _restartable(api, namespace, titles) if is_active(pod) and not workloads.is_serving(pod)]
    return [f"{title(pod)}: it is not ready" for pod in waiting]


def unready_resources(
    client: ServerSideApply, namespace: str, wanted: Sequence[tuple[Json, Sequence[str]]]
) -> list[str]:
    """Return a line for each of these custom resources that lacks a ready pod, in all or for one of its claims.

    An operator may start its pods one after the other, and the saved status says that they are ready.
    """
    lines = []
    owned = [(_top_owner(client, pod), pod) for pod in _pods(client.api, namespace) if wanted and is_lasting(pod)]
    for item, claims in wanted:
        uid = client.find(item).get("uid")
        pods = [pod for owner, pod in owned if owner == uid]
        used = kinds.needed_by(pods)
        reasons = [f"its pod {pod['metadata']['name']} is not ready" for pod in pods if not workloads.is_serving(pod)]
        reasons += [f"no pod uses {name}" for name in claims if f"{kinds.CLAIM} {namespace}/{name}" not in used]
        if reasons or not pods:
            lines.append(f"{title(item)}: {reasons[0] if pods else 'its operator has created no pod'}")
    return lines


def _top_owner(client: ServerSideApply, pod: Json) -> str:
    """Return the UID of the last object in the chain of a pod's owners."""
    metadata = pod["metadata"]
    with suppress(AgentError):  # a tenant can write any reference
        for _ in range(MAX_OWNERS):
            owner = workloads.controller_of({"metadata": metadata}) or workloads.custom_owner({"metadata": metadata})
            place = {"name": owner.get("name"), "namespace": pod["metadata"]["namespace"]}
            if not owner or not (found := client.find({**owner, "metadata": place})):
                break
            metadata = found
    return str(metadata["uid"])


def _restartable(api: Api, namespace: str, titles: Collection[str]) -> list[Json]:
    """Pods of Jobs and pods without a controller would not return."""
    return [pod for pod in using(api, namespace, titles) if workloads.workload_of(pod)[0] not in ("Pod", "Job")]


def _is_outdated(replica_set: Json, deployment: Json) -> bool:
    owners = [owner["uid"] for owner in replica_set["metadata"].get("ownerReferences", ())]
    has_pods = replica_set["spec"]["replicas"] or replica_set["status"]["replicas"]
    is_current = _template(replica_set) == _template(deployment)
    return bool(deployment["metadata"]["uid"] in owners and has_pods and not is_current)


def _template(workload: Json) -> Json:
    template = workload["spec"]["template"]
    labels = {**template["metadata"].get("labels", {}), "pod-template-hash": ""}
    return {**template, "metadata": {**template["metadata"], "labels": labels}}


def _live_servers(client: ServerSideApply, items: Iterable[Json]) -> Iterator[Json]:
    kinds_with_status = ("Deployment.apps", "StatefulSet.apps", "DaemonSet.apps")
    return filter(None, (writer.find(client, item) for item in items if kinds.kind_of(item) in kinds_with_status))


def _pods(api: Api, namespace: str) -> Iterator[Json]:
    return ({**pod, "apiVersion": "v1", "kind": "Pod"} for pod in api.items(f"/api/v1/namespaces/{namespace}/pods"))
