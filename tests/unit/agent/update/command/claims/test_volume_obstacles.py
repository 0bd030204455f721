"""An update says at once that a pod's data is gone or held."""

from unittest.mock import Mock

import pytest

from nodebake.agent.backup import namespace_restores
from nodebake.agent.controller import inventory_configmap
from nodebake.agent.controller.objects import object_record
from nodebake.agent.update.command.claims import volume_obstacles
from nodebake.agent.update.coordinator import listing, readiness, waiting_pods
from nodebake.protocol.types import Json

GONE = "the data of the claim shop/data is gone"


def pod(name: str, node: str, phase: str = "Pending", volume: str = "persistentVolumeClaim") -> Json:
    spec = {"nodeName": node, "volumes": [{volume: {}}]}
    return {"metadata": {"name": name, "namespace": "shop"}, "spec": spec, "status": {"phase": phase}}


@pytest.fixture(autouse=True)
def health(monkeypatch: pytest.MonkeyPatch) -> None:
    content = Mock(call=Mock(return_value={"worker-1": GONE, "worker-2": ""}))
    monkeypatch.setattr(waiting_pods, "local_client", lambda _: content)


def test_the_plan_names_the_pods_whose_data_is_gone() -> None:
    pods = [pod("db-0", "worker-1"), pod("db-1", "worker-2"), pod("web", "worker-1", volume="emptyDir")]
    assert list(volume_obstacles.warnings(Mock(items=Mock(return_value=pods)))) == [
        f"WARNING: the update may wait in vain for the pods shop/db-0. worker-1 reports: {GONE}"
    ]


@pytest.mark.parametrize("phase", ["Pending", "Running"])
def test_the_wait_for_a_workload_says_that_its_data_is_gone(monkeypatch: pytest.MonkeyPatch, phase: str) -> None:
    metadata = {"name": "db", "generation": 1}
    workload = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": {"replicas": 1}}
    monkeypatch.setattr(object_record, "get", lambda _: object_record.ObjectRecord())
    monkeypatch.setattr(inventory_configmap, "get", lambda _: Mock(deployed=Mock(kubelets={}, document=b"{}")))
    monkeypatch.setattr(readiness, "_deployed", lambda *_: [workload | {"status": {"observedGeneration": 1}}])
    monkeypatch.setattr(
        listing, "with_pods", lambda _, items: [(item, [pod("db-0", "worker-1", phase)]) for item in items]
    )
    api = Mock(items=Mock(return_value=[]), call=Mock(return_value={}))
    [line] = readiness._check(api, Mock(is_rollback=False), 0, {}).unready
    assert (GONE in line) == (phase == "Pending")


def test_an_unfinished_restore_of_a_namespace_is_an_obstacle(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(namespace_restores, "read", lambda _: {"shop": Mock()})
    problem = volume_obstacles.unfinished_restore(Mock(items=Mock(return_value=[])))
    assert problem.endswith("Finish it first: kubectl nodebake restore namespace shop")
