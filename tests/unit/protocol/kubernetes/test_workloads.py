"""Test when a workload is ready, and when an offline machine excuses it."""

import pytest

from nodebake.protocol.kubernetes import workloads
from nodebake.protocol.types import Json

THREE = {"replicas": 3}
ON_DELETE = {"updateStrategy": {"type": "OnDelete"}}
PARTITION = {**THREE, "updateStrategy": {"rollingUpdate": {"partition": 2}}}


def workload(kind: str, spec: Json, existing: int, updated: int, available: int) -> Json:
    status = {"replicas": existing, "updatedReplicas": updated, "availableReplicas": available}
    if kind == "DaemonSet":
        status = {"currentNumberScheduled": existing, "updatedNumberScheduled": updated, "numberAvailable": available}
        status["desiredNumberScheduled"] = 3
    status["observedGeneration"] = 1
    return {"kind": kind, "metadata": {"name": "app", "generation": 1}, "spec": spec, "status": status}


def pod(node: str | None, *, is_ready: bool = False, is_evicted: bool = False, owner: str = "app-old") -> Json:
    metadata: Json = {"name": "pod", "ownerReferences": [{"kind": "ReplicaSet", "name": owner, "controller": True}]}
    if is_evicted:
        metadata["deletionTimestamp"] = "2026-01-01T00:00:00Z"
    conditions = [{"type": "Ready", "status": str(is_ready)}, {"type": "PodScheduled", "status": str(bool(node))}]
    return {"metadata": metadata, "spec": {"nodeName": node}, "status": {"conditions": conditions}}


SERVING = pod("on", is_ready=True)
EVICTED = pod("off", is_evicted=True)


@pytest.mark.parametrize(
    ("item", "missing"),
    [
        (workload("Deployment", THREE, 3, 3, 3), 0),
        (workload("Deployment", THREE, 3, 3, 2), 1),
        (workload("Deployment", THREE, 4, 3, 3), 1),  # an old pod hides an unready new pod
        (workload("Deployment", THREE, 4, 1, 3), 3),
        (workload("Deployment", THREE, 0, 0, 0), 3),
        (workload("Deployment", {**THREE, "paused": True}, 3, 0, 3), 0),
        (workload("Deployment", {"replicas": 0}, 1, 0, 0), 0),
        (workload("StatefulSet", THREE, 3, 1, 3), 2),
        (workload("StatefulSet", PARTITION, 3, 0, 3), 1),
        (workload("StatefulSet", PARTITION, 3, 1, 2), 1),
        (workload("StatefulSet", PARTITION, 3, 1, 3), 0),
        (workload("StatefulSet", {**THREE, **ON_DELETE}, 3, 0, 3), 0),
        (workload("DaemonSet", {}, 3, 2, 3), 1),
        (workload("DaemonSet", ON_DELETE, 3, 0, 3), 0),
        (workload("DaemonSet", ON_DELETE, 3, 0, 2), 1),
        (workload("Job", {}, 0, 0, 0), 1),
        (workload("Job", {"suspend": True}, 0, 0, 0), 0),
        (workload("Deployment", THREE, 3, 3, 3) | {"metadata": {"generation": 2}}, 3),
        (workload("DaemonSet", {}, 0, 0, 0) | {"status": {}}, 1),
    ],
)
def test_only_updated_and_available_pods_count(item: Json, missing: int) -> None:
    assert workloads.count_pods(item).missing == missing


@pytest.mark.parametrize(
    ("kind", "updated", "pods", "is_held"),
    [
        ("Deployment", 3, [pod("off")], True),
        ("Deployment", 3, [EVICTED, pod(None)], True),
        ("Deployment", 3, [EVICTED, pod(None, owner="app-new")], False),
        ("Deployment", 3, [EVICTED, pod("on")], False),
        ("Deployment", 3, [EVICTED], False),  # the replacement was refused
        ("Deployment", 0, [pod("off")], False),
        ("StatefulSet", 0, [EVICTED], True),
        ("StatefulSet", 0, [SERVING], False),
        ("DaemonSet", 1, [pod("off")], True),
        ("DaemonSet", 1, [pod("off"), pod("on")], False),
    ],
)
def test_an_offline_machine_hides_no_other_fault(kind: str, updated: int, pods: list[Json], is_held: bool) -> None:
    assert workloads.is_held_by({"off"}, workload(kind, THREE, 3, updated, 2), [SERVING, SERVING, *pods]) == is_held


def test_the_reason_is_that_of_a_pod_on_an_online_machine_without_its_message() -> None:
    crashing = pod("on")
    state = {"waiting": {"reason": "CrashLoopBackOff", "message": "--password=secret"}}
    crashing["status"]["initContainerStatuses"] = [{"name": "migrate", "ready": False, "state": state}]
    reason = workloads.explain(workload("Deployment", THREE, 3, 3, 1), [SERVING, pod("off"), crashing], {"off"})
    assert reason == "pod pod: container migrate: CrashLoopBackOff"
