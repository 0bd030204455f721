"""A control plane with the real coordinator and ConfigMap code, and a fake API server."""

import json
from dataclasses import asdict
from pathlib import Path
from typing import Any
from unittest.mock import Mock

from nodebake.agent.host.system import System
from nodebake.agent.update.coordinator.main import Coordinator
from nodebake.agent.update.coordinator.rollout_configmap import RolloutConfigMap
from nodebake.agent.update.coordinator.scheduler import HelmProgress
from nodebake.protocol import paths
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.rollout import MachineReport, Phase, Rollout, RolloutState
from nodebake.protocol.updates.rotation import Keys
from nodebake.protocol.updates.update_round import MachineEntry, UpdateRound

WORKER = MachineEntry("worker")
MACHINES = {"control-1": WORKER._replace(role="control-plane"), "worker-1": WORKER}
MANIFEST = UpdateRound(Lineage(Generation(7)), {}, Keys(), MACHINES)
STARTED = Rollout(
    "digest",
    7,
    started=1.0,
    batch_percent=10,
    timeout=60,
    state=RolloutState.UPDATING,
    provisional_generation=7,
    leader="control-1",
)


class Cluster:
    """An API server with one ConfigMap and one Node without pods, and a content service with the machines' reports."""

    def __init__(self, root: Path) -> None:
        self.system = System(root)
        self.system.path("/run").mkdir()
        self.system.path(paths.VERSIONS).parent.mkdir(parents=True)
        self.config_map: dict[str, Any] = {}
        self.node: dict[str, Any] = {"metadata": {"annotations": {}}, "spec": {}}
        self.reports = {
            "control-1": MachineReport(phase=Phase.DONE),
            "worker-1": MachineReport(phase=Phase.READY, needs_drain=True),
        }
        self.commit = Mock(unapplied_objects=Mock(return_value=""), run=Mock(side_effect=lambda *_: iter(())))
        self.commit.configure_mock(NOT_TRIED="not tried", revoke=Mock(side_effect=lambda *_: iter(())))
        self.commit.helm_progress.return_value = HelmProgress()
        self.commit.running_hook.return_value = ""
        self.commit.refused_credentials.return_value = ""
        self.commit.finish_keys.side_effect = lambda *_: iter(())
        self.content = Mock(poll=lambda *_, **__: {name: asdict(report) for name, report in self.reports.items()})

    def call(self, method: str, path: str, body: Any = None, **options: object) -> Any:
        if "/configmaps" in path:
            self.config_map = {} if method == "DELETE" else body or self.config_map
            return self.config_map
        if path.endswith("/nodes/worker-1"):
            if method == "PATCH":
                self.node["metadata"]["annotations"] |= body["metadata"]["annotations"]
                self.node["spec"] |= body["spec"]
            return self.node
        if "/nodes/" in path:
            return {}
        if path.endswith("/pods"):
            version = "cordoned" if self.node["spec"].get("unschedulable") else "schedulable"
            return {"metadata": {"resourceVersion": version}, "items": None}
        raise AssertionError(path)

    def items(self, path: str, **options: object) -> list[object]:
        return []

    @property
    def rollout(self) -> Rollout:
        return Rollout.parse(json.loads(self.config_map["data"]["rollout"]))


def reconcile(cluster: Cluster, times: int) -> None:
    coordinator = Coordinator(cluster.system, "control-1", cluster.content)
    for _ in range(times):
        coordinator.reconcile()


def overwrite(folder: Path, rollout: Rollout) -> None:
    config_map = RolloutConfigMap(System(folder), folder)
    config_map.read()
    config_map.write(rollout)
