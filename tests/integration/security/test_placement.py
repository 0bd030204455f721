"""Test who can put pods and volumes on tainted control planes, with the real API server and scheduler."""

import itertools
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from nodebake.agent.kube.client import MERGE, Api, ApiError
from nodebake.agent.kube.client_certificates import Identity
from nodebake.agent.kube.resources import NODES
from nodebake.builder.model.resources import RBAC, rule
from nodebake.protocol.types import Json
from nodebake.protocol.updates.rollout import PROBE_LABEL
from tests.support import samples
from tests.support.kubernetes.plane import Stand, begun, eventually, is_ready
from tests.support.machines.layout import on_loopback

HOSTNAME = "kubernetes.io/hostname"
TAINT = "node-role.kubernetes.io/control-plane"
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
SELECTED_NODE = ("volume.kubernetes.io/selected-node", "volume.alpha.kubernetes.io/selected-node")
EVERYTHING = [{"operator": "Exists"}]
TENANT = "/api/v1/namespaces/tenant"
DRIVERS = "/api/v1/namespaces/drivers"  # a privileged namespace
numbers = itertools.count()


@pytest.fixture(scope="module")
def stand(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stand]:
    """Run a cluster with the tainted control-1, the untainted control-2 and worker-1. No kubelet runs."""
    nodes = (
        samples.node("control-1", "control-plane", 11, runs_etcd=True),
        samples.node("control-2", "control-plane", 12, taints=()),
        samples.node("worker-1", "worker", 21),
    )
    with begun(tmp_path_factory.mktemp("placement"), binaries, on_loopback(samples.ha(nodes=nodes))) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin), "ready")
        with stand.daemon(stand.artifact(1)):
            stand.applied(1)
        for node in nodes:
            stand.register(node.name, more={HOSTNAME: node.name})
            taints = [{"key": TAINT, "effect": "NoSchedule"}] if node.taints else []
            stand.admin.call("PATCH", f"{NODES}/{node.name}", {"spec": {"taints": taints}}, kind=MERGE)
            stand.admin.call("PATCH", f"{NODES}/{node.name}/status", {"status": {"capacity": {"pods": 99}}}, kind=MERGE)
        add_namespace(stand, "tenant", "baseline")
        add_namespace(stand, "drivers", "privileged")
        yield stand


@pytest.fixture(scope="module")
def user(stand: Stand) -> Api:
    """A client with all rights for pods, claims and Bindings in both namespaces. All policies are in effect."""
    api = Api(stand.server, stand.authority.certificate, Identity(stand.authority, stand.folder / "user.pem", "user"))

    def is_in_effect() -> bool:
        try:
            return "affinity" in api.call("POST", f"{TENANT}/pods", pod(tolerations=EVERYTHING))["spec"]
        except ApiError:
            return False

    def is_refused() -> bool:  # this policy is applied last
        try:
            api.call("POST", f"{TENANT}/persistentvolumeclaims", claim({SELECTED_NODE[0]: "control-1"}))
        except ApiError as error:
            return "tainted control plane" in str(error)
        return False

    eventually(lambda: is_in_effect() and is_refused(), "the API server has loaded the policies")
    return api


def add_namespace(stand: Stand, name: str, level: str) -> None:
    labels = {"pod-security.kubernetes.io/enforce": level}
    stand.admin.call("POST", "/api/v1/namespaces", {"metadata": {"name": name, "labels": labels}})
    stand.admin.call("POST", f"/api/v1/namespaces/{name}/serviceaccounts", {"metadata": {"name": "default"}})
    rules = [rule("", "pods pods/binding bindings persistentvolumeclaims persistentvolumeclaims/status", "*")]
    binding = {"roleRef": {"kind": "Role", "name": "user"}, "subjects": [{"kind": "User", "name": "user"}]}
    for kind, content in (("roles", {"rules": rules}), ("rolebindings", binding)):
        stand.admin.call("POST", f"/apis/{RBAC}/v1/namespaces/{name}/{kind}", {"metadata": {"name": "user"}, **content})


def pod(**spec: Any) -> Json:
    return {"metadata": {"name": f"pod-{next(numbers)}"}, "spec": {"containers": [{"name": "a", "image": "a"}], **spec}}


def claim(annotations: dict[str, str]) -> Json:
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    return {"metadata": {"name": f"claim-{next(numbers)}", "annotations": annotations}, "spec": spec}


