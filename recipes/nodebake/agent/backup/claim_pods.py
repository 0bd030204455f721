"""End the pods that use some claims, in such a way that their workloads create them again. downtime.py uses this.

All names of claims are NAMESPACE/CLAIM.
"""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from http import HTTPStatus

from nodebake.protocol.backups import claims
from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes.workloads import controller_of, owner_of
from nodebake.protocol.types import Json

from ..host.log import abbreviate, printable
from ..kube.client import MERGE, Api, ApiError, get_object, try_call
from ..kube.resources import NAMESPACE
from . import namespace_restores

log = logging.getLogger(__name__)

BINDER = "nodebake-restore-"  # begins the name of a Job that only gets a claim its volume
_SUSPENDED = "nodebake.local/suspended-for-restore"  # an annotation of a Job
_QUOTA = "nodebake-restore"
_LATE_S = 60  # after a pod's grace period
_RENEWAL_S = 15
_KUBELET_S = 0.5  # two of the kubelet's loops, with 0.1 s each, must notice that a pod is gone
_POLL_S = 0.2
_PROGRESS_S = 10


def find(api: Api, names: Collection[str]) -> list[Json]:
    """Return the pods that need one of the claims, unless they have ended."""
    pods = [pod for space in _namespaces(names) for pod in api.items(f"/api/v1/namespaces/{space}/pods")]
    return [pod for pod in pods if claims.is_active(pod) and not set(needed_by(pod)).isdisjoint(names)]


def needed_by(pod: Json) -> Iterator[str]:
    """Yield the claims of a pod, including those of its ephemeral volumes."""
    metadata = pod["metadata"]
    for volume in pod["spec"].get("volumes", ()):
        if "persistentVolumeClaim" in volume:
            yield f"{metadata['namespace']}/{volume['persistentVolumeClaim']['claimName']}"
        elif "ephemeral" in volume:
            yield f"{metadata['namespace']}/{metadata['name']}-{volume['name']}"


def workload_of(api: Api, pod: Json) -> str:
    """Return the kind and the name of the object that manages a pod, for the operator."""
    namespace = pod["metadata"]["namespace"]
    owner = owner_of(pod) or {"kind": "Pod", "name": pod["metadata"]["name"]}
    if path := _owner_path(pod, "apps/v1", "ReplicaSet"):
        owner = controller_of(get_object(api, path)) or owner
    return printable(f"{owner['kind']} {namespace}/{owner['name']}", 400)


def require_replaceable(api: Api, pods: Sequence[Json], names: Collection[str]) -> None:
    """Raise AgentError if the deletion of a pod would lose that pod for good, or one of the claims."""
    for pod in pods:
        namespace = pod["metadata"]["namespace"]
        name = pod["metadata"]["name"]
        if _has_started(pod) and not owner_of(pod) and not _is_deleted(pod):
            raise AgentError(
                f"the pod {name} uses the claim, and no workload would create that pod again",
                f"Save its manifest if you need it, and run: kubectl -n {namespace} delete pod {name}",
            )
    owners = {pod["metadata"]["uid"]: pod["metadata"]["name"] for pod in pods if owner_of(pod)}
    for namespace in _namespaces(names):
        for claim in api.items(f"/api/v1/namespaces/{namespace}/persistentvolumeclaims"):
            if claims.name_of(claim) not in names:
                continue
            if _is_deleted(claim):
                raise AgentError(
                    f"the claim {claims.name_of(claim)} is being deleted, and would vanish when its pods stop",
                    "Delete its pods, so that its data is set aside, and run the command again."
                    f" Or run: {namespace_restores.command(namespace)} --keep-data",
                )
            for owner in claim["metadata"].get("ownerReferences", ()):
                if owner["uid"] in owners:
                    raise AgentError(
                        f"the claim {claims.name_of(claim)} would be deleted with the pod {owners[owner['uid']]}",
                        "Restore the data into another claim, with --as NAME",
                    )


def stop(api: Api, names: Collection[str]) -> None:
    """End the pods of held volumes, and wait until they have shut down. Each pod gets its own grace period."""
    pods = list(filter(owner_of, find(api, names)))
    for pod in pods:
        _end(api, pod)
    seconds = max((pod["spec"].get("terminationGracePeriodSeconds", 30) for pod in pods), default=0) + _LATE_S
    if remaining := _wait_until_gone(api, names, list(filter(_has_started, pods)), seconds):
        metadata = remaining[0]["metadata"]
        raise AgentError(
            f"the pod {metadata['name']} has not ended within its grace period",
            f"See `kubectl -n {metadata['namespace']} describe pod {metadata['name']}`, and run the command again",
        )


def renew_waiting(api: Api, names: Collection[str]) -> None:
    """Replace the pods that wait for held volumes.

    The kubelet retries a failed mount with pauses that grow to two minutes. It keeps that pause for each volume, and
    forgets it only when no pod needs the volume (operationexecutor.MountVolume in Kubernetes 1.37). So the workloads
    must not create the next pods at once.
    """
    for namespace in _namespaces(names):
        own = [name for name in names if name.startswith(f"{namespace}/")]
        if pods := [pod for pod in find(api, own) if owner_of(pod) and not _has_started(pod)]:
            with _without_new_pods(api, namespace):
                for pod in pods:
                    _end(api, pod)
                _wait_until_gone(api, own, pods, _RENEWAL_S)
                time.sleep(_KUBELET_S)
        else:
            _delete_quota(api, namespace)  # an earlier attempt may have been killed


