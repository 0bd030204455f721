"""Test the coordinator and the operator's commands, with the real ConfigMap code and a fake API server."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from recipes.agent.host.identity import Machine
from recipes.agent.protocol import paths
from recipes.agent.protocol.errors import UpdateError
from recipes.agent.protocol.generation import Generation
from recipes.agent.protocol.manifest import Manifest, Target
from recipes.agent.protocol.rollout import MachineReport, Rollout
from recipes.agent.protocol.rotation import Keys
from recipes.agent.update import command, progress
from recipes.agent.update.coordinator import Coordinator
from recipes.agent.update.rollout_configmap import RolloutConfigMap

WORKER = Target("worker", "amd64", "10.0.0.2", "files", "tarball", "payload", "new", 0, 9, "")
MACHINES = {"control-1": WORKER._replace(role="control-plane"), "worker-1": WORKER}
MANIFEST = Manifest(Generation(7), {}, Keys(), [], "blob", {}, [], MACHINES)
STARTED = Rollout("digest", 7, started=1.0, batch_percent=10, timeout=60, mode="forward", leader="control-1")
OPTIONS = command.Options(dry_run=False, yes=True, batch_percent=25, timeout=90)


class Cluster:
    """An API server with one ConfigMap and one Node without pods, and a content service with the machines' reports."""

    def __init__(self) -> None:
        self.config_map: dict[str, Any] = {}
        self.node: dict[str, Any] = {"metadata": {"annotations": {}}, "spec": {}}
        self.reports = {
            "control-1": MachineReport(phase="done"),
            "worker-1": MachineReport(phase="ready", needs_drain=True),
        }
        self.content = Mock(call=lambda *_: {name: asdict(report) for name, report in self.reports.items()})

    def call(self, method: str, path: str, body: Any = None, **options: object) -> Any:
        if "/configmaps" in path:
            self.config_map = body or self.config_map
            return self.config_map
        if path.endswith("/nodes/worker-1"):
            if method == "PATCH":
                self.node["metadata"]["annotations"] |= body["metadata"]["annotations"]
                self.node["spec"] |= body["spec"]
            return self.node
        assert (method, path) == ("GET", "/api/v1/pods")
        return {"items": []}

    @property
    def rollout(self) -> Rollout:
        return Rollout.parse(json.loads(self.config_map["data"]["rollout"]))


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    cluster = Cluster()
    (tmp_path / "key").write_bytes(b"key")
    monkeypatch.setattr(paths, "HMAC_KEY", str(tmp_path / "key"))
    monkeypatch.setattr(paths, "LAST_ROLLOUT", str(tmp_path / "rollout.json"))
    package = "recipes.agent.update"
    monkeypatch.setattr(f"{package}.rollout_configmap.Identity", Mock())
    monkeypatch.setattr(f"{package}.rollout_configmap.Api", Mock(return_value=cluster))
    monkeypatch.setattr(f"{package}.coordinator.verify_manifest", Mock(return_value=MANIFEST))
    monkeypatch.setattr(f"{package}.coordinator.events", Mock())
    monkeypatch.setattr(f"{package}.key_rotation.finish_round", lambda keys: iter(()))
    config_map = RolloutConfigMap(tmp_path)
    config_map.write(STARTED)

    @contextmanager
    def connect() -> Iterator[tuple[RolloutConfigMap, Rollout | None]]:
        yield config_map, config_map.read()

    monkeypatch.setattr(command, "_connect", connect)
    return cluster


def reconcile(cluster: Cluster, times: int) -> None:
    coordinator = Coordinator("control-1", cluster.content)
    for _ in range(times):
        coordinator.reconcile()


def test_the_leader_drains_activates_and_uncordons_a_worker(cluster: Cluster) -> None:
    reconcile(cluster, 3)
    assert cluster.rollout.message == "activating the update on worker-1" and cluster.node["spec"]["unschedulable"]
    cluster.reports["worker-1"] = MachineReport(phase="done")
    reconcile(cluster, 2)
    assert cluster.rollout.message == "finished" and not cluster.node["spec"]["unschedulable"]
    assert cluster.node["metadata"]["annotations"]["nodebake.local/update"].startswith("done: update to generation 7")


def test_another_control_plane_does_not_take_over_at_once(cluster: Cluster, tmp_path: Path) -> None:
    RolloutConfigMap(tmp_path).write(replace(STARTED, leader="control-2"))
    before = cluster.rollout
    reconcile(cluster, 3)
    assert cluster.rollout == before


