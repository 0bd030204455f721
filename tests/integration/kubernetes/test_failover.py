"""Test which pods leave a dead node early, with the real control plane. The test plays the part of the kubelets."""

import time
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from nodebake.agent.kube.client import APPLY, MERGE
from nodebake.agent.kube.resources import NODES
from nodebake.builder.model.resources import resource
from nodebake.builder.model.settings import Settings
from nodebake.protocol.types import Json
from tests.support import samples
from tests.support.kubernetes.plane import Stand, begun, eventually, is_ready
from tests.support.kubernetes.tolerations import PODS, tolerated_seconds, wait_for_fast_failover
from tests.support.machines.layout import on_loopback

LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
UNREACHABLE = {"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute"}
CLAIM = {"persistentVolumeClaim": {"claimName": "data"}}
CLAIM_SPEC = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}


@pytest.fixture(scope="module")
def stand(binaries: Path, module_path: Path) -> Iterator[Stand]:
    with begun(module_path, binaries, on_loopback(samples.single())) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin), "ready")
        with stand.daemon(stand.artifact(1)):
            stand.applied(1)
        wait_for_fast_failover(stand.admin)
        yield stand


def volumes(*sources: Json) -> list[Json]:
    return [{"name": f"volume-{number}", **source} for number, source in enumerate(sources)]


def test_only_pods_that_a_controller_replaces_leave_early(stand: Stand) -> None:
    for owner in ("ReplicaSet", "Job", "OperatorsOwnKind"):
        assert tolerated_seconds(stand.admin, owner) == [20, 20]
    for owner in ("", "StatefulSet", "Node"):
        assert tolerated_seconds(stand.admin, owner) == [300, 300]
    assert tolerated_seconds(stand.admin, is_controller=False) == [300, 300]


def test_pods_with_stored_data_keep_the_default(stand: Stand) -> None:
    private: list[Json] = [{"emptyDir": {}}, {"configMap": {"name": "a"}}, {"secret": {"secretName": "a"}}]
    assert tolerated_seconds(stand.admin, volumes=volumes(*private)) == [20, 20]
    for source in (
        CLAIM,
        {"ephemeral": {"volumeClaimTemplate": {"spec": CLAIM_SPEC}}},
        {"nfs": {"server": "storage", "path": "/data"}},
        {"csi": {"driver": "disk.example"}},
        {"hostPath": {"path": "/mnt/nfs"}},
    ):
        assert tolerated_seconds(stand.admin, volumes=volumes(*private, source)) == [300, 300]


def test_a_pods_own_tolerations_stay(stand: Stand) -> None:
    cases: list[tuple[Json, list[int | None]]] = [
        (UNREACHABLE | {"tolerationSeconds": 600}, [600, 300]),
        (UNREACHABLE, [None, 300]),
        ({"operator": "Exists"}, [None]),
        (UNREACHABLE | {"key": "gpu", "tolerationSeconds": 300}, [300, 20, 20]),
    ]
    for toleration, expected in cases:
        assert tolerated_seconds(stand.admin, tolerations=[toleration]) == expected


def test_the_operators_own_default_turns_the_policy_off(stand: Stand) -> None:
    settings = Settings(api_server=(("default-unreachable-toleration-seconds", "300"),))
    with stand.daemon(stand.artifact(2, replace(stand.cluster, settings=settings))):
        stand.applied(2)
    eventually(lambda: tolerated_seconds(stand.admin) == [300, 300], "the policy is off")
    with stand.daemon(stand.artifact(3)):
        stand.applied(3)
    wait_for_fast_failover(stand.admin)


def deploy(stand: Stand, name: str, **spec: Any) -> None:
    labels = {"app": name}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "a", "image": "a"}], **spec}}
    deployment = resource(
        "apps/v1", "Deployment", name, spec={"selector": {"matchLabels": labels}, "template": template}
    )
    stand.admin.call("POST", "/apis/apps/v1/namespaces/kube-system/deployments", deployment)


def add_node(stand: Stand, name: str) -> None:
    stand.register(name, ready=True)
    stand.admin.call("PATCH", f"{NODES}/{name}/status", {"status": {"capacity": {"pods": 99}}}, kind=MERGE)


def runs_on(stand: Stand, app: str, node: str, *living: str) -> bool:
    """Renew the leases of the living nodes, and return whether the application has a pod on `node` that may stay."""
    for name in living:
        lease = resource("coordination.k8s.io/v1", "Lease", name, spec={"renewTime": f"{datetime.now(UTC):%FT%T.%fZ}"})
        stand.admin.call("PATCH", f"{LEASES}/{name}", lease, query={"fieldManager": "test"}, kind=APPLY)
    time.sleep(0.5)
    query = {"labelSelector": f"app={app}", "fieldSelector": f"spec.nodeName={node}"}
    return any(
        "deletionTimestamp" not in pod["metadata"] for pod in stand.admin.call("GET", PODS, query=query)["items"]
    )


@pytest.mark.long
def test_a_deployment_leaves_a_dead_leader_within_two_minutes(stand: Stand) -> None:
    """This is the slowest case: the next controller-manager waits for the leader's lease, and then for the node's."""
    add_node(stand, "dead")
    with stand.machine.running("kube-scheduler.service", "--leader-elect=false"):
        with stand.machine.running("kube-controller-manager.service"):
            deploy(stand, "web")
            deploy(stand, "database", nodeName="dead", volumes=volumes(CLAIM))
            for app in ("web", "database"):
                eventually(lambda app=app: runs_on(stand, app, "dead", "dead"), f"{app} runs")  # type: ignore[misc]
            add_node(stand, "living")
        died = time.monotonic()
        with stand.machine.running("kube-controller-manager.service"):
            eventually(lambda: runs_on(stand, "web", "living", "living"), "the pod is replaced", 120)
            print(f"replaced after {time.monotonic() - died:.0f} s")
            assert runs_on(stand, "database", "dead", "living")