def resume(api: Api, names: Collection[str], still_held: Collection[str]) -> None:
    """Resume the Jobs that were suspended in the claims' namespaces, unless they need a claim that is still held."""
    for namespace in _namespaces(names):
        jobs = f"/apis/batch/v1/namespaces/{namespace}/jobs"
        for job in api.items(jobs):
            needed = needed_by({"metadata": job["metadata"], "spec": job["spec"]["template"]["spec"]})
            if _SUSPENDED in claims.annotations_of(job) and set(needed).isdisjoint(still_held):
                patch = {"metadata": {"annotations": {_SUSPENDED: None}}, "spec": {"suspend": False}}
                api.call("PATCH", f"{jobs}/{job['metadata']['name']}", patch, kind=MERGE)


def _end(api: Api, pod: Json) -> None:
    """Delete a pod. A Job would count that as a failure, so it is suspended instead, and deletes its pods itself."""
    metadata = pod["metadata"]
    path = _owner_path(pod, "batch/v1", "Job")
    if path and not metadata["name"].startswith(BINDER) and (job := get_object(api, path)):
        if not job["spec"].get("suspend"):
            patch = {"metadata": {"annotations": {_SUSPENDED: "true"}}, "spec": {"suspend": True}}
            api.call("PATCH", path, patch, kind=MERGE)
    elif not _is_deleted(pod):
        path = f"/api/v1/namespaces/{metadata['namespace']}/pods/{metadata['name']}"
        options = {"preconditions": {"uid": metadata["uid"]}}
        try_call(api, "DELETE", path, options, tolerated=(HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT))


def _wait_until_gone(api: Api, names: Collection[str], pods: Sequence[Json], seconds: float) -> list[Json]:
    """Return the pods that have not ended in time."""
    uids = {pod["metadata"]["uid"] for pod in pods}
    deadline = time.monotonic() + seconds
    next_report = 0.0
    while remaining := [pod for pod in find(api, names) if pod["metadata"]["uid"] in uids]:
        if time.monotonic() > deadline:
            break
        if time.monotonic() > next_report:
            log.info("waiting for the end of the pod %s", abbreviate([pod["metadata"]["name"] for pod in remaining]))
            next_report = time.monotonic() + _PROGRESS_S
        time.sleep(_POLL_S)
    return remaining


@contextmanager
def _without_new_pods(api: Api, namespace: str) -> Iterator[None]:
    """Have the API server refuse new pods. Controllers try again, after about as long as this has lasted."""
    quotas = f"/api/v1/namespaces/{namespace}/resourcequotas"
    limit = {"hard": {"pods": "0"}}
    if namespace == NAMESPACE:  # a quota that was left behind would keep out the pods that finish the restore
        yield
        return
    try:
        with suppress(ApiError):  # without the quota, the pods only start later
            # A backup leaves out the objects that have a controller.
            uid = api.call("GET", f"/api/v1/namespaces/{namespace}")["metadata"]["uid"]
            owner = {"apiVersion": "v1", "kind": "Namespace", "name": namespace, "uid": uid, "controller": True}
            try_call(api, "POST", quotas, {"metadata": {"name": _QUOTA, "ownerReferences": [owner]}, "spec": limit})
            # A quota counts only once it has a status.
            api.call("PATCH", f"{quotas}/{_QUOTA}/status", {"status": {**limit, "used": {"pods": "0"}}}, kind=MERGE)
        yield
    finally:
        _delete_quota(api, namespace)


def _delete_quota(api: Api, namespace: str) -> None:
    path = f"/api/v1/namespaces/{namespace}/resourcequotas/{_QUOTA}"
    try_call(api, "DELETE", path, tolerated=(HTTPStatus.NOT_FOUND,))


def _namespaces(names: Collection[str]) -> list[str]:
    return sorted({name.partition("/")[0] for name in names})


def _owner_path(pod: Json, version: str, kind: str) -> str:
    """Return the URL path of a pod's controller if it has this kind, or "". Tenants can write any owner's name."""
    owner = controller_of(pod)
    is_of_kind = (owner.get("apiVersion"), owner.get("kind")) == (version, kind)
    if not is_of_kind or not re.fullmatch(r"[a-z0-9][a-z0-9.-]*", owner["name"]):
        return ""
    return f"/apis/{version}/namespaces/{pod['metadata']['namespace']}/{kind.lower()}s/{owner['name']}"


def _has_started(pod: Json) -> bool:
    """Return whether a container of the pod has run. The kubelet starts none before it has mounted all volumes."""
    status = pod["status"]
    containers = [*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())]
    return status.get("phase") == "Running" or any(container.get("containerID") for container in containers)


def _is_deleted(item: Json) -> bool:
    return "deletionTimestamp" in item["metadata"]
