"""The real coordinator and API server, with two workers that have no kubelet."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import asdict
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.host.system import System
from nodebake.agent.kube.client import MERGE, Api
from nodebake.agent.kube.client_certificates import Identity
from nodebake.agent.kube.resources import CONFIG_MAPS, NODES
from nodebake.agent.update.coordinator.main import Coordinator
from nodebake.agent.update.coordinator.rollout_configmap import RolloutConfigMap
from nodebake.protocol.types import Json
from nodebake.protocol.updates.rollout import CONFIG_MAP, MachineReport, Phase, Rollout, RolloutState
from tests.support import samples
from tests.support.kubernetes.plane import Stand, begun, is_ready
from tests.support.machines.layout import on_loopback

WORKERS = ("worker-1", "worker-2")
READY = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
STARTED = Rollout("digest", 1, 1.0, 10, 600, state=RolloutState.UPDATING, leader="control-1")
PODS = "/api/v1/namespaces/default/pods"


@pytest.fixture(scope="module")
def stand(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stand]:
    cluster = on_loopback(samples.ha(nodes=(samples.node("control-1", "control-plane", 11, runs_etcd=True),)))
    with begun(tmp_path_factory.mktemp("rollout"), binaries, cluster) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin), "ready")
        with stand.daemon(stand.artifact(1)):
            stand.applied(1)
        for namespace in ("default", "kube-system"):
            stand.admin.call(
                "POST", f"/api/v1/namespaces/{namespace}/serviceaccounts", {"metadata": {"name": "default"}}
            )
        yield stand


class Cluster:
    """Two workers that need a drain, and the real coordinator. The machines' reports are set by the test."""

    def __init__(self, stand: Stand, folder: Path) -> None:
        self.stand = stand
        self.admin = stand.admin
        self.reports = dict.fromkeys(WORKERS, MachineReport(phase=Phase.READY, needs_drain=True))
        self.config_map = RolloutConfigMap(System(), folder)
        self.store(STARTED)
        self._content = Mock(poll=lambda *_, **__: {name: asdict(report) for name, report in self.reports.items()})
        self.replace_leader()

    @property
    def rollout(self) -> Rollout:
        rollout = self.config_map.read()
        assert rollout is not None
        return rollout

    def store(self, rollout: Rollout) -> None:
        self.config_map.read()
        assert self.config_map.write(rollout)

    def replace_leader(self) -> None:
        self._coordinator = Coordinator(System(), "control-1", self._content)

    def reconcile(self, times: int = 5) -> str:
        for _ in range(times):
            self._coordinator.reconcile()
        return self.rollout.message

    def add_pod(self, name: str, node: str, owner: str = "", namespace: str = "default", **labels: str) -> None:
        """Create a running pod that ends at once when it is evicted. `owner` is KIND/NAME."""
        metadata: Json = {"name": name, "labels": labels}
        if owner:
            kind, owner_name = owner.split("/", 1)
            reference = {"apiVersion": "apps/v1", "kind": kind, "name": owner_name, "uid": kind, "controller": True}
            metadata["ownerReferences"] = [reference]
        spec = {"nodeName": node, "terminationGracePeriodSeconds": 0, "containers": [{"name": "c", "image": "i"}]}
        pods = f"/api/v1/namespaces/{namespace}/pods"
        self.admin.call("POST", pods, {"metadata": metadata, "spec": spec})
        if node:
            self.set_status(f"{pods}/{name}", READY)

    def set_status(self, path: str, status: Json) -> None:
        self.admin.call("PATCH", f"{path}/status", {"status": status}, kind=MERGE)

    def pods(self) -> set[str]:
        return {pod["metadata"]["name"] for pod in self.admin.items("/api/v1/pods")}

    def cordoned(self) -> set[str]:
        return {node["metadata"]["name"] for node in self.admin.items(NODES) if node["spec"].get("unschedulable")}


@pytest.fixture
def cluster(stand: Stand, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    identity = Identity(stand.authority, tmp_path / "update.pem", "nodebake:update")
    api = Api(stand.server, stand.authority.certificate, identity)
    roles = dict.fromkeys(WORKERS, "worker")
    monkeypatch.setattr("nodebake.agent.update.coordinator.rollout_configmap.Api", Mock(return_value=api))
    monkeypatch.setattr("nodebake.agent.update.coordinator.main.verify_manifest", Mock(return_value=Mock(roles=roles)))
    for name in WORKERS:
        stand.admin.call("POST", NODES, {"metadata": {"name": name}})
    with closing(api):
        yield Cluster(stand, tmp_path)
    for namespace in ("default", "kube-system"):
        stand.admin.call("DELETE", f"/api/v1/namespaces/{namespace}/pods", {"gracePeriodSeconds": 0})
    stand.admin.call("DELETE", NODES)
    stand.control_plane.call("DELETE", f"{CONFIG_MAPS}/{CONFIG_MAP}")
