"""End the pods that still have the withdrawn update's code, after the objects of a rollback are applied.

A rolling update keeps such pods until their replacements are ready, which never happens while the database is held.
They would then migrate the returned data again. The functions raise AgentError or OSError.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from http import HTTPStatus

from nodebake.protocol.kubernetes import workloads
from nodebake.protocol.types import Json

from ...controller import prune
from ...controller.inventory import title
from ...controller.objects import object_record
from ...controller.objects.data_objects import DataObjects
from ...kube import custom_workloads
from ...kube.client import MERGE, Api, try_call

_HASH = "pod-template-hash"
_KINDS = ("Deployment", "StatefulSet", "DaemonSet")
_POD_OWNERS = (*(f"{kind}.apps" for kind in _KINDS), "CronJob.batch", "Job.batch", "Pod")


def end(api: Api, namespace: str, approved: Mapping[str, str], offline: Collection[str]) -> list[str]:
    """Ask for the end of these pods in a namespace. Return the pods and workloads for which the caller has to wait.

    Args:
        approved: Rollout.consent.
        offline: The Nodes whose pods cannot end.
    """
    record = object_record.get(api)
    # The workloads are read first: once a controller has observed the old template, it creates no newer pod.
    existing = [item for kind in _KINDS for item in _list(api, namespace, kind)]
    owners = [item for item in existing if _is_managed(item, record.entries)]
    waiting = [title(owner) for owner in owners if not _is_observed(owner)]
    replica_sets = list(_newer_replica_sets(api, namespace, owners))
    waiting += [title(item) for item in replica_sets if not _scale_down(api, item)]
    jobs = list(_newer_jobs(api, namespace, record.entries))
    waiting += [title(job) for job in jobs if not _delete_job(api, job)]
    added = _delete_added(api, namespace, approved, record)
    newer_owners = {item["metadata"]["uid"] for item in (*replica_sets, *jobs)}
    for pod in api.items(f"/api/v1/namespaces/{namespace}/pods"):
        metadata = pod["metadata"]
        if pod["status"].get("phase") in ("Succeeded", "Failed") or pod["spec"].get("nodeName") in offline:
            continue
        is_newer = any(workloads.owns(owner, pod) and _is_of_other_template(owner, pod) for owner in owners)
        if is_newer and "deletionTimestamp" not in metadata:
            path = f"/api/v1/namespaces/{namespace}/pods/{metadata['name']}"
            unchanged = {"preconditions": {"uid": metadata["uid"]}}
            try_call(api, "DELETE", path, unchanged, tolerated=(HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT))
        is_left = _is_left_behind(pod, existing) or workloads.workload_of(pod) in added
        if is_newer or is_left or _controller_of(pod) in newer_owners:
            waiting.append(f"Pod {namespace}/{metadata['name']}")
    return waiting


def _is_managed(workload: Json, applied: Collection[str]) -> bool:
    """Return whether the rollback or an operator has set a workload's template. Others may be in their own rollout."""
    is_of_helm = workload["metadata"].get("labels", {}).get("app.kubernetes.io/managed-by") == "Helm"
    is_set = is_of_helm or title(workload) in applied or workloads.custom_owner(workload)
    return bool(is_set) and not workload["spec"].get("paused")


def _is_left_behind(pod: Json, existing: Sequence[Json]) -> bool:
    """Return whether a pod is still shutting down, after its workload or the Job of a migration was deleted."""
    return "deletionTimestamp" in pod["metadata"] and not any(workloads.owns(workload, pod) for workload in existing)


def _list(api: Api, namespace: str, kind: str, version: str = "apps/v1") -> Iterator[Json]:
    for item in api.items(f"/apis/{version}/namespaces/{namespace}/{kind.lower()}s"):
        yield {**item, "apiVersion": version, "kind": kind}


def _is_observed(workload: Json) -> bool:
    return bool(workload["status"].get("observedGeneration", 0) >= workload["metadata"]["generation"])


def _controller_of(item: Json) -> str:
    return str(workloads.controller_of(item).get("uid", ""))


