"""Drain Nodes, wait for the evicted workloads, and release the Nodes. All functions raise ApiError or OSError."""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Callable, Iterable, Mapping
from http import HTTPStatus

from nodebake.protocol.kubernetes.workloads import controller_of, count_pods, owner_of
from nodebake.protocol.types import Json

from ...host.log import printable
from ...host.system import System
from ...kube import custom_workloads, masters
from ...kube.client import MERGE, METADATA_LIST, Api, ApiError, get_object
from ...kube.resources import NAMESPACE, NODES
from .scheduler import CUSTOM_WORKLOAD, MAX_WORKLOADS

log = logging.getLogger(__name__)

_MAX_CUSTOM_KEY = 300  # characters. With longer keys, MAX_WORKLOADS would not fit into the rollout's ConfigMap
_STATE_ANNOTATION = "nodebake.local/update"
_CORDONED_ANNOTATION = "nodebake.local/cordoned"  # the rollout has cordoned the Node, and not an administrator
_ZONE_LABEL = "topology.kubernetes.io/zone"
_TEMPLATE_LABEL = "pod-template-hash"
_NO_PODS = "/api/v1/namespaces/kube-node-lease/pods"  # a cheap list; all lists of pods have the same version
_UNFINISHED = "status.phase!=Succeeded,status.phase!=Failed"
_WORKLOAD_RESOURCES = {("apps/v1", "ReplicaSet"): "replicasets", ("apps/v1", "StatefulSet"): "statefulsets"}
_OBJECT_NAME = re.compile(r"[a-z0-9][a-z0-9.-]{0,252}")
_FORCED_GRACE_S = 30
_FORCED_WAIT_S = 45  # a pod that is still there afterwards has no working kubelet, or cannot be killed


class NodeDrain:
    """The drain of one Node.

    Like `kubectl drain`, it evicts the pods that the Node has in the first step. A pod that tolerates the cordon may
    come back at once, and evicting that pod too would never end. Static pods and pods of DaemonSets stay.

    Args:
        system: This control plane.
        api: Client for the API server.
        name: Name of the Node, which is cordoned now.

    Attributes:
        workloads: The workloads that have pods on the Node, like Rollout.workloads. The first step completes them.
    """

    def __init__(self, system: System, api: Api, name: str) -> None:
        self._system = system
        self._api = api
        self._name = name
        self._forced_at: dict[str, float] = {}  # UID of a pod -> monotonic time of its first forced step
        self._uids: set[str] | None = None  # of the pods to evict
        self.workloads: dict[str, int] = {}
        # An operator may react to the cordon at once, and the pod that it stops must not count as already down.
        pods = api.call("GET", "/api/v1/pods", query=_pods_query(name, "0"), accept=METADATA_LIST)["items"] or ()
        self._count_replicas(filter(custom_workloads.key_of, pods))
        _annotate(api, name, "draining", cordon=True)

    def step(
        self,
        version: str,
        stored_workloads: Mapping[str, int],
        *,
        is_forced: bool = False,
        reboots: bool = False,
        save: Callable[[Json], str] = lambda _: "",
    ) -> str:
        """Request the eviction of the remaining pods. Return what the drain waits for, or "" if it is complete.

        Args:
            version: From pods_version(), after the cordon and the previous step.
            stored_workloads: Rollout.workloads. Nothing is evicted until another leader could wait for its return.
            is_forced: Delete the pods, whatever their disruption budgets and grace periods say. Wait only briefly.
            reboots: The machine will restart, so that pods which stay would not keep running.
            save: Gets a pod's metadata before its eviction. Returns why the pod has to stay, or "".
        """
        pods = self._remaining_pods(version)
        if self.workloads.keys() - stored_workloads.keys() and len(stored_workloads) < MAX_WORKLOADS:
            return "recording the workloads that have pods on the Node"
        terminating = ""
        refusal = ""
        for pod in pods:
            metadata = pod["metadata"]
            if self._is_last_own_replica(pod, reboots=reboots):
                log.debug("leaving the pod %s on %s: no other Node has a replica", metadata["name"], self._name)
                continue
            if is_forced and self._is_stuck(metadata):
                log.debug("not waiting for the pod %s on %s: it is not terminating", metadata["name"], self._name)
                continue
            terminating = f"waiting for the pod {metadata['namespace']}/{metadata['name']} to terminate"
            if (problem := save(metadata)) and not is_forced:
                refusal = problem
            elif is_forced or "deletionTimestamp" not in metadata:
                refusal = _remove_pod(self._api, metadata, is_forced=is_forced) or refusal
        return refusal or terminating

    def _remaining_pods(self, version: str) -> list[Json]:
        """Return the pods that still have to leave. The first call chooses them."""
        if self._uids == set():
            return []
        query = _pods_query(self._name, version)
        pods = self._api.call("GET", "/api/v1/pods", query=query, accept=METADATA_LIST)["items"] or ()
        if self._uids is None:
            pods = list(filter(_is_evicted, pods))
            self._count_replicas(pods)
            self._uids = {pod["metadata"]["uid"] for pod in pods}
        return [pod for pod in pods if pod["metadata"]["uid"] in self._uids]

    def _count_replicas(self, pods: Iterable[Json]) -> None:
        for key in (_workload_key(pod) for pod in pods if _is_evicted(pod) and not _is_nodebakes(pod)):
            if key and key not in self.workloads:
                self.workloads[key] = _replicas(self._system, self._api, key)[0]

    def _is_stuck(self, metadata: Json) -> bool:
        """Return whether a pod has been terminating for too long since a forced drain first saw it."""
        first_seen = self._forced_at.setdefault(metadata["uid"], time.monotonic())
        return "deletionTimestamp" in metadata and time.monotonic() - first_seen > _FORCED_WAIT_S

    def _is_last_own_replica(self, pod: Json, *, reboots: bool) -> bool:
        """Return whether a pod of Nodebake's has to stay, because its budget would block the drain or DNS would end."""
        if not _is_nodebakes(pod) or "deletionTimestamp" in pod["metadata"]:
            return False
        # Without the label of the ReplicaSet, the list would have a pod of each DaemonSet for each Node.
        template = pod["metadata"].get("labels", {}).get(_TEMPLATE_LABEL)
        pods = self._api.items(
            f"/api/v1/namespaces/{pod['metadata']['namespace']}/pods",
            fieldSelector=_UNFINISHED,
            labelSelector=f"{_TEMPLATE_LABEL}={template}" if template else "",
        )
        nodes = {
            other["spec"].get("nodeName", "")
            for other in pods
            if controller_of(other) == controller_of(pod) and "deletionTimestamp" not in other["metadata"]
        }
        has_unscheduled_replica = "" in nodes
        return nodes <= {self._name, ""} and (has_unscheduled_replica or (_is_dns(pod) and not reboots))


