"""Test two coordinators during steps that outlast the lease, with the real API client and a simulated clock."""

import json
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.kube.client import Api, Connection, Response
from nodebake.agent.update.command import control
from nodebake.agent.update.coordinator import lease
from nodebake.agent.update.coordinator.main import Coordinator
from nodebake.agent.update.coordinator.readiness import WorkloadCheck
from nodebake.agent.update.coordinator.scheduler import Readiness
from nodebake.protocol.updates.rollout import MachineReport, Phase, Rollout, RolloutState
from tests.support.updates.coordinator import STARTED, Cluster, overwrite

VERIFYING = replace(STARTED, state=RolloutState.VERIFYING, timeout=600)


class Planes:
    """A leader and a standby. Their API server refuses outdated writes of the ConfigMap, and records deletions."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.now = 1000.0
        self.refuses_writes = False
        self.deleted: list[str] = []
        self.published = threading.Event()
        self.during_check: Callable[[], None] = lambda: None
        cluster.content.call.side_effect = lambda *_: self.published.set()
        self.leader = Coordinator(cluster.system, "control-1", cluster.content)
        self.standby = Coordinator(cluster.system, "control-2", cluster.content)

    def exchange(self, method: str, target: str, data: bytes, *_: object, **__: object) -> Response:
        if method == "DELETE":
            self.deleted.append(target)
        if method == "PUT":
            written = json.loads(data)
            version = self.cluster.config_map["metadata"].get("resourceVersion", 0)
            if self.refuses_writes or written["metadata"].get("resourceVersion", 0) != version:
                return Response(503 if self.refuses_writes else 409)
            written["metadata"]["resourceVersion"] = version + 1
            self.cluster.config_map = written
        return Response(200, json.dumps(self.cluster.config_map).encode())

    def check(self, _: Rollout) -> Readiness:
        self.during_check()
        return Readiness(unready=["DaemonSet.apps agent"])

    def block(self, seconds: int) -> None:
        """Let time pass without a request of the leader's step."""
        for _ in range(seconds // 12):
            self.published.clear()
            self.now += 12
            assert self.published.wait(20), "nothing renews the lease"
            with self.leader._lease._lock:  # the clock must not jump during the renewal
                elsewhere(self.standby.reconcile)
            assert self.cluster.rollout.leader == "control-1"


def elsewhere(action: Callable[[], object]) -> None:
    """Run an action without the lease of the calling thread."""
    thread = threading.Thread(target=action)
    thread.start()
    thread.join()


@pytest.fixture
def planes(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Planes:
    cluster.reports["worker-1"] = MachineReport(phase=Phase.DONE)
    cluster.commit.finish_keys.return_value = iter(())
    overwrite(tmp_path, VERIFYING)
    monkeypatch.setattr("nodebake.agent.update.coordinator.rollout_configmap.Api", Api)
    monkeypatch.setattr(Api, "_load_certificate", Mock())
    planes = Planes(cluster)
    monkeypatch.setattr(Connection, "exchange", planes.exchange)
    monkeypatch.setattr(WorkloadCheck, "observe", planes.check)
    monkeypatch.setattr(time, "monotonic", lambda: planes.now)
    monkeypatch.setattr(lease, "_CHECK_S", 1000)
    return planes


def test_slow_checks_keep_the_lead_and_use_up_the_deadline(planes: Planes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease, "_CHECK_S", 0.001)
    planes.during_check = lambda: planes.block(96)
    for _ in range(8):  # the first result counts as progress
        assert planes.cluster.rollout.is_active
        planes.leader.reconcile()
    assert "without progress: waiting until workloads are ready" in planes.cluster.rollout.pause_reason


def test_a_step_that_hangs_pauses_the_rollout(planes: Planes, monkeypatch: pytest.MonkeyPatch) -> None:
    def hang() -> None:
        planes.block(612)
        assert "the coordinator on control-1 hangs" in planes.cluster.rollout.pause_reason

    monkeypatch.setattr(lease, "_CHECK_S", 0.001)
    planes.during_check = hang
    planes.leader.reconcile()
    assert planes.cluster.rollout.state == RolloutState.PAUSED


@pytest.mark.parametrize("event", ["nothing", "takeover", "pause", "refused renewal"])
def test_a_leader_that_was_frozen_acts_only_after_a_renewal(planes: Planes, event: str) -> None:
    def freeze_and_delete() -> None:
        elsewhere(planes.standby.reconcile)
        planes.now += 31
        if event == "takeover":
            elsewhere(planes.standby.reconcile)
        if event == "pause":
            elsewhere(lambda: control.pause(planes.cluster.system))
        planes.refuses_writes = event == "refused renewal"
        try:
            Api("https://127.0.0.1", Path(), Mock()).call("DELETE", "/pod")
        finally:
            planes.refuses_writes = False

    planes.during_check = freeze_and_delete
    planes.leader.reconcile()
    assert planes.deleted == (["/pod"] if event == "nothing" else [])
    assert planes.cluster.rollout.leader == ("control-2" if event == "takeover" else "control-1")
    assert planes.cluster.rollout.is_active == (event != "pause")


def test_a_deposed_leader_takes_no_irreversible_step(planes: Planes, tmp_path: Path) -> None:
    def retire() -> Iterator[str]:
        planes.deleted.append("etcd member")
        yield "retired"

    def depose(*_: object) -> Iterator[str]:
        planes.now += 31
        elsewhere(planes.standby.reconcile)
        return retire()

    overwrite(tmp_path, replace(VERIFYING, state=RolloutState.COMMITTING))
    planes.standby.reconcile()
    planes.cluster.commit.run.side_effect = depose
    planes.leader.reconcile()
    assert (planes.deleted, planes.cluster.rollout.leader) == ([], "control-2")
