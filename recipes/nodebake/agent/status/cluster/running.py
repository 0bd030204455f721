"""Find the workloads of the whole cluster that are not ready, or that keep crashing."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from nodebake.protocol.backups import claims
from nodebake.protocol.kubernetes import workloads
from nodebake.protocol.types import Json

from ...host.log import printable
from ...kube import custom_workloads
from ...kube.client import Api
from .overview import Kind, Problem

KINDS = ("Deployment", "StatefulSet", "DaemonSet")  # a Job may fail, and its CronJob keeps such Jobs as history
_START_S = 120  # for a pod outside these workloads, such as the short-lived pods that copy volumes


@dataclass
class Running:
    """The state of the cluster's workloads.

    Attributes:
        workloads: The objects of KINDS, and CustomWorkload.summary of each custom resource that wants pods.
        pods_with_claims: Namespace -> its pods that use a claim.
        namespaces: The namespaces that have a workload, or a pod that should keep running.
        problems: One for each failing workload. The pods of any other controller count as one workload.
    """

    workloads: list[Json] = field(default_factory=list)
    pods_with_claims: dict[str, list[Json]] = field(default_factory=lambda: defaultdict(list))
    namespaces: set[str] = field(default_factory=set)
    problems: list[Problem] = field(default_factory=list)


def read(api: Api, now: float) -> Running:
    """List the workloads and pods, or raise ApiError or OSError. `now` is in seconds since 1970."""
    running = Running(list(_workloads(api)))
    running.namespaces = {item["metadata"]["namespace"] for item in running.workloads}
    troubled = defaultdict(list)
    operated = []
    for pod in api.items("/api/v1/pods"):  # a large cluster's pods do not fit into memory together
        namespace = pod["metadata"]["namespace"]
        pod["metadata"].pop("managedFields", None)
        if any("persistentVolumeClaim" in volume for volume in pod["spec"].get("volumes", ())):
            running.pods_with_claims[namespace].append(pod)
        if workloads.custom_owner(pod):
            operated.append(pod)
        kind, name = workloads.workload_of(pod)
        if kind != "Job" and claims.is_active(pod):
            running.namespaces.add(namespace)
            if _is_troubled(pod, now):
                troubled[namespace, kind, name].append(pod)
    reasons = {}
    for item in running.workloads:
        key = item["metadata"]["namespace"], item["kind"], item["metadata"]["name"]
        reasons[key] = _reason(item, troubled.pop(key, []), now)
    for owner in custom_workloads.read(api, pods=operated).values():
        if owner.pods or owner.replicas:
            running.workloads.append(owner.summary)
            running.namespaces.add(owner.namespace)
            troubled.pop((owner.namespace, owner.kind.partition(".")[0], owner.name), None)
            reasons[owner.namespace, owner.kind, owner.name] = _reason(owner.summary, owner.pods, now)
    for key, pods in troubled.items():
        reasons[key] = _failure([pod for pod in pods if _has_had_its_time(pod, now)], now)
    running.problems = [_problem(*key, reasons[key]) for key in sorted(reasons) if reasons[key]]
    return running


def _workloads(api: Api) -> Iterator[Json]:
    for kind in KINDS:
        version = workloads.API_VERSIONS[kind]
        for item in api.items(f"/apis/{version}/{kind.lower()}s"):
            item["metadata"].pop("managedFields", None)
            del item["spec"]["template"]
            yield {**item, "apiVersion": version, "kind": kind}


def _reason(workload: Json, pods: Sequence[Json], now: float) -> str:
    if workloads.count_pods(workload).missing:
        return workloads.explain(workload, pods)
    return _failure([pod for pod in pods if _is_troubled(pod, now)], now)


def _is_troubled(pod: Json, now: float) -> bool:
    return not workloads.is_serving(pod) or bool(_crash(pod, now))


def _crash(pod: Json, now: float) -> str:
    """Return why a ready pod may be between two crashes, or "". A pod that has merely started is fine."""
    return workloads.instability(pod, math.inf, now)


def _has_had_its_time(pod: Json, now: float) -> bool:
    has_restarted = any(container.get("restartCount") for container in workloads.container_statuses(pod))
    return has_restarted or now - workloads.seconds(pod["metadata"]["creationTimestamp"]) > _START_S


def _failure(pods: Sequence[Json], now: float) -> str:
    """Return the reason of the first of these troubled pods that is meant to stay, or ""."""
    for pod in pods:
        if "deletionTimestamp" not in pod["metadata"]:
            return f"pod {pod['metadata']['name']}: {_crash(pod, now) or workloads.pod_reason(pod)}"
    return ""


def _problem(namespace: str, kind: str, name: str, reason: str) -> Problem:
    return Problem(Kind.WORKLOAD, [f"{namespace}/{name}"], printable(f"{kind} {namespace}/{name}: {reason}", 400))
