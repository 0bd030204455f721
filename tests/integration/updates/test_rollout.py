"""Test drains, the probe and the end of a rollout against the real API server, with the real permissions.

There are no kubelets and no controllers of Kubernetes. The tests create the pods and write their status.
"""

import re
import ssl
import time
from contextlib import closing
from contextvars import Context
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import yaml

from nodebake.agent.host.identity import Machine
from nodebake.agent.host.system import System
from nodebake.agent.kube.client import MERGE, Api, ApiError, Connection
from nodebake.agent.kube.client_certificates import Identity
from nodebake.agent.kube.resources import NODES
from nodebake.agent.update.coordinator import commit, drain, key_rotation, listing, transitions
from nodebake.agent.update.machine import probe
from nodebake.protocol.updates.generation import Generation
from nodebake.protocol.updates.rollout import PROBE, PROBE_LABEL, Assignment, MachineReport, Phase, RolloutState
from nodebake.protocol.updates.rotation import SERVICE_ACCOUNT, Keys, RotationStep
from tests.support.applications.removals import INSTALLATION
from tests.support.kubernetes.plane import Stand
from tests.support.updates.draining_cluster import PODS, READY, STARTED, WORKERS, Cluster, cluster, stand

__all__ = ["cluster", "stand"]

DNS = {"k8s-app": "kube-dns"}


def test_a_drain_ends_although_a_pod_that_tolerates_the_cordon_comes_back(cluster: Cluster) -> None:
    cluster.add_pod("operator-0", "worker-1", "ReplicaSet/operator")
    cluster.add_pod("agent", "worker-1", "DaemonSet/agent")
    cluster.add_pod("hostile", "worker-1", "ReplicaSet/../../x y")
    for number in range(1, 6):
        cluster.reconcile(1)
        if cluster.pods() == {"agent"}:
            cluster.add_pod(f"operator-{number}", "worker-1", "ReplicaSet/operator")
    assert cluster.rollout.message == "activating the update on worker-1"
    assert len(cluster.pods() - {"agent", "operator-0"}) == 1