def one_of(*nodes: str) -> Json:
    """Return an affinity with one term for each node, as the controller of DaemonSets writes a term."""
    terms = [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]} for node in nodes]
    return {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": terms}}}


def scheduled(api: Api, namespace: str, **spec: Any) -> str | None:
    """Create a pod. Return the node that the scheduler chooses, or None if the scheduler finds none."""
    name = api.call("POST", f"{namespace}/pods", pod(**spec))["metadata"]["name"]
    read = partial(api.call, "GET", f"{namespace}/pods/{name}")
    eventually(lambda: "conditions" in read()["status"], "the scheduler has decided")
    node: str | None = read()["spec"].get("nodeName")
    return node


def test_the_scheduler_keeps_tolerating_pods_off_control_planes(stand: Stand, user: Api) -> None:
    """The pod's own affinity still holds. A privileged namespace and an untainted control plane have no limit."""
    with stand.machine.running("kube-scheduler.service", "--secure-port=0", "--leader-elect=false"):
        tolerating = partial(scheduled, user, TENANT, tolerations=EVERYTHING)
        assert tolerating(nodeSelector={HOSTNAME: "control-1"}) is None
        assert tolerating(affinity=one_of("control-1")) is None
        assert tolerating(affinity=one_of("control-1"), tolerations=[{"key": TAINT, "operator": "Exists"}]) is None
        assert tolerating(affinity=one_of("absent", "control-1")) is None
        assert tolerating(affinity=one_of("control-1", "worker-1")) == "worker-1"
        assert tolerating(affinity=one_of("control-2")) == "control-2"
        for node, expected in (("control-1", None), ("worker-1", "worker-1")):
            term = {"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [node]}]}
            assert tolerating(affinity={"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [term]}}}) == expected
        assert tolerating(affinity={"podAntiAffinity": {}}) in ("control-2", "worker-1")
        assert scheduled(user, DRIVERS, tolerations=EVERYTHING, affinity=one_of("control-1")) == "control-1"


def test_other_pods_and_copies_of_a_pod_are_not_changed(user: Api) -> None:
    create = partial(user.call, "POST", f"{TENANT}/pods")
    assert "affinity" not in create(pod(tolerations=[{"key": "gpu", "operator": "Exists"}]))["spec"]
    affinity = create(pod(tolerations=EVERYTHING))["spec"]["affinity"]
    assert create(pod(tolerations=EVERYTHING, affinity=affinity))["spec"]["affinity"] == affinity


def test_a_user_cannot_bypass_the_scheduler(user: Api) -> None:
    with pytest.raises(ApiError, match="nodeName is a tainted control plane"):
        user.call("POST", f"{TENANT}/pods", pod(nodeName="control-1"))
    user.call("POST", f"{TENANT}/pods", pod(nodeName="control-2"))
    user.call("POST", f"{DRIVERS}/pods", pod(nodeName="control-1"))

    pending = user.call("POST", f"{TENANT}/pods", pod(schedulerName="absent"))
    name = pending["metadata"]["name"]
    path = f"{TENANT}/pods/{name}"
    tolerate = {"spec": {"tolerations": [*pending["spec"]["tolerations"], *EVERYTHING]}}
    with pytest.raises(ApiError, match="cannot add a toleration"):
        user.call("PATCH", path, tolerate, kind=MERGE)
    for bindings in (f"{path}/binding", f"{TENANT}/bindings"):
        with pytest.raises(ApiError, match="cannot bind the pod"):
            user.call("POST", bindings, {"metadata": {"name": name}, "target": {"name": "control-1"}})
    user.call("POST", f"{path}/binding", {"metadata": {"name": name}, "target": {"name": "worker-1"}})
    user.call("PATCH", path, tolerate, kind=MERGE)


@pytest.mark.parametrize("key", SELECTED_NODE)
def test_a_user_cannot_select_a_control_plane_for_a_volume(stand: Stand, user: Api, key: str) -> None:
    """A scheduler can, and then the user can still change the claim."""
    claims = f"{TENANT}/persistentvolumeclaims"
    name = user.call("POST", claims, claim({key: "worker-1"}))["metadata"]["name"]
    select = {"metadata": {"annotations": {key: "control-1"}}}
    for write in (
        partial(user.call, "POST", claims, claim({key: "control-1"})),
        partial(user.call, "PATCH", f"{claims}/{name}", select, kind=MERGE),
        partial(user.call, "PATCH", f"{claims}/{name}/status", select, kind=MERGE),
    ):
        with pytest.raises(ApiError, match="cannot select a tainted control plane"):
            write()
    user.call("POST", claims, claim({}))
    user.call("POST", f"{DRIVERS}/persistentvolumeclaims", claim({key: "control-1"}))
    identity = Identity(stand.authority, stand.folder / "scheduler.pem", "system:kube-scheduler")
    scheduler = Api(stand.server, stand.authority.certificate, identity)
    scheduler.call("PATCH", f"{claims}/{name}", select, kind=MERGE)
    user.call("PATCH", f"{claims}/{name}", {"metadata": {"labels": {"a": "b"}}}, kind=MERGE)


def test_a_tenant_cannot_keep_the_probe_pod_of_an_update_off_a_node(stand: Stand, user: Api) -> None:
    probes = {"matchLabels": {PROBE_LABEL: "true"}}
    term = {"labelSelector": probes, "namespaceSelector": {}, "topologyKey": HOSTNAME}
    user.call("POST", f"{TENANT}/pods", pod(nodeName="worker-1", affinity={"podAntiAffinity": {REQUIRED: [term]}}))
    stand.admin.call("PATCH", f"{NODES}/worker-1", {"metadata": {"labels": probes["matchLabels"]}}, kind=MERGE)

    def specs() -> list[Json]:
        pods = stand.admin.items("/api/v1/namespaces/kube-system/pods", labelSelector=PROBE_LABEL)
        return [probe["spec"] for probe in pods if "nodeName" in probe["spec"] or "conditions" in probe["status"]]

    with (
        stand.machine.running("kube-scheduler.service", "--secure-port=0", "--leader-elect=false"),
        stand.machine.running("kube-controller-manager.service", "--secure-port=0", "--leader-elect=false"),
    ):
        eventually(lambda: bool(specs()), "the probe pod has a node, or the scheduler has found none")
        assert [spec.get("nodeName") for spec in specs()] == ["worker-1"]
