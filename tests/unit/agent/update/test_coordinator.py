"""Test the coordinator and the operator's commands, with the real ConfigMap code and a fake API server."""

from __future__ import annotations

import json
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nodebake.agent.content import index
from nodebake.agent.host.identity import Machine
from nodebake.agent.host.system import System
from nodebake.agent.update import progress
from nodebake.agent.update.command import main as command
from nodebake.agent.update.command import plan
from nodebake.agent.update.coordinator.drain import NodeDrain
from nodebake.agent.update.coordinator.main import Coordinator
from nodebake.agent.update.coordinator.rollout_configmap import RolloutConfigMap
from nodebake.agent.update.machine.assessment import next_action
from nodebake.protocol import paths, versions
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.generation import Generation, Lineage
from nodebake.protocol.rollout import Assignment, MachineReport, Phase, Rollout, RolloutState
from nodebake.protocol.rotation import Keys
from nodebake.protocol.update_round import Target, UpdateRound

WORKER = Target("worker")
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
OPTIONS = command.Options(dry_run=False, yes=True, batch_percent=25, timeout=90, canary_time=5)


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
        if path.endswith("/pods"):
            version = "cordoned" if self.node["spec"].get("unschedulable") else "schedulable"
            return {"metadata": {"resourceVersion": version}, "items": None}
        raise AssertionError(path)

    def items(self, path: str, **options: object) -> list[object]:
        return []

    @property
    def rollout(self) -> Rollout:
        return Rollout.parse(json.loads(self.config_map["data"]["rollout"]))


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    cluster = Cluster(tmp_path)
    package = "nodebake.agent.update"
    monkeypatch.setattr(f"{package}.coordinator.rollout_configmap.Identity", Mock())
    monkeypatch.setattr(f"{package}.coordinator.rollout_configmap.Api", Mock(return_value=cluster))
    monkeypatch.setattr(f"{package}.coordinator.main.verify_manifest", Mock(return_value=MANIFEST))
    monkeypatch.setattr(f"{package}.coordinator.main.events", Mock())
    monkeypatch.setattr(f"{package}.coordinator.main.commit", cluster.commit)
    config_map = RolloutConfigMap(System(tmp_path), tmp_path)
    config_map.write(STARTED)
    return cluster


def reconcile(cluster: Cluster, times: int) -> None:
    coordinator = Coordinator(cluster.system, "control-1", cluster.content)
    for _ in range(times):
        coordinator.reconcile()


def test_the_leader_drains_activates_and_uncordons_a_worker(cluster: Cluster) -> None:
    reconcile(cluster, 3)
    assert cluster.rollout.message == "activating the update on worker-1" and cluster.node["spec"]["unschedulable"]
    cluster.reports["worker-1"] = MachineReport(phase=Phase.DONE)
    reconcile(cluster, 5)
    assert cluster.rollout.message == "finished" and not cluster.node["spec"]["unschedulable"]
    assert cluster.node["metadata"]["annotations"]["nodebake.local/update"].startswith("done: update to generation 7")


