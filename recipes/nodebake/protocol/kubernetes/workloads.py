"""Decide whether a Deployment, StatefulSet, DaemonSet or Job is ready, and explain why it is not. No I/O.

The rules follow `kubectl rollout status` (k8s.io/kubectl, pkg/polymorphichelpers/rollout_status.go). In addition, a Job
has to complete, and nothing is expected of a paused Deployment or a suspended Job. Objects are the API server's.
The agent's custom_workloads.py gives a custom resource the form of a Deployment, so that the same rules apply.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple

from ..types import Json

API_VERSIONS = {"Deployment": "apps/v1", "StatefulSet": "apps/v1", "DaemonSet": "apps/v1", "Job": "batch/v1"}
_STABLE_S = 30
_SHORT_RUN_S = 120  # a container that has ended sooner may be in a crash loop


class PodCount(NamedTuple):
    """The pods of a workload that are both updated and available, and all that it wants. A Job counts as one pod."""

    ready: int
    wanted: int

    @property
    def missing(self) -> int:
        """0 if the workload is ready."""
        return self.wanted - self.ready


def count_pods(workload: Json) -> PodCount:
    """Count a workload's pods. Its status does not say which pods are available, so assume that the old pods are."""
    kind = workload["kind"]
    spec = workload["spec"]
    status = workload["status"]
    if spec.get("paused") or spec.get("suspend") or spec.get("replicas") == 0:
        return PodCount(0, 0)
    if kind == "Job":
        return PodCount(1 if condition(workload, "Complete") else 0, 1)
    wanted = spec.get("replicas", status.get("desiredNumberScheduled", 0))
    if status.get("observedGeneration", 0) < workload["metadata"]["generation"]:
        return PodCount(0, max(wanted, 1))
    available = status.get("numberAvailable" if kind == "DaemonSet" else "availableReplicas", 0)
    return PodCount(min(max(available - _count_outdated(workload), 0), wanted), wanted)


def is_replacing_pods(workload: Json) -> bool:
    """Return whether a workload's controller still has to start new pods, or to delete old ones."""
    count = count_pods(workload)
    return bool(count.missing or (count.wanted and _count_outdated(workload)))


def _count_outdated(workload: Json) -> int:
    """Count the pods of an earlier template that the controller is going to replace."""
    status = workload["status"]
    is_daemon_set = workload["kind"] == "DaemonSet"
    updated = status.get("updatedNumberScheduled" if is_daemon_set else "updatedReplicas", 0)
    existing = status.get("currentNumberScheduled" if is_daemon_set else "replicas", 0)
    strategy = workload["spec"].get("updateStrategy", {})
    kept = existing if strategy.get("type") == "OnDelete" else strategy.get("rollingUpdate", {}).get("partition", 0)
    return int(max(existing - kept - updated, 0))


def owns(workload: Json, pod: Json) -> bool:
    """Return whether a pod in a workload's namespace is one of its replicas, or an attempt of a Job."""
    kind = workload["kind"]
    phase = pod["status"].get("phase")
    is_owner = workload_of(pod) == (kind, workload["metadata"]["name"])
    return is_owner and phase != "Succeeded" and (phase != "Failed" or kind == "Job")


def workload_of(pod: Json) -> tuple[str, str]:
    """Return the kind and the name of a pod's workload, or those of the pod if nothing controls it."""
    kind, name = _owner(pod) or ("Pod", pod["metadata"]["name"])
    suffix = f"-{pod['metadata'].get('labels', {}).get('pod-template-hash')}"
    return ("Deployment", name.removesuffix(suffix)) if kind == "ReplicaSet" and name.endswith(suffix) else (kind, name)


def instability(pod: Json, since: float, now: float) -> str:
    """Return why a serving pod is not stable yet, or "". Both times are in seconds since 1970.

    A container that has started after `since` has to stay ready for 30 s. After a short run, any container also has to
    outlast that run.
    """
    if not is_serving(pod):
        return ""
    ready_at = seconds(condition(pod, "Ready").get("lastTransitionTime"))
    for container in container_statuses(pod):
        if "running" not in container.get("state", {}):  # an init container
            continue
        started_at = seconds(container["state"]["running"].get("startedAt"))
        last = container.get("lastState", {}).get("terminated", {})
        last_run = seconds(last.get("finishedAt")) - seconds(last.get("startedAt"))
        has_crashed = bool(last) and last.get("reason") != "Unknown" and last_run < _SHORT_RUN_S  # Unknown: a reboot
        if has_crashed and now < started_at + last_run + _STABLE_S:
            return f"container {container['name']} has restarted after {last_run:.0f} s"
        if started_at >= since and now < max(started_at, ready_at) + _STABLE_S:
            return f"ready for less than {_STABLE_S} s"
    return ""