def test_a_forged_or_replayed_rollout_is_ignored(cluster: Cluster, tmp_path: Path) -> None:
    config_map = RolloutConfigMap(tmp_path)
    first = cluster.config_map
    reconcile(cluster, 1)
    assert config_map.read() == cluster.rollout
    cluster.config_map["data"]["rollout"] = json.dumps(asdict(replace(cluster.rollout, mode="rollback")))
    assert config_map.read() is None
    cluster.config_map = first
    assert config_map.read() is None


def test_pause_resume_and_rollback(cluster: Cluster) -> None:
    command.pause()
    reconcile(cluster, 2)
    Path(paths.LAST_ROLLOUT).write_text(cluster.config_map["data"]["rollout"])
    assert progress.as_json(progress.last_rollout())["state"] == "halted"
    assert "nodebake update resume" in progress.as_lines(progress.last_rollout())[-1]
    command.resume()
    assert cluster.rollout.is_running and cluster.rollout.attempt == 1
    command.roll_back(cluster.content)
    reconcile(cluster, 3)
    assert cluster.rollout.message == "rolling back worker-1"


def test_an_irreversible_update_is_not_rolled_back(cluster: Cluster) -> None:
    cluster.reports["control-1"] = MachineReport(phase="done", is_irreversible=True)
    with pytest.raises(UpdateError, match="a new minor version has stored data"):
        command.roll_back(cluster.content)
    assert cluster.rollout.mode == "forward"


@pytest.fixture
def bundle(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A bundle that passes the checks of the cluster, after a finished rollout."""
    RolloutConfigMap(tmp_path).write(replace(STARTED, is_finished=True))
    versions = {"kubernetes": "v1.37.1", "etcd": "v3.6.5", "runc": "v1.5.1"}
    manifest = replace(MANIFEST, generation=Generation(8), versions={**versions, "runc": "v1.5.2"})
    package = "recipes.agent.update.command"
    monkeypatch.setattr(command, "Bundle", lambda file: Mock(manifest=manifest, rounds=lambda: {"next": manifest}))
    monkeypatch.setattr(command, "_distribute", Mock())
    monkeypatch.setattr(command, "backups", Mock())
    monkeypatch.setattr(f"{package}.identity.identity", lambda system: Machine(node="control-1"))
    monkeypatch.setattr(f"{package}.rotation.read", Keys)
    monkeypatch.setattr(f"{package}.preflight.check_cluster", Mock(return_value=[]))
    monkeypatch.setattr(f"{package}.progress.follow", lambda rollout: rollout.is_running)
    monkeypatch.setattr("recipes.agent.protocol.versions.installed", lambda: versions)
    monkeypatch.setattr(paths, "ACTIVATION_STATE", str(tmp_path / "activation.json"))
    (tmp_path / "update.tar").touch()
    return tmp_path / "update.tar"


def test_a_bundle_starts_a_rollout_and_a_second_one_is_refused(cluster: Cluster, bundle: Path) -> None:
    assert command.start(bundle, cluster.content, OPTIONS)
    rollout = cluster.rollout
    assert (rollout.manifest, rollout.mode, rollout.batch_percent, rollout.timeout) == ("next", "forward", 25, 90)
    assert vars(command)["backups"].create.call_args.kwargs == {"is_before_update": True}
    with pytest.raises(UpdateError, match="is running"):
        command.start(bundle, cluster.content, OPTIONS)


def test_a_dry_run_prints_the_plan_and_restores_the_previous_rollout(
    cluster: Cluster, bundle: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert command.start(bundle, cluster.content, replace(OPTIONS, dry_run=True))
    assert cluster.rollout.manifest == "digest" and cluster.rollout.is_finished
    assert capsys.readouterr().out.splitlines()[:-1] == [
        "runc: v1.5.1 -> v1.5.2",
        "workers, updated as one canary and then in batches of 25%: worker-1",
        "drained before their update: worker-1",
        "unchanged: control-1",
    ]


def test_a_machine_that_refuses_prevents_the_start(cluster: Cluster, bundle: Path) -> None:
    cluster.reports["worker-1"] = MachineReport(phase="refused", reason="the disk is full")
    with pytest.raises(UpdateError, match="worker-1 has refused the bundle: the disk is full"):
        command.start(bundle, cluster.content, OPTIONS)
    assert cluster.rollout.manifest == "digest"