def test_a_leader_that_is_deposed_during_its_step_drains_nothing(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def take_over(_: Api) -> dict[str, str]:
        Context().run(cluster.store, replace(draining, leader="control-2"))  # without the old leader's lease
        return {}

    draining = replace(STARTED, assignments={"worker-1": Assignment.DRAIN})
    cluster.store(draining)
    cluster.add_pod("app", "worker-1")
    monkeypatch.setattr(drain, "zones", take_over)
    cluster.reconcile(1)
    assert (cluster.pods(), cluster.cordoned(), cluster.rollout.leader) == ({"app"}, set(), "control-2")


def test_workloads_that_share_a_list_get_only_their_own_pods(cluster: Cluster) -> None:
    selectors = {"a": {"app": "a"}, "keyword": {"app": "in"}, "empty": {"app": ""}, "alone": {"in": ""}, "none": {}}
    owners = []
    for name, labels in selectors.items():
        cluster.add_pod(name, "worker-1", f"DaemonSet/{name}", **labels)
        metadata = {"name": name, "namespace": "default"}
        owners.append({"kind": "DaemonSet", "metadata": metadata, "spec": {"selector": {"matchLabels": labels}}})
    listed = [[pod["metadata"]["name"] for pod in pods] for _, pods in listing.with_pods(cluster.admin, owners)]
    assert listed == [[name] for name in selectors]


def test_the_nodes_of_a_batch_share_one_wait_for_the_watch_cache(cluster: Cluster) -> None:
    def consistent_reads() -> int:
        pattern = r'apiserver_watch_cache_consistent_read_total\{.*resource="pods".*\} (\d+)'
        return sum(map(int, re.findall(pattern, cluster.admin.text("/metrics"))))

    cluster.store(replace(STARTED, assignments=dict.fromkeys(WORKERS, Assignment.DRAIN)))
    before = consistent_reads()
    for name in WORKERS:
        cluster.add_pod(f"new-on-{name}", name)
    cluster.reconcile(1)
    assert consistent_reads() - before == 1
    assert (cluster.pods(), cluster.cordoned()) == (set(), set(WORKERS))


def test_the_next_drain_waits_for_the_evicted_replica_also_under_a_new_leader(cluster: Cluster) -> None:
    sets = "/apis/apps/v1/namespaces/default/statefulsets"
    template = {"metadata": {"labels": {"app": "db"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}}
    spec = {"replicas": 2, "selector": {"matchLabels": {"app": "db"}}, "template": template}
    cluster.admin.call("POST", sets, {"metadata": {"name": "db"}, "spec": spec})

    def set_available(count: int) -> None:
        cluster.set_status(f"{sets}/db", {"replicas": 2, "readyReplicas": count, "availableReplicas": count})

    set_available(2)
    for number, name in enumerate(WORKERS):
        cluster.add_pod(f"db-{number}", name, "StatefulSet/db")
    assert cluster.reconcile() == "activating the update on worker-1"
    set_available(1)
    cluster.reports["worker-1"] = MachineReport(phase=Phase.DONE)
    cluster.replace_leader()
    assert cluster.reconcile() == "waiting until evicted workloads are available again: statefulsets/default/db"
    assert (cluster.pods(), cluster.cordoned()) == ({"db-1"}, set())
    set_available(2)
    assert cluster.reconcile() == "activating the update on worker-2"


def test_a_disruption_budget_pauses_the_rollout_at_the_deadline_and_only_force_overrides_it(cluster: Cluster) -> None:
    budgets = "/apis/policy/v1/namespaces/default/poddisruptionbudgets"
    spec = {"minAvailable": 1, "selector": {"matchLabels": {"app": "kept"}}}
    cluster.admin.call("POST", budgets, {"metadata": {"name": "kept"}, "spec": spec})
    cluster.set_status(f"{budgets}/kept", {"observedGeneration": 1, "disruptionsAllowed": 0})
    cluster.add_pod("kept-1", "worker-1", app="kept")
    cluster.add_pod("kept-2", "worker-2", app="kept")
    assert cluster.reconcile().startswith("draining worker-1: cannot evict the pod default/kept-1")
    cluster.store(replace(cluster.rollout, waited=601))
    message = cluster.reconcile()
    assert "default/kept-1" in message and message.endswith("sudo nodebake update resume --force")
    assert (cluster.rollout.state, cluster.cordoned()) == (RolloutState.PAUSED, set())
    cluster.store(transitions.resume(cluster.rollout, force=True))
    cluster.reconcile()
    assert "deletionTimestamp" in cluster.admin.call("GET", f"{PODS}/kept-1")["metadata"]
    cluster.set_status(f"{PODS}/kept-1", {"phase": "Succeeded"})
    assert cluster.reconcile() == "activating the update on worker-1"
    cluster.reports["worker-1"] = MachineReport(phase=Phase.DONE)
    assert cluster.reconcile().startswith("draining worker-2: cannot evict the pod default/kept-2")


@pytest.mark.parametrize(("other_node", "remaining"), [("", {"dns-1", "dns-2"}), ("worker-2", {"dns-2"})])
def test_the_last_replica_of_coredns_blocks_no_drain(cluster: Cluster, other_node: str, remaining: set[str]) -> None:
    status = {"observedGeneration": 1, "disruptionsAllowed": 1 if other_node else 0}
    budget = {"metadata": {"name": "dns"}, "spec": {"maxUnavailable": 1, "selector": {"matchLabels": DNS}}}
    budgets = "/apis/policy/v1/namespaces/kube-system/poddisruptionbudgets"
    cluster.admin.call("DELETE", budgets)
    cluster.admin.call("POST", budgets, budget)
    cluster.set_status(f"{budgets}/dns", status)
    cluster.add_pod("dns-1", "worker-1", "ReplicaSet/coredns", "kube-system", **DNS)
    cluster.add_pod("dns-2", other_node, "ReplicaSet/coredns", "kube-system", **DNS)
    assert cluster.reconcile() == "activating the update on worker-1"
    assert cluster.pods() == remaining


def test_zones_come_from_the_labels_of_the_nodes(cluster: Cluster) -> None:
    labels = {"metadata": {"labels": {"topology.kubernetes.io/zone": "a"}}}
    cluster.admin.call("PATCH", f"{NODES}/worker-2", labels, kind=MERGE)
    assert drain.zones(cluster.config_map.api) == {"worker-2": "a"}


def test_the_rollout_sees_whether_its_objects_are_applied(cluster: Cluster) -> None:
    api = cluster.config_map.api
    rollout = replace(STARTED, target=INSTALLATION.target)
    assert not commit.unapplied_objects(api, rollout, Mock(generation=Generation(1, "")))
    assert commit.unapplied_objects(api, rollout, Mock(generation=Generation(2, ""))).startswith("waiting until")


def test_a_key_rotation_skips_an_immutable_token_but_waits_for_an_operators_policy(stand: Stand) -> None:
    secrets = "/api/v1/namespaces/default/secrets"
    for name in ("frozen", "normal"):
        metadata = {"name": name, "annotations": {"kubernetes.io/service-account.name": "default"}}
        token = {"type": "kubernetes.io/service-account-token", "data": {"token": "b2xk"}}
        stand.admin.call("POST", secrets, {"metadata": metadata, "immutable": name == "frozen", **token})
    messages = key_rotation.update_objects(System(), stand.admin, Keys(["first"], [SERVICE_ACCOUNT], RotationStep.USE))
    assert next(message for message in messages if not message.startswith("replacing")).startswith("waiting a minute")
    assert "data" not in stand.admin.call("GET", f"{secrets}/normal")

    group = "/apis/admissionregistration.k8s.io/v1"
    rule = {"apiGroups": [""], "apiVersions": ["v1"], "resources": ["secrets"], "operations": ["UPDATE"]}
    policy = {"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": "false"}]}
    binding = {"policyName": "site", "validationActions": ["Deny"]}
    stand.admin.call("POST", f"{group}/validatingadmissionpolicies", {"metadata": {"name": "site"}, "spec": policy})
    bindings = f"{group}/validatingadmissionpolicybindings"
    stand.admin.call("POST", bindings, {"metadata": {"name": "site"}, "spec": binding})
    try:
        for attempt in range(30):  # the API server needs a moment until it applies a new policy
            messages = key_rotation.update_objects(
                System(), stand.admin, Keys([str(attempt)], [SERVICE_ACCOUNT], RotationStep.USE)
            )
            message = next(message for message in messages if not message.startswith("replacing"))
            if "denied request" in message:
                break
            time.sleep(0.5)
        assert message.startswith("cannot rewrite the object")
    finally:
        stand.admin.call("DELETE", f"{bindings}/site")