def container_statuses(pod: Json) -> list[Json]:
    """Return the statuses of a pod's init containers, and then those of its other containers."""
    return [*pod["status"].get("initContainerStatuses", ()), *pod["status"].get("containerStatuses", ())]


def controller_of(item: Json) -> Json:
    """Return the reference to the owner that controls an object, or {}."""
    owners = item.get("metadata", {}).get("ownerReferences") or ()
    return next((owner for owner in owners if owner.get("controller")), {})


def custom_owner(item: Json) -> Json:
    """Return the reference to the custom resource that owns an object, or {}. Tenants can write any reference.

    A custom resource that owns pods or claims is a workload. Some operators do not mark it as the controller.
    """
    controller = controller_of(item)
    for owner in [controller] if controller else item.get("metadata", {}).get("ownerReferences") or ():
        group = owner.get("apiVersion", "").rpartition("/")[0]
        if "." in group:  # the group of a definition must have a dot
            return dict(owner)
    return {}


def objection(resource: Json) -> str:
    """Return why its operator does not regard a custom resource as ready, or "". The status may have any form."""
    with suppress(LookupError, TypeError, AttributeError):
        if unready := condition(resource, "Ready", "False"):
            return f"its operator reports {unready.get('reason') or 'that it is not ready'}"
        observed = condition(resource, "Ready").get("observedGeneration")
        if observed and observed < resource["metadata"]["generation"]:
            return "its operator has not seen the last change"
    return ""


def owner_of(pod: Json) -> Json:
    """Return the reference to the owner that would create a pod again, or {}."""
    return controller_of(pod) or custom_owner(pod)


def command_to_rebuild(pod: Json, claims: Iterable[Json]) -> str:
    """Return the command after which an operator creates an instance again, or "" unless it owns the pod and a claim.

    An operator fills only a new claim. In an empty volume of an existing claim, the instance would never start.
    """
    owner = custom_owner(pod).get("uid")
    used = [volume.get("persistentVolumeClaim", {}).get("claimName") for volume in pod["spec"].get("volumes", ())]
    owned = [claim["metadata"]["name"] for claim in claims if owner and custom_owner(claim).get("uid") == owner]
    names = " ".join(f"pvc/{name}" for name in sorted(set(owned).intersection(used)))
    return f"kubectl -n {pod['metadata']['namespace']} delete {names} pod/{pod['metadata']['name']}" if names else ""


def lost_data_remedy(claim: str, rebuild: str) -> str:
    """Return what to do about a claim NAMESPACE/CLAIM whose data is gone. `rebuild` is from command_to_rebuild()."""
    restore = f"kubectl nodebake restore {claim}"
    if rebuild:
        alone = f"An only instance needs `{restore}`"
        return f"{alone}. If another instance has the data, let the operator copy it: {rebuild}"
    return f"Restore it, or accept an empty volume with --empty: {restore}"


def seconds(timestamp: str | None) -> float:
    """Return an RFC 3339 timestamp in seconds since 1970, or 0 if it is missing."""
    return datetime.fromisoformat(timestamp).timestamp() if timestamp else 0


def is_serving(pod: Json) -> bool:
    """Return whether a pod is ready, and is not terminating."""
    return bool(condition(pod, "Ready")) and not _is_terminating(pod)


def is_offline(node: Json) -> bool:
    """Return whether a Node's kubelet is silent. A kubelet that reports a broken pod network is not."""
    return bool(condition(node, "Ready", "Unknown"))


def is_held_by(offline: Collection[str], workload: Json, pods: Sequence[Json]) -> bool:
    """Return whether only the Nodes with these names keep an unready workload from becoming ready."""
    status = workload["status"]
    stranded = [pod for pod in pods if pod["spec"].get("nodeName") in offline]
    failing = [pod for pod in pods if pod["spec"].get("nodeName") not in offline and not is_serving(pod)]
    if workload["kind"] not in ("Deployment", "Job"):  # one stranded pod can stop the update of all others
        is_observed = status.get("observedGeneration", 0) >= workload["metadata"]["generation"]
        has_all_pods = len(pods) >= count_pods(workload).wanted + status.get("numberMisscheduled", 0)
        return bool(stranded) and is_observed and has_all_pods and not failing
    # An evicted pod stays until its Node returns. It matters only if its replacement fits on no other Node.
    evicted = [_owner(pod) for pod in stranded if _is_terminating(pod)]
    if not all(condition(pod, "PodScheduled", "False") and _owner(pod) in evicted for pod in failing):
        return False
    return count_pods(workload).missing <= len(stranded) - len(evicted) + len(failing)


