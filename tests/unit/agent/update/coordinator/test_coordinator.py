"""Test the coordinator and the operator's commands, with the real ConfigMap code and a fake API server."""

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nodebake.agent.host import last_rollout
from nodebake.agent.update import progress
from nodebake.agent.update.command import control
from nodebake.agent.update.coordinator.drain import NodeDrain
from nodebake.agent.update.coordinator.main import Coordinator
from nodebake.agent.update.machine.assessment import next_action
from nodebake.protocol import paths
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.updates.rollout import Assignment, MachineReport, Phase, Rollout, RolloutState
from tests.support.updates.coordinator import STARTED, Cluster, overwrite, reconcile


def test_the_leader_drains_activates_and_uncordons_a_worker(cluster: Cluster) -> None:
    reconcile(cluster, 3)
    assert cluster.rollout.message == "activating the update on worker-1" and cluster.node["spec"]["unschedulable"]
    cluster.reports["worker-1"] = MachineReport(phase=Phase.DONE)
    reconcile(cluster, 5)
    assert cluster.rollout.message == "finished" and not cluster.node["spec"]["unschedulable"]
    assert cluster.node["metadata"]["annotations"]["nodebake.local/update"].startswith("done: update to generation 7")


@pytest.mark.parametrize("is_forced", [False, True])
def test_a_drain_waits_for_a_running_hook_unless_it_is_forced(
    cluster: Cluster, tmp_path: Path, *, is_forced: bool
) -> None:
    overwrite(tmp_path, replace(STARTED, blocked_drains=("worker-1",), is_forced=is_forced))
    cluster.commit.running_hook.return_value = "Job shop/migrate"
    reconcile(cluster, 3)
    if not is_forced:
        assert cluster.rollout.message == "draining worker-1: waiting until the hook Job shop/migrate has ended"
        cluster.commit.running_hook.return_value = ""
        reconcile(cluster, 1)
    assert cluster.rollout.message == "activating the update on worker-1"


def test_a_drain_sees_every_pod_that_arrived_before_the_cordon(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    spy = Mock(wraps=cluster.call)
    monkeypatch.setattr(cluster, "call", spy)
    reconcile(cluster, 2)
    [_, query] = [call.kwargs["query"] for call in spy.call_args_list if call.args[1] == "/api/v1/pods"]
    assert (query["resourceVersionMatch"], query["resourceVersion"]) == ("NotOlderThan", "cordoned")


def test_the_last_message_names_what_was_not_removed(cluster: Cluster) -> None:
    cluster.reports["worker-1"] = MachineReport(phase=Phase.DONE)
    cluster.commit.run.side_effect = lambda system, rollout, manifest, warn: warn("not removed: Secret a/b") or iter(())
    reconcile(cluster, 5)
    assert cluster.rollout.message == "finished; warning: not removed: Secret a/b"


def test_another_control_plane_takes_over_only_after_a_while(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    overwrite(tmp_path, replace(STARTED, leader="control-2"))
    before = cluster.rollout
    reconcile(cluster, 3)
    assert cluster.rollout == before
    monkeypatch.setattr("nodebake.agent.update.coordinator.main.TAKEOVER_S", -1)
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
    control.resume(cluster.system, force=True)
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
    control.resume(cluster.system, force=False)
    cluster.reports["worker-1"] = MachineReport(phase=Phase.DONE)
    reconcile(cluster, 5)
    assert (cluster.rollout.state, cluster.rollout.message) == (RolloutState.VERIFYING, "an object is refused")
    cluster.commit.run.assert_not_called()
    cluster.commit.unapplied_objects.return_value = ""
    reconcile(cluster, 2)
    cluster.commit.run.assert_called_once()
    assert (cluster.rollout.state, cluster.rollout.provisional_generation) == (RolloutState.FINISHED, 0)


@pytest.mark.parametrize("is_rollback", [False, True])
def test_a_restored_or_replayed_rollout_is_aborted_also_after_a_reboot(
    cluster: Cluster, tmp_path: Path, is_rollback: bool
) -> None:
    overwrite(tmp_path, replace(STARTED, is_rollback=is_rollback))
    reconcile(cluster, 2)
    backup = cluster.config_map
    control.pause(cluster.system)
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


@pytest.mark.parametrize("state", sorted(set(RolloutState) - {RolloutState.OFFERED}))
def test_abort_ends_a_rollout_in_every_state_without_a_coordinator(
    cluster: Cluster, tmp_path: Path, state: RolloutState
) -> None:
    reconcile(cluster, 2)
    overwrite(tmp_path, replace(cluster.rollout, state=state))
    control.abort(cluster.system)
    assert cluster.rollout.state == RolloutState.ABORTED and not cluster.rollout.is_active
    assert not cluster.node["spec"]["unschedulable"]


def test_an_abort_during_a_step_of_the_leader_leaves_no_node_cordoned(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def abort_and_drain(system: Any, api: Any, name: str) -> NodeDrain:
        control.abort(cluster.system)
        return NodeDrain(system, api, name)

    coordinator = Coordinator(cluster.system, "control-1", cluster.content)
    coordinator.reconcile()
    with monkeypatch.context() as patch:
        patch.setattr("nodebake.agent.update.coordinator.drain.NodeDrain", abort_and_drain)
        patch.setattr(coordinator._config_map, "write", Mock(return_value=None))  # the abort was faster
        coordinator.reconcile()
    assert cluster.node["spec"]["unschedulable"] and not cluster.rollout.is_active
    coordinator.reconcile()
    assert not cluster.node["spec"]["unschedulable"]


def test_pause_and_resume(cluster: Cluster) -> None:
    control.pause(cluster.system)
    reconcile(cluster, 2)
    progress.store(cluster.system, cluster.rollout)
    assert progress.as_json(cluster.system, last_rollout.read(cluster.system))["state"] == "paused"
    assert "nodebake update resume" in progress.as_lines(cluster.system, last_rollout.read(cluster.system))[-1]
    with pytest.raises(UpdateError, match="no drain has passed its deadline"):
        control.resume(cluster.system, force=True)
    control.resume(cluster.system, force=False)
    assert cluster.rollout.is_running and cluster.rollout.attempt == 1
    with pytest.raises(UpdateError, match=r'in the state "updating".*pause` or `sudo nodebake update abort'):
        control.resume(cluster.system, force=False)