def test_a_webhook_that_blocks_the_rollouts_config_map_has_a_remedy_in_the_runbook(
    cluster: Cluster, pytestconfig: pytest.Config
) -> None:
    def wait_for_write(expected: str) -> None:
        for _ in range(100):  # the API server needs a moment until it applies a changed webhook
            outcome = "stored"
            try:
                cluster.store(STARTED)
            except ApiError as error:
                outcome = str(error)
            if outcome.endswith(expected):
                return
            time.sleep(0.2)
        pytest.fail(outcome)

    page = pytestconfig.rootpath / "recipes/docs/roll-back.md"
    [exemption] = re.findall("`(matchConditions: .*?)`", page.read_text())
    configurations = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations"
    webhook = {
        "name": "down.example.com",
        "clientConfig": {"url": "https://127.0.0.1:1"},
        "rules": [{"apiGroups": ["*"], "apiVersions": ["*"], "resources": ["configmaps"], "operations": ["UPDATE"]}],
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
    }
    cluster.admin.call("POST", configurations, {"metadata": {"name": "down"}, "webhooks": [webhook]})
    try:
        wait_for_write(page.name)
        patch = {"webhooks": [webhook | yaml.safe_load(exemption)]}
        cluster.admin.call("PATCH", f"{configurations}/down", patch, kind=MERGE)
        wait_for_write("stored")
    finally:
        cluster.admin.call("DELETE", f"{configurations}/down")