def waits_for_node(workload: Json, pods: Sequence[Json], *, expects_node: bool) -> bool:
    """Return whether all failing pods of a workload wait for a cordoned Node, or for a machine that has yet to join.

    The scheduler counts each Node under its first objection, and checks the cordon before taints and affinities. A lack
    of resources on a Node that the pod may use is no excuse, because the update may have caused it.
    """
    messages = [condition(pod, "PodScheduled", "False").get("message", "") for pod in pods if not is_serving(pod)]
    if not messages or workload["status"].get("observedGeneration", 0) < workload["metadata"]["generation"]:
        return False
    if not all(message and "Insufficient" not in message for message in messages):
        return False
    if all("node(s) were unschedulable" in message for message in messages):
        return True
    return any(map(is_serving, pods)) and expects_node  # a spare machine must not hide an outage


def stuck_pods(workload: Json, pods: Sequence[Json]) -> list[Json]:
    """Return the unready pods of another revision, for which a StatefulSet's rolling update may wait forever.

    See https://kubernetes.io/docs/concepts/workloads/controllers/statefulset/#forced-rollback.
    """
    status = workload["status"]
    strategy = workload["spec"].get("updateStrategy", {})
    if strategy.get("type") == "OnDelete" or status.get("observedGeneration", 0) < workload["metadata"]["generation"]:
        return []
    first = workload["spec"].get("ordinals", {}).get("start", 0) + strategy.get("rollingUpdate", {}).get("partition", 0)
    stuck = []
    for pod in pods:
        ordinal = pod["metadata"]["name"].rpartition("-")[2]
        is_outdated = pod["metadata"].get("labels", {}).get("controller-revision-hash") != status.get("updateRevision")
        is_failing = not (is_serving(pod) or _is_terminating(pod))
        if is_outdated and is_failing and ordinal.isdecimal() and int(ordinal) >= first:
            stuck.append(pod)
    return stuck


def explain(workload: Json, pods: Sequence[Json], offline: Collection[str] = ()) -> str:
    """Return why a workload is not ready. Messages of containers and webhooks are left out: they may quote secrets."""
    if failing := [pod for pod in pods if not is_serving(pod)]:
        pod = min(failing, key=lambda pod: (pod["spec"].get("nodeName") in offline, _is_terminating(pod)))
        node = pod["spec"].get("nodeName")
        reason = f"the machine {node} is offline" if node in offline else pod_reason(pod)
        return f"pod {pod['metadata']['name']}: {reason}"
    if failure := condition(workload, "ReplicaFailure") or condition(workload, "Failed"):
        return f"{failure.get('reason')}; `kubectl describe` shows the cause"
    if workload["kind"] == "Job":
        return "not complete"
    ready, wanted = count_pods(workload)
    if len(pods) >= wanted and (unready := condition(workload, "Ready", "False")):  # of a custom resource
        return str(unready["reason"])
    return f"{ready} of {wanted} pods are updated and available"


def pod_reason(pod: Json) -> str:
    """Return why a pod is not serving."""
    status = pod["status"]
    if _is_terminating(pod):
        return "Terminating"
    if unscheduled := condition(pod, "PodScheduled", "False"):
        return f"{unscheduled.get('reason')}: {unscheduled.get('message')}"
    for container in container_statuses(pod):
        if not container["ready"]:
            state = container["state"].get("waiting") or container["state"].get("terminated") or {}
            return f"container {container['name']}: {state.get('reason', 'running, but not ready')}"
    return f"{status.get('reason') or status.get('phase')}, not ready"


def condition(item: Json, name: str, value: str = "True") -> Json:
    """Return an object's condition of this type if it has this status, otherwise {}."""
    conditions = item.get("status", {}).get("conditions") or ()
    return next((entry for entry in conditions if (entry["type"], entry["status"]) == (name, value)), {})


def _owner(pod: Json) -> tuple[str, str] | None:
    owner = owner_of(pod)
    return (owner["kind"], owner["name"]) if owner else None


def _is_terminating(pod: Json) -> bool:
    return "deletionTimestamp" in pod["metadata"]
