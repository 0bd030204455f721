"""Test what a drain does to pods without a controller, and what its plan says, with the real API server."""

from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import Mock

import pytest

from nodebake.agent.controller.apply.recorded_apply import RecordedApply
from nodebake.agent.controller.inventory import DesiredState, read_artifact
from nodebake.agent.controller.objects import object_record
from nodebake.agent.host.system import System
from nodebake.agent.kube import masters
from nodebake.agent.kube.client import MERGE, try_call
from nodebake.agent.update.command import node_plan
from nodebake.agent.update.coordinator import evicted_pods
from nodebake.protocol.types import Json
from nodebake.protocol.updates.rollout import Assignment, MachineReport, Phase, RolloutState
from tests.support.applications.removals import INSTALLATION
from tests.support.kubernetes.plane import UNDO_RECORDS, Stand, eventually
from tests.support.updates.draining_cluster import PODS, READY, STARTED, WORKERS, Cluster, cluster, stand

__all__ = ["cluster", "stand"]

DRAINING = replace(STARTED, assignments={"worker-1": Assignment.DRAIN}, is_reboot=True)
SCRATCH = {"volumes": [{"name": "scratch", "emptyDir": {}}]}


@pytest.fixture(autouse=True)
def _masters(stand: Stand, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(masters, "connect", lambda _: nullcontext(stand.control_plane))
    monkeypatch.setattr(evicted_pods, "_POLL_S", 0)
    manifest = Mock(roles=dict.fromkeys(WORKERS, "worker"))
    monkeypatch.setattr("nodebake.agent.update.coordinator.main.parse", Mock(return_value=manifest))
    yield
    stand.admin.call("DELETE", UNDO_RECORDS)


def declare(cluster: Cluster, name: str, **fields: object) -> Json:
    """Apply a Pod as the controller applies extraObjects, and run it on worker-1."""
    spec = {"terminationGracePeriodSeconds": 0, "containers": [{"name": "c", "image": "i"}], **fields}
    manifest = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}}, "spec": spec}
    inventory = read_artifact(cluster.stand.artifact(1)).inventory
    desired = DesiredState(inventory, {name: manifest}, {}, {name: f"digest-of-{name}"})
    recorded = RecordedApply(cluster.stand.control_plane, desired, INSTALLATION)
    recorded.apply(name)
    recorded.save(is_complete=False)
    if "nodeName" not in spec:
        bind(cluster, name, "worker-1")
    return live(cluster, name)


def bind(cluster: Cluster, name: str, node: str) -> None:
    cluster.admin.call("POST", f"{PODS}/{name}/binding", {"metadata": {"name": name}, "target": {"name": node}})
    cluster.set_status(f"{PODS}/{name}", READY)


def live(cluster: Cluster, name: str) -> Json:
    return cluster.stand.found(f"{PODS}/{name}") or {}


def is_back(cluster: Cluster, name: str) -> bool:
    cluster.reconcile(1)
    return bool(live(cluster, name))


def copies(cluster: Cluster) -> int:
    return len(list(cluster.admin.items(UNDO_RECORDS)))


def finish(cluster: Cluster) -> str:
    cluster.reports = dict.fromkeys(WORKERS, MachineReport(phase=Phase.DONE))
    message = cluster.reconcile()
    assert cluster.rollout.state == RolloutState.FINISHED, message
    return message


def test_an_evicted_pod_of_the_cluster_file_comes_back_after_each_drain(cluster: Cluster) -> None:
    first = declare(cluster, "tool")
    edit = {"spec": {"containers": [{"name": "c", "image": "edited"}]}}
    debug = {"spec": {"ephemeralContainers": [{"name": "debug", "image": "i"}]}}
    cluster.admin.call("PATCH", f"{PODS}/tool", edit, kind="application/strategic-merge-patch+json")
    cluster.admin.call("PATCH", f"{PODS}/tool/ephemeralcontainers", debug, kind=MERGE)
    completed = declare(cluster, "completed")
    cluster.set_status(f"{PODS}/completed", {"phase": "Succeeded"})
    cluster.add_pod("bare", "worker-1")
    cluster.admin.call(
        "PATCH", f"{PODS}/bare", {"metadata": {"annotations": first["metadata"]["annotations"]}}, kind=MERGE
    )

    uids = {first["metadata"]["uid"]}
    for node in WORKERS:
        cluster.store(replace(DRAINING, assignments={node: Assignment.DRAIN}))
        cluster.reconcile(1)
        assert cluster.pods() == {"completed"}
        cluster.replace_leader()
        cluster.reconcile(1)
        pod = live(cluster, "tool")
        uids.add(pod["metadata"]["uid"])
        assert "nodeName" not in pod["spec"] and pod["spec"]["containers"][0]["image"] == "edited"
        assert pod["metadata"]["labels"] == {"app": "tool"}
        assert object_record.get(cluster.admin).entries["Pod default/tool"].uid == pod["metadata"]["uid"]
        bind(cluster, "tool", "worker-2")
    assert (len(uids), copies(cluster), finish(cluster)) == (3, 0, "finished")
    assert live(cluster, "completed")["metadata"]["uid"] == completed["metadata"]["uid"]