@pytest.fixture
def node_probe(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> probe.Probe:
    """The probe of worker-1, with the permissions of its kubelet. The Node is Ready, and has room for two pods."""
    stand = cluster.stand
    identity = Identity(stand.authority, tmp_path / "node.pem", "system:node:worker-1", "system:nodes")
    identity.renew_if_due()
    context = ssl.create_default_context(cafile=stand.authority.certificate)
    context.load_cert_chain(identity.file)
    monkeypatch.setattr(probe, "connect_as_node", lambda *_: closing(Connection(stand.server, context, 60)))
    monkeypatch.setattr("nodebake.agent.host.identity.identity", lambda system: Machine(node="worker-1"))
    cluster.set_status(f"{NODES}/worker-1", {"conditions": READY["conditions"], "allocatable": {"pods": "2"}})
    send_heartbeat(cluster, 0)
    return probe.Probe(System())


def send_heartbeat(cluster: Cluster, second: int) -> None:
    lease: dict[str, Any] = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "worker-1"}}
    lease["spec"] = {"renewTime": f"2030-01-01T00:00:0{second}.000000Z"}
    path = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/worker-1"
    cluster.admin.call("PATCH", path, lease, query={"fieldManager": "test"}, kind="application/apply-patch+yaml")


def test_only_a_new_probe_pod_decides_and_no_pod_of_a_tenant(cluster: Cluster, node_probe: probe.Probe) -> None:
    cluster.add_pod("flaky", "worker-1", **{PROBE_LABEL: "true"})
    cluster.add_pod("old-probe", "worker-1", "", "kube-system", **{PROBE_LABEL: "true"})
    problem = node_probe.check()
    assert problem is not None and not problem.is_local and cluster.pods() == {"flaky"}
    template = cluster.admin.call("GET", f"/apis/apps/v1/namespaces/kube-system/daemonsets/{PROBE}")["spec"]["template"]
    assert cluster.admin.call("GET", f"{NODES}/worker-1")["metadata"]["labels"] == template["spec"]["nodeSelector"]
    pods = "/api/v1/namespaces/kube-system/pods"
    pod = {"metadata": {**template["metadata"], "name": "probe"}, "spec": {**template["spec"], "nodeName": "worker-1"}}
    cluster.admin.call("POST", pods, pod)
    assert node_probe.check() == ("the probe pod kube-system/probe does not start: Pending", True)
    cluster.set_status(f"{pods}/probe", READY)
    cluster.set_status(f"{PODS}/flaky", {"conditions": [{"type": "Ready", "status": "False"}]})
    assert node_probe.check() is None
    node_probe.close()
    assert "labels" not in cluster.admin.call("GET", f"{NODES}/worker-1")["metadata"]


@pytest.mark.parametrize("shortage", ["pods", "OutOfpods", "DiskPressure"])
def test_tenants_that_exhaust_a_node_cause_no_rollback(
    cluster: Cluster, node_probe: probe.Probe, shortage: str
) -> None:
    if shortage == "pods":
        cluster.add_pod("first", "worker-1")
        cluster.add_pod("second", "worker-1")
    elif shortage == "OutOfpods":  # the node was full for a moment, and its kubelet has rejected the probe pod
        node_probe.check()
        cluster.add_pod("probe", "worker-1", "", "kube-system", **{PROBE_LABEL: "true"})
        rejected = {"phase": "Failed", "reason": shortage, "conditions": None}
        cluster.set_status("/api/v1/namespaces/kube-system/pods/probe", rejected)
    else:
        conditions = [{"type": name, "status": "True"} for name in ("Ready", shortage)]
        cluster.set_status(f"{NODES}/worker-1", {"conditions": conditions})
    problem = node_probe.check()
    assert problem is not None and "no heartbeat" in problem.text
    send_heartbeat(cluster, 1)
    assert node_probe.check() is None