def pods_version(api: Api) -> str:
    """Return the current resourceVersion of the list of pods.

    Such a consistent read waits up to 100 ms for the API server's watch cache (KEP-2340). A list that only has to be as
    new as this version does not wait, so the Nodes of a batch share one wait.
    """
    pods = api.call("GET", _NO_PODS, query={"limit": "1"}, accept=METADATA_LIST)
    return str(pods["metadata"]["resourceVersion"])


def tenant_pods(api: Api, name: str, version: str) -> list[Json]:
    """Return the pods that a drain of a Node would evict, except Nodebake's. `version` is from pods_version()."""
    pods = api.call("GET", "/api/v1/pods", query=_pods_query(name, version))["items"] or ()
    return [pod for pod in pods if _is_evicted(pod) and not _is_nodebakes(pod)]


def has_controller(pod: Json) -> bool:
    """Return whether a workload replaces a pod after its eviction."""
    return bool(owner_of(pod))


def release(api: Api, name: str, outcome: str) -> None:
    """Annotate a Node with the outcome of its update. Uncordon the Node, unless an administrator had cordoned it."""
    _annotate(api, name, outcome, cordon=False)


def has_recovered(system: System, api: Api, key: str, replicas_before: int) -> bool:
    """Return whether a workload of Rollout.workloads has as many available replicas as before, or all that it wants."""
    available, wanted = _replicas(system, api, key)
    return available >= (replicas_before if wanted is None else min(replicas_before, wanted))


def zones(api: Api) -> dict[str, str]:
    """Return the name of a Node -> its zone, for the Nodes that have one."""
    nodes = api.items(NODES, accept=METADATA_LIST, labelSelector=_ZONE_LABEL)
    return {node["metadata"]["name"]: node["metadata"]["labels"][_ZONE_LABEL] for node in nodes}


