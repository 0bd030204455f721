"""Test what a removed machine can still do and get, and what a plan says about it, with the real API server."""

import urllib.error
from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.controller.apply import revocations
from nodebake.agent.controller.config import ControllerConfig
from nodebake.agent.controller.inventory import read_artifact
from nodebake.agent.controller.main import Controller
from nodebake.agent.controller.nodes.node_labels import cache_node
from nodebake.agent.host.system import System
from nodebake.agent.kube import masters
from nodebake.agent.kube.client import MERGE
from nodebake.agent.kube.resources import NODES, VOLUMES
from nodebake.agent.update.command import node_plan
from nodebake.builder.render import overlays
from nodebake.protocol.types import Json
from nodebake.protocol.updates.facts import REVOKED
from tests.support import samples
from tests.support.kubernetes.plane import Stand, begun, is_ready
from tests.support.machines.layout import on_loopback

LONG_NAMES = [f"{'w' * 47}-{number:04}" for number in range(5000)]  # a certificate has no longer name
CONTROL = samples.node("control-1", "control-plane", 11, runs_etcd=True)


@pytest.fixture(scope="module")
def stand(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stand]:
    cluster = on_loopback(samples.ha(nodes=(CONTROL, samples.node("worker-1", "worker", 21))))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(overlays, "node_files", partial(overlays.node_files, removed=["worker-2", *LONG_NAMES]))
        with begun(tmp_path_factory.mktemp("removed"), binaries, cluster) as (stand, server):
            patch.undo()
            server.until_true(lambda: is_ready(stand.admin), "ready")
            with stand.daemon(stand.artifact(1)):
                stand.applied(1)
            yield stand


@pytest.fixture(autouse=True)
def _without_nodes(stand: Stand) -> None:
    stand.admin.call("DELETE", NODES)


@pytest.mark.parametrize("name", ["worker-2", LONG_NAMES[0], LONG_NAMES[-1]], ids=["short", "first", "last"])
def test_a_removed_worker_cannot_register_again(stand: Stand, name: str) -> None:
    with pytest.raises(urllib.error.HTTPError, match="500"):
        stand.as_machine("POST", NODES, {"metadata": {"name": name}}, None, name)


@pytest.mark.parametrize("name", ["worker-1", "joined-by-group-approval"])
def test_other_machines_keep_their_access(stand: Stand, name: str) -> None:
    stand.as_machine("POST", NODES, {"metadata": {"name": name}}, None, name)


def test_the_node_of_a_removed_worker_is_tainted_until_it_returns(
    stand: Stand, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reconcile(name: str, artifact: Path) -> Json:
        controller = Controller(ControllerConfig(stand.server, stand.authority, artifact, tmp_path, ""), Path(), 1, 1)
        monkeypatch.setattr(controller, "_inventory", lambda: read_artifact(artifact).inventory)
        cached = cache_node(stand.admin.call("GET", f"{NODES}/{name}"))
        controller._labeller.reconcile(Mock(get=lambda _: cached), name)
        return dict(stand.admin.call("GET", f"{NODES}/{name}"))

    def taints(node: Json) -> set[str]:
        return {taint["key"] for taint in node["spec"]["taints"]} - {"node.kubernetes.io/not-ready"}

    monkeypatch.setattr(revocations, "read_facts", lambda: {REVOKED: {"worker-1": "abcdef"}})
    with_worker = stand.artifact(1)
    without_worker = stand.artifact(2, samples.ha(nodes=stand.cluster.nodes[:1]))
    for name in ("worker-1", "foreign"):
        spec = {"taints": [{"key": "mine", "effect": "NoSchedule"}]}
        stand.admin.call("POST", NODES, {"metadata": {"name": name}, "spec": spec})
    before = reconcile("worker-1", with_worker)
    removed = reconcile("worker-1", without_worker)
    assert taints(removed) == {"mine", "nodebake.local/removed"}
    assert before["metadata"]["labels"].items() <= removed["metadata"]["labels"].items()
    assert reconcile("worker-1", without_worker) == removed
    assert taints(reconcile("foreign", without_worker)) == {"mine"}
    returned = reconcile("worker-1", with_worker)
    assert (returned["spec"], returned["metadata"]["labels"]) == (before["spec"], before["metadata"]["labels"])


def add_volume(stand: Stand, name: str, key: str, *nodes: str, phase: str = "Bound") -> None:
    terms = [{"matchExpressions": [{"key": key, "operator": "In", "values": nodes}]}]
    spec = {
        "capacity": {"storage": "1Gi"},
        "accessModes": ["ReadWriteOnce"],
        "local": {"path": "/data"},
        "claimRef": {"namespace": "shop", "name": name},
        "nodeAffinity": {"required": {"nodeSelectorTerms": terms}},
    }
    stand.admin.call("POST", VOLUMES, {"metadata": {"name": name}, "spec": spec})
    stand.admin.call("PATCH", f"{VOLUMES}/{name}/status", {"status": {"phase": phase}}, kind=MERGE)


def test_the_plan_names_removed_machines_with_their_claims(stand: Stand, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(masters, "connect", lambda _: nullcontext(stand.control_plane))
    removed = {"worker-2", "worker-3", "worker-4", "long-gone"}
    assert node_plan.describe(System(), {}, {}, removed) == []
    for name in ("worker-1", "worker-2", "worker-3"):
        stand.register(name)
    add_volume(stand, "db", "kubernetes.io/hostname", "worker-2")
    add_volume(stand, "lvm", "topology.example.org/node", "worker-2")
    add_volume(stand, "without-node", "kubernetes.io/hostname", "worker-4")
    add_volume(stand, "shared", "kubernetes.io/hostname", "worker-1", "worker-2")
    add_volume(stand, "released", "kubernetes.io/hostname", "worker-2", phase="Released")
    stand.admin.call("POST", "/api/v1/namespaces/default/serviceaccounts", {"metadata": {"name": "default"}})
    spec = {"nodeName": "worker-3", "containers": [{"name": "c", "image": "i"}]}
    stand.admin.call("POST", "/api/v1/namespaces/default/pods", {"metadata": {"name": "bare"}, "spec": spec})
    assert node_plan.describe(System(), {}, {}, removed)[:-1] == [
        "REMOVED, so the cluster refuses these machines and gives them no pods: worker-2 to worker-4",
        "  data that stays on worker-2, where no pod and no backup can reach it: shop/db, shop/lvm",
        "  data that stays on worker-4, where no pod and no backup can reach it: shop/without-node",
        "  WARNING: pods on removed Nodes that are deleted, and that nothing creates again: default/bare",
    ]