def test_a_drain_sees_every_pod_that_arrived_before_the_cordon(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    spy = Mock(wraps=cluster.call)
    monkeypatch.setattr(cluster, "call", spy)
    reconcile(cluster, 2)
    [query] = [call.kwargs["query"] for call in spy.call_args_list if call.args[1] == "/api/v1/pods"]
    assert (query["resourceVersionMatch"], query["resourceVersion"]) == ("NotOlderThan", "cordoned")


def test_the_last_message_names_what_was_not_removed(cluster: Cluster) -> None:
    cluster.reports["worker-1"] = MachineReport(phase=Phase.DONE)
    cluster.commit.run.side_effect = lambda system, rollout, manifest, warn: warn("not removed: Secret a/b") or iter(())
    reconcile(cluster, 5)
    assert cluster.rollout.message == "finished; warning: not removed: Secret a/b"


def overwrite(folder: Path, rollout: Rollout) -> None:
    config_map = RolloutConfigMap(System(folder), folder)
    config_map.read()
    config_map.write(rollout)


def test_another_control_plane_takes_over_only_after_a_while(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    overwrite(tmp_path, replace(STARTED, leader="control-2"))
    before = cluster.rollout
    reconcile(cluster, 3)
    assert cluster.rollout == before
    monkeypatch.setattr("nodebake.agent.update.coordinator.main._TAKEOVER_S", -1)
    reconcile(cluster, 1)
    assert cluster.rollout.leader == "control-1"


def pass_deadline_of_objects(cluster: Cluster, folder: Path, rollout: Rollout, unapplied: str) -> None:
    cluster.reports["worker-1"] = MachineReport(phase=Phase.DONE)
    cluster.commit.unapplied_objects.return_value = unapplied
    overwrite(folder, replace(rollout, state=RolloutState.VERIFYING, waited=61))
    reconcile(cluster, 1)
    assert cluster.rollout.state == RolloutState.PAUSED


def test_a_refused_object_delays_no_revocation_and_needs_its_own_force(cluster: Cluster, tmp_path: Path) -> None:
    forced_drain = replace(STARTED, blocked_drains=("worker-1",), is_forced=True)
    pass_deadline_of_objects(cluster, tmp_path, forced_drain, "refused")
    assert cluster.rollout.message.endswith("sudo nodebake update resume --force")
    cluster.commit.revoke.assert_called_once()
    command.resume(cluster.system, force=True)
    assert not cluster.rollout.blocked_drains
    reconcile(cluster, 4)
    cluster.commit.run.assert_called_once()
    assert cluster.rollout.state == RolloutState.FINISHED and not cluster.rollout.has_blocked_objects


@pytest.mark.parametrize("unapplied", ["not tried", "refused"])
def test_force_skips_neither_the_controller_nor_a_node_with_old_keys(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, unapplied: str
) -> None:
    blocker = "old keys" if unapplied == "refused" else ""
    monkeypatch.setattr("nodebake.agent.update.coordinator.key_rotation.blocker", Mock(return_value=blocker))
    pass_deadline_of_objects(cluster, tmp_path, replace(STARTED, has_blocked_objects=True, is_forced=True), unapplied)
    assert cluster.rollout.message.endswith(blocker or unapplied)
    assert cluster.commit.revoke.called == (unapplied == "refused")


def test_the_irreversible_steps_wait_for_all_machines_and_all_objects(cluster: Cluster) -> None:
    cluster.commit.unapplied_objects.return_value = "an object is refused"
    reconcile(cluster, 3)
    cluster.reports["worker-1"] = MachineReport(phase=Phase.FAILED, reason="not healthy")
    reconcile(cluster, 5)
    assert (cluster.rollout.state, cluster.rollout.provisional_generation) == (RolloutState.PAUSED, 7)
    command.resume(cluster.system, force=False)
    cluster.reports["worker-1"] = MachineReport(phase=Phase.DONE)
    reconcile(cluster, 5)
    assert (cluster.rollout.state, cluster.rollout.message) == (RolloutState.VERIFYING, "an object is refused")
    cluster.commit.run.assert_not_called()
    cluster.commit.unapplied_objects.return_value = ""
    reconcile(cluster, 2)
    cluster.commit.run.assert_called_once()
    assert (cluster.rollout.state, cluster.rollout.provisional_generation) == (RolloutState.FINISHED, 0)


@pytest.mark.parametrize("state", [RolloutState.UPDATING, RolloutState.ROLLING_BACK])
def test_a_restored_or_replayed_rollout_is_aborted_also_after_a_reboot(
    cluster: Cluster, tmp_path: Path, state: RolloutState
) -> None:
    overwrite(tmp_path, replace(STARTED, state=state))
    reconcile(cluster, 2)
    backup = cluster.config_map
    command.pause(cluster.system)
    progress.store(cluster.system, cluster.rollout)
    cluster.system.path(paths.LAST_ROLLOUT).unlink()  # it is in memory
    cluster.config_map = backup
    assert cluster.rollout.is_running and cluster.node["spec"]["unschedulable"]
    reconcile(cluster, 1)
    assert cluster.rollout.state == RolloutState.ABORTED and not cluster.rollout.is_running
    assert not cluster.node["spec"]["unschedulable"]


def test_a_rollout_ends_if_the_restored_backup_is_older_than_any_rollout(cluster: Cluster, tmp_path: Path) -> None:
    progress.store(cluster.system, cluster.rollout)
    cluster.config_map = {}
    reconcile(cluster, 1)
    assert cluster.rollout.state == RolloutState.ABORTED


def test_after_a_total_loss_workers_obey_new_orders_but_no_restored_ones(cluster: Cluster, tmp_path: Path) -> None:
    reboot = replace(STARTED, is_reboot=True, assignments={"worker-1": Assignment.ACTIVATE})
    backup = cluster.config_map
    for _ in range(20):
        overwrite(tmp_path, replace(reboot, started=1000.0))
    seen_by_worker = cluster.rollout.sequence
    cluster.config_map = backup
    overwrite(tmp_path, reboot)
    assert not next_action(cluster.rollout, "worker-1", Phase.READY, seen_by_worker)
    overwrite(tmp_path, replace(reboot, started=2000.0))
    assert next_action(cluster.rollout, "worker-1", Phase.READY, seen_by_worker)


def test_a_rollout_without_its_bundle_pauses_at_the_deadline(cluster: Cluster, tmp_path: Path) -> None:
    cluster.content.send.side_effect = OSError("no such blob")
    overwrite(tmp_path, replace(STARTED, waited=61))
    reconcile(cluster, 1)
    assert cluster.rollout.state == RolloutState.PAUSED and "no such blob" in cluster.rollout.message


@pytest.mark.parametrize("state", RolloutState)
def test_abort_ends_a_rollout_in_every_state_without_a_coordinator(
    cluster: Cluster, tmp_path: Path, state: RolloutState
) -> None:
    reconcile(cluster, 2)
    overwrite(tmp_path, replace(cluster.rollout, state=state))
    command.abort(cluster.system)
    assert cluster.rollout.state == RolloutState.ABORTED and not cluster.rollout.is_active
    assert not cluster.node["spec"]["unschedulable"]


def test_an_abort_during_a_step_of_the_leader_leaves_no_node_cordoned(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def abort_and_drain(api: Any, name: str) -> NodeDrain:
        command.abort(cluster.system)
        return NodeDrain(api, name)

    coordinator = Coordinator(cluster.system, "control-1", cluster.content)
    coordinator.reconcile()
    with monkeypatch.context() as patch:
        patch.setattr("nodebake.agent.update.coordinator.drain.NodeDrain", abort_and_drain)
        patch.setattr(coordinator._config_map, "write", Mock(return_value=None))  # the abort was faster
        coordinator.reconcile()
    assert cluster.node["spec"]["unschedulable"] and not cluster.rollout.is_active
    coordinator.reconcile()
    assert not cluster.node["spec"]["unschedulable"]


def test_pause_resume_and_rollback(cluster: Cluster) -> None:
    command.pause(cluster.system)
    reconcile(cluster, 2)
    progress.store(cluster.system, cluster.rollout)
    assert progress.as_json(cluster.system, progress.last_rollout(cluster.system))["state"] == "paused"
    assert "nodebake update resume" in progress.as_lines(cluster.system, progress.last_rollout(cluster.system))[-1]
    with pytest.raises(UpdateError, match="no drain has passed its deadline"):
        command.resume(cluster.system, force=True)
    command.resume(cluster.system, force=False)
    assert cluster.rollout.is_running and cluster.rollout.attempt == 1
    with pytest.raises(UpdateError, match=r'in the state "updating".*update pause\|rollback\|abort'):
        command.resume(cluster.system, force=False)
    command.roll_back(cluster.system, cluster.content)
    reconcile(cluster, 3)
    assert cluster.rollout.message == "rolling back worker-1"


def test_a_rollback_withdraws_the_bundle_until_it_is_stored_again(cluster: Cluster) -> None:
    content = Mock(wraps=cluster.content)
    command.roll_back(cluster.system, content)
    _, path, [digest] = content.call.call_args.args
    entries = {path.removeprefix("/entries/"): index.Entry(2, digest, {}), index.OFFERED: index.Entry(1, "other", {})}
    entries[index.FINISHED] = index.Entry(1, STARTED.manifest, {})
    assert index.bundles_for_catch_up(entries) == {index.OFFERED: "other"}
    entries[index.FINISHED] = index.Entry(3, STARTED.manifest, {})
    assert index.FINISHED in index.bundles_for_catch_up(entries)


def test_an_irreversible_update_is_not_rolled_back(cluster: Cluster) -> None:
    cluster.reports["control-1"] = MachineReport(phase=Phase.DONE, is_irreversible=True)
    with pytest.raises(UpdateError, match="a new minor version has stored data"):
        command.roll_back(cluster.system, cluster.content)
    assert cluster.rollout.state == RolloutState.UPDATING


@pytest.fixture
def bundle(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A bundle that passes the checks of the cluster, after a finished rollout."""
    overwrite(tmp_path, replace(STARTED, state=RolloutState.FINISHED))
    installed = {"kubernetes": "v1.37.1", "etcd": "v3.6.5", "runc": "v1.5.1"}
    manifest = replace(MANIFEST, lineage=Lineage(Generation(8)), versions={**installed, "runc": "v1.5.2"})
    package = "nodebake.agent.update.command.main"
    monkeypatch.setattr(command, "Bundle", lambda *_: Mock(manifest=manifest, rounds=lambda: {"next": manifest}))
    monkeypatch.setattr(command, "FastForward", lambda *_: Mock(id_to_type="", plan=Mock(return_value=[])))
    monkeypatch.setattr(command, "_distribute", Mock())
    cluster.content.stored_blobs.return_value = set()
    removals = Mock(lines=["deleted: Secret shop/login"], announced={"Secret shop/login": "uid"}, revision=5)
    monkeypatch.setattr(f"{package}.removal_plan.create", Mock(return_value=removals))
    monkeypatch.setattr(command, "backups", Mock())
    monkeypatch.setattr(f"{package}.identity.identity", lambda system: Machine(node="control-1"))
    cluster.system.path(paths.KEY_STATE).write_text(json.dumps(Keys()._asdict()))
    monkeypatch.setattr(f"{package}.preflight.check_cluster", Mock(return_value=[]))
    monkeypatch.setattr(f"{package}.progress.follow", lambda system, rollout: rollout.is_running)
    cluster.system.path(paths.VERSIONS).write_text(json.dumps(installed))
    (tmp_path / "update.tar").touch()
    return tmp_path / "update.tar"


def test_a_bundle_starts_a_rollout_and_a_second_one_is_refused(cluster: Cluster, bundle: Path) -> None:
    assert command.start(cluster.system, bundle, cluster.content, OPTIONS)
    rollout = cluster.rollout
    assert (rollout.manifest, rollout.state, rollout.batch_percent, rollout.timeout) == (
        "next",
        RolloutState.UPDATING,
        25,
        90,
    )
    assert (rollout.consent, rollout.consent_revision) == ({"Secret shop/login": "uid"}, 5)
    assert vars(command)["backups"].create.call_args.kwargs == {"is_before_update": True}
    with pytest.raises(UpdateError, match="is running"):
        command.start(cluster.system, bundle, cluster.content, OPTIONS)


def test_a_dry_run_prints_the_plan_and_restores_the_previous_rollout(
    cluster: Cluster, bundle: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert command.start(cluster.system, bundle, cluster.content, replace(OPTIONS, dry_run=True))
    assert cluster.rollout.manifest == "digest" and cluster.rollout.state == RolloutState.FINISHED
    assert capsys.readouterr().out.splitlines()[:-1] == [
        "runc: v1.5.1 -> v1.5.2",
        "workers, updated as one canary per kind of change and then in batches of 25%: worker-1",
        "drained before their update: worker-1",
        "unchanged: control-1",
        "deleted: Secret shop/login",
    ]


def test_a_machine_that_refuses_prevents_the_start(cluster: Cluster, bundle: Path) -> None:
    cluster.reports["worker-1"] = MachineReport(phase=Phase.REFUSED, reason="the disk is full")
    with pytest.raises(UpdateError, match="worker-1 has refused the bundle: the disk is full"):
        command.start(cluster.system, bundle, cluster.content, OPTIONS)
    assert cluster.rollout.manifest == "digest"


def test_the_plan_for_one_machine_announces_no_drain(cluster: Cluster, bundle: Path) -> None:
    installed = versions.installed(cluster.system.path(paths.VERSIONS))
    manifest = replace(MANIFEST, versions=installed, machines={"control-1": MACHINES["control-1"]})
    reports = {"control-1": MachineReport(phase=Phase.READY, needs_drain=True, impact="restarts kubelet")}
    assert plan.describe(cluster.system, [manifest], reports, 10, []) == [
        "updated one at a time: control-1",
        "control-1: restarts kubelet",
    ]


def test_a_reboot_needs_no_bundle_and_commits_nothing(
    cluster: Cluster, bundle: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("nodebake.agent.update.command.machine_list.read", lambda system: MANIFEST)
    cluster.content.send.return_value = MANIFEST.as_manifest().encode()
    cluster.reports = dict.fromkeys(MACHINES, MachineReport(phase=Phase.READY, needs_drain=True, needs_reboot=True))
    assert command.reboot(cluster.system, cluster.content, OPTIONS)
    assert "warning: the Kubernetes API is down during the restart of control-1" in capsys.readouterr().out
    with pytest.raises(UpdateError, match="the restart of all machines has not finished"):
        command.reboot(cluster.system, cluster.content, OPTIONS)
    with pytest.raises(UpdateError, match="only restarts the machines"):
        command.roll_back(cluster.system, cluster.content)
    cluster.reports["control-1"] = MachineReport(phase=Phase.DONE)
    reconcile(cluster, 3)
    assert cluster.rollout.message == "restarting worker-1" and cluster.node["spec"]["unschedulable"]
    assert cluster.rollout.deadline > cluster.rollout.longest_silence > 2 * 600, "the firmware may run twice"
    cluster.reports["worker-1"] = MachineReport(phase=Phase.DONE)
    reconcile(cluster, 5)
    assert (cluster.rollout.message, cluster.rollout.consent) == ("finished", {})
    cluster.commit.run.assert_not_called()


@pytest.mark.parametrize("is_aborted", [False, True])
@pytest.mark.parametrize("state", [RolloutState.FINISHED, RolloutState.ROLLED_BACK])
def test_a_worker_that_was_off_gets_the_last_rollout_after_two_reboots(
    cluster: Cluster, bundle: Path, monkeypatch: pytest.MonkeyPatch, state: RolloutState, is_aborted: bool
) -> None:
    monkeypatch.setattr("nodebake.agent.update.command.machine_list.read", lambda system: MANIFEST)
    clock = Mock(monotonic=Mock(return_value=0))
    monkeypatch.setattr("nodebake.agent.update.coordinator.main.time", clock)
    cluster.content.send.return_value = MANIFEST.as_manifest().encode()
    cluster.reports["worker-1"] = MachineReport(phase=Phase.OFFLINE)
    overwrite(bundle.parent, replace(STARTED, state=state, counts={"done": 1, "offline": 1}))
    coordinator = Coordinator(cluster.system, "control-1", cluster.content)
    for _ in range(2):
        command.reboot(cluster.system, cluster.content, OPTIONS)
        if is_aborted:
            command.abort(cluster.system)
        coordinator.reconcile()
        coordinator.reconcile()
        assert cluster.rollout.is_reboot and not cluster.rollout.is_active
    result = cluster.rollout.message
    clock.monotonic.return_value = 61
    coordinator.reconcile()
    assert (cluster.rollout.manifest, cluster.rollout.state) == (STARTED.manifest, state)
    assert cluster.rollout.message.endswith(result)
    cluster.reports["worker-1"] = MachineReport(phase=Phase.READY)
    reconcile(cluster, 2)
    assert cluster.rollout.assignments == {"worker-1": "activate"}


def test_an_old_copy_of_a_reboot_brings_no_rollout_back(cluster: Cluster, tmp_path: Path) -> None:
    overwrite(tmp_path, replace(STARTED, is_reboot=True, suspended=STARTED))
    progress.store(cluster.system, replace(STARTED, sequence=cluster.rollout.sequence + 1))
    RolloutConfigMap(cluster.system, tmp_path).read()
    assert cluster.rollout.suspended is None