def _newer_replica_sets(api: Api, namespace: str, owners: Sequence[Json]) -> Iterator[Json]:
    templates = {owner["metadata"]["uid"]: _template(owner) for owner in owners}
    for item in _list(api, namespace, "ReplicaSet"):
        if _controller_of(item) in templates and _template(item) != templates[_controller_of(item)]:
            yield item


def _template(workload: Json) -> Json:
    """Return a pod template in the form in which the Deployment controller compares it."""
    template = workload["spec"]["template"]
    labels = {key: value for key, value in template["metadata"].get("labels", {}).items() if key != _HASH}
    return {**template, "metadata": {**template["metadata"], "labels": labels}}


def _scale_down(api: Api, replica_set: Json) -> bool:
    """Return whether the ReplicaSet creates no more pods. Its Deployment scales only the current ReplicaSet up."""
    if not replica_set["spec"]["replicas"]:
        return _is_observed(replica_set)
    path = "/apis/apps/v1/namespaces/{namespace}/replicasets/{name}".format(**replica_set["metadata"])
    api.call("PATCH", path, {"spec": {"replicas": 0}}, kind=MERGE)
    return False


def _newer_jobs(api: Api, namespace: str, applied: Collection[str]) -> Iterator[Json]:
    """Yield the unfinished Jobs that CronJobs have created before they went back."""
    owners = [item for item in _list(api, namespace, "CronJob", "batch/v1") if _is_managed(item, applied)]
    specs = {owner["metadata"]["uid"]: owner["spec"]["jobTemplate"]["spec"]["template"]["spec"] for owner in owners}
    for job in _list(api, namespace, "Job", "batch/v1"):
        has_ended = workloads.condition(job, "Complete") or workloads.condition(job, "Failed")
        wanted = specs.get(_controller_of(job))
        if wanted and not has_ended and job["spec"]["template"]["spec"] != wanted:
            yield job


def _delete_job(api: Api, job: Json) -> bool:
    """Return whether the Job creates no more pods. It exists until its pods are gone."""
    if "deletionTimestamp" in job["metadata"]:
        return True
    path = "/apis/batch/v1/namespaces/{namespace}/jobs/{name}".format(**job["metadata"])
    try_call(api, "DELETE", path, {"propagationPolicy": "Foreground"}, tolerated=(HTTPStatus.NOT_FOUND,))
    return False


def _is_of_other_template(workload: Json, pod: Json) -> bool:
    """Return whether the pod of a StatefulSet or a DaemonSet would be created differently now."""
    labels = pod["metadata"].get("labels", {})
    if workload["kind"] == "Deployment" or not _is_observed(workload):
        return False
    if workload["kind"] == "DaemonSet":
        generation = workload["metadata"].get("annotations", {}).get("deprecated.daemonset.template.generation")
        return bool(labels.get("pod-template-generation") != generation)
    spec = workload["spec"]
    partition = spec["updateStrategy"].get("rollingUpdate", {}).get("partition", 0)
    ordinal = pod["metadata"]["name"].rpartition("-")[2]
    is_updated = ordinal.isdecimal() and int(ordinal) >= spec.get("ordinals", {}).get("start", 0) + partition
    return bool(is_updated and labels.get("controller-revision-hash") != workload["status"].get("updateRevision"))


def _delete_added(
    api: Api, namespace: str, approved: Mapping[str, str], record: object_record.ObjectRecord
) -> set[tuple[str, str]]:
    """Delete the workloads that the update has added, ahead of the other removals. Return their kinds and names."""
    added = set()
    kinds = {*_POD_OWNERS, *(owner.kind for owner in custom_workloads.read(api, namespace).values())}
    for name in record.removed:
        entry = record.entries[name]
        kind = name.partition(" ")[0]
        if entry.namespace == namespace and approved.get(name) == entry.uid and kind in kinds:
            prune.delete(api, name, entry, DataObjects(api))
            added.add((kind.partition(".")[0], name.rpartition("/")[2]))
    return added