def _annotate(api: Api, name: str, state: str, *, cordon: bool) -> None:
    node = get_object(api, f"{NODES}/{name}")
    if not node:
        return
    old_annotations = node["metadata"].get("annotations", {})
    annotations: Json = {_STATE_ANNOTATION: state}
    spec: Json = {}
    if cordon and not node["spec"].get("unschedulable"):
        annotations[_CORDONED_ANNOTATION] = "true"
        spec["unschedulable"] = True
    elif not cordon and _CORDONED_ANNOTATION in old_annotations:
        annotations[_CORDONED_ANNOTATION] = None
        spec["unschedulable"] = None
    if spec or old_annotations.get(_STATE_ANNOTATION) != state:
        api.call("PATCH", f"{NODES}/{name}", {"metadata": {"annotations": annotations}, "spec": spec}, kind=MERGE)


def _pods_query(name: str, version: str) -> dict[str, str]:
    selector = f"spec.nodeName={name},{_UNFINISHED}"
    return {"fieldSelector": selector, "resourceVersion": version, "resourceVersionMatch": "NotOlderThan"}


def _is_evicted(pod: Json) -> bool:
    return controller_of(pod).get("kind") not in ("DaemonSet", "Node")


def _is_dns(pod: Json) -> bool:
    metadata = pod["metadata"]
    return (metadata["namespace"], metadata.get("labels", {}).get("k8s-app")) == (NAMESPACE, "kube-dns")


def _is_nodebakes(pod: Json) -> bool:
    return _is_dns(pod) or bool(pod["metadata"]["namespace"].startswith("nodebake-"))


def _workload_key(pod: Json) -> str:
    """Return the key of a pod's workload in Rollout.workloads, or "" if the pod has no owner with replicas."""
    if key := custom_workloads.key_of(pod):
        return CUSTOM_WORKLOAD + key.replace("/", ":") if len(key) <= _MAX_CUSTOM_KEY else ""
    owner = controller_of(pod)
    resource = _WORKLOAD_RESOURCES.get((owner.get("apiVersion", ""), owner.get("kind", "")))
    # The API server does not check the name of an owner, and a tenant may write anything there.
    if resource is None or not _OBJECT_NAME.fullmatch(owner["name"]):
        return ""
    return f"{resource}/{pod['metadata']['namespace']}/{owner['name']}"


def _replicas(system: System, api: Api, key: str) -> tuple[int, int | None]:
    """Return the available replicas of a workload, and the wanted ones if it says so. Both are 0 if it is gone."""
    if key.startswith(CUSTOM_WORKLOAD):
        parts = key.removeprefix(CUSTOM_WORKLOAD).split(":")
        with masters.connect(system) as privileged:  # no role can name the kinds of all operators
            owner = custom_workloads.read(privileged, parts[1]).get("/".join(parts))
        return (count_pods(owner.summary).ready, owner.replicas) if owner else (0, 0)
    resource, namespace, name = key.split("/")
    workload = get_object(api, f"/apis/apps/v1/namespaces/{namespace}/{resource}/{name}")
    if not workload:
        return 0, 0
    return workload["status"].get("availableReplicas", 0), workload["spec"]["replicas"]


def _remove_pod(api: Api, metadata: Json, *, is_forced: bool) -> str:
    """Evict or delete a pod. Return why the API server has refused that, or ""."""
    title = f"{metadata['namespace']}/{metadata['name']}"
    path = f"/api/v1/namespaces/{metadata['namespace']}/pods/{metadata['name']}"
    options: Json = {"preconditions": {"uid": metadata["uid"]}}  # a StatefulSet's next pod has the same name
    log.debug("%s the pod %s", "deleting" if is_forced else "requesting the eviction of", title)
    try:
        if is_forced:
            api.call("DELETE", path, {**options, "gracePeriodSeconds": _FORCED_GRACE_S})
        else:
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": metadata["name"]}}
            api.call("POST", f"{path}/eviction", {**eviction, "deleteOptions": options})
    except ApiError as error:
        if error.status == HTTPStatus.TOO_MANY_REQUESTS:
            return f"cannot evict the pod {title}: its PodDisruptionBudget allows no disruptions"
        if error.status not in (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT):
            return f"cannot evict the pod {title}: {printable(error, 300)}"
    return ""
