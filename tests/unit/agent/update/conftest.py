"""Provide a worker and a control plane whose files are in a temporary folder."""

from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from nodebake.agent.host.system import System
from nodebake.agent.update.coordinator.rollout_configmap import RolloutConfigMap
from nodebake.agent.update.coordinator.scheduler import Readiness
from nodebake.agent.update.machine.convergence import Software
from tests.support.updates.coordinator import MANIFEST, STARTED, Cluster
from tests.support.updates.follower import VERSIONS, Worker


@pytest.fixture
def worker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Worker:
    worker = Worker(tmp_path)
    package = "nodebake.agent.update"
    monkeypatch.setattr(f"{package}.machine.follower.prepare", Mock(prepare=lambda *arguments: worker.impact))
    monkeypatch.setattr(f"{package}.machine.activation.start_unit", Mock())
    monkeypatch.setattr(f"{package}.machine.activation.generation_store.hold", Mock())
    monkeypatch.setattr(f"{package}.machine.activation.files.sync", Mock())
    monkeypatch.setattr(f"{package}.machine.activation.entry.activate", worker.install)
    monkeypatch.setattr(f"{package}.machine.activation.health.find_problems", worker.health_problems)
    monkeypatch.setattr(f"{package}.machine.activation.Probe", lambda system: worker.probe)
    monkeypatch.setattr(f"{package}.machine.activation.time", worker.clock)
    monkeypatch.setattr(f"{package}.machine.local_state._kept", lambda system: [Software("old-files", 6, VERSIONS)])
    return worker


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    cluster = Cluster(tmp_path)
    package = "nodebake.agent.update"
    monkeypatch.setattr(f"{package}.coordinator.rollout_configmap.Identity", Mock())
    monkeypatch.setattr(f"{package}.coordinator.rollout_configmap.Api", Mock(return_value=cluster))
    monkeypatch.setattr(f"{package}.coordinator.main.verify_manifest", Mock(return_value=MANIFEST))
    monkeypatch.setattr(f"{package}.coordinator.main.events", Mock())
    monkeypatch.setattr(f"{package}.coordinator.main.commit", cluster.commit)
    monkeypatch.setattr(f"{package}.coordinator.main.WorkloadCheck.observe", Mock(return_value=Readiness()))
    monkeypatch.setattr(f"{package}.command.control.masters", MagicMock())
    monkeypatch.setattr(f"{package}.command.control.hooks.repeated", Mock(return_value=[]))
    config_map = RolloutConfigMap(System(tmp_path), tmp_path)
    config_map.write(STARTED)
    return cluster