def test_a_pod_with_a_node_name_comes_back_when_its_node_is_released(cluster: Cluster) -> None:
    declare(cluster, "pinned", nodeName="worker-1")
    cluster.store(DRAINING)
    assert (cluster.reconcile(), cluster.pods()) == ("restarting worker-1", set())
    finish(cluster)
    assert live(cluster, "pinned")["spec"]["nodeName"] == "worker-1"


def test_a_pod_that_ends_after_an_abort_comes_back(cluster: Cluster) -> None:
    declare(cluster, "slow", terminationGracePeriodSeconds=600)
    cluster.store(DRAINING)
    cluster.reconcile()
    cluster.store(replace(DRAINING, state=RolloutState.ABORTED, assignments={}))
    cluster.reconcile()
    cluster.admin.call("DELETE", f"{PODS}/slow", {"gracePeriodSeconds": 0})
    eventually(lambda: is_back(cluster, "slow"), "the pod is back", 30)


def test_a_pod_that_the_update_removes_comes_back_only_if_the_removal_is_withdrawn(cluster: Cluster) -> None:
    uid = declare(cluster, "leaving")["metadata"]["uid"]
    cluster.store(replace(DRAINING, consent={"Pod default/leaving": uid}))
    cluster.reconcile()
    assert cluster.pods() == set()
    cluster.store(replace(cluster.rollout, consent={}))
    cluster.reconcile()
    assert cluster.pods() == {"leaving"}


def test_the_result_names_a_pod_that_the_api_server_refuses(cluster: Cluster) -> None:
    accounts = "/api/v1/namespaces/default/serviceaccounts"
    cluster.admin.call("POST", accounts, {"metadata": {"name": "gone"}})
    declare(cluster, "refused", serviceAccountName="gone")
    cluster.admin.call("DELETE", f"{accounts}/gone")
    cluster.store(DRAINING)
    cluster.reconcile()
    assert "evicted, and not created again yet: Pod default/refused (" in finish(cluster)
    cluster.admin.call("POST", accounts, {"metadata": {"name": "gone"}})
    eventually(lambda: is_back(cluster, "refused"), "the pod is back", 30)


def test_a_pod_that_cannot_be_saved_is_not_evicted(cluster: Cluster) -> None:
    def is_refused() -> bool:
        secret = {"metadata": {"generateName": "probe-"}}
        return not try_call(cluster.stand.control_plane, "POST", UNDO_RECORDS, secret, tolerated=(403,))

    declare(cluster, "unsaved")
    with cluster.stand.webhook("", "secrets", lambda _: 403):
        eventually(is_refused, "the webhook is in effect")
        cluster.store(DRAINING)
        assert "cannot save the Pod default/unsaved before its eviction" in cluster.reconcile()
    assert cluster.pods() == {"unsaved"}
    eventually(lambda: not is_refused(), "the webhook is gone")


def test_the_plan_names_bare_pods_and_counts_those_with_empty_dirs(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def add(name: str, node: str, owner: str = "", **fields: object) -> None:
        owners = [{"apiVersion": "apps/v1", "kind": owner, "name": "x", "uid": "x", "controller": True}]
        spec = {"nodeName": node, "containers": [{"name": "c", "image": "i"}], **fields}
        metadata = {"name": name, "ownerReferences": owners if owner else []}
        cluster.admin.call("POST", PODS, {"metadata": metadata, "spec": spec})

    roles = dict.fromkeys(WORKERS, "worker")
    reports = cluster.reports | {"worker-2": MachineReport(phase=Phase.READY)}
    assert node_plan.describe(System(), roles, reports) == []
    declare(cluster, "declared", **SCRATCH)
    add("bare", "worker-1")
    add("cache", "worker-1", "ReplicaSet", **SCRATCH)
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    ephemeral = {"name": "scratch", "ephemeral": {"volumeClaimTemplate": {"spec": claim}}}
    add("claim", "worker-1", "ReplicaSet", volumes=[ephemeral])
    add("stays", "worker-1", "DaemonSet", **SCRATCH)
    add("not-drained", "worker-2", **SCRATCH)
    add("completed", "worker-1", **SCRATCH)
    cluster.set_status(f"{PODS}/completed", {"phase": "Succeeded"})
    assert node_plan.describe(System(), roles, reports) == [
        "WARNING: pods on drained Nodes that are deleted, and that nothing creates again: default/bare",
        "pods on drained Nodes that lose their emptyDir or ephemeral volumes: 3"
        " (default/cache, default/claim, default/declared)",
    ]
    monkeypatch.setattr(node_plan, "_MAX_PODS", 1)
    assert node_plan.describe(System(), roles, cluster.reports)[0].endswith("again: default/bare and 1 more")
    monkeypatch.setattr(node_plan, "_POD_SEARCH_S", -1)
    assert node_plan.describe(System(), roles, cluster.reports)[0].endswith("s: worker-1, worker-2")
