"""Test the decisions of the follower and the activation, on a worker whose files are in a temporary folder."""

import hashlib
import json
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.content.client import ContentError
from nodebake.agent.host import generations
from nodebake.agent.host.identity import Machine
from nodebake.agent.install import entry, generation_record
from nodebake.agent.install.artifact import Reason
from nodebake.agent.install.store import generation_store, kept_downloads
from nodebake.agent.update import progress
from nodebake.agent.update.machine import activation
from nodebake.agent.update.machine.follower import Follower
from nodebake.agent.update.machine.prepare import check_ancestry, download
from nodebake.agent.update.machine.probe import HealthProblem
from nodebake.protocol import paths
from nodebake.protocol.errors import InstallError, UpdateError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.machine.restarts import Impact
from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.generation_record import GenerationRecord
from nodebake.protocol.updates.rollout import Assignment, MachineReport, Phase, Rollout, RolloutState
from nodebake.protocol.updates.rotation import CA, Keys, RotationStep
from nodebake.protocol.updates.target import Build
from tests.support.updates.follower import ASSIGNED, MANIFEST, ROLLBACK, UPDATE, VERSIONS, WAITING, Worker
from tests.support.updates.generations import FIRST, FORK, NEWEST, REKEYED, child


@pytest.mark.parametrize("rollout", [WAITING, replace(WAITING, assignments={"worker-1": Assignment.DRAIN})])
def test_a_prepared_machine_waits_for_its_assignment(worker: Worker, rollout: Rollout) -> None:
    assert worker.act(rollout) == MachineReport(phase=Phase.READY, impact="restarts kubelet")
    assert activation.load(worker.system) == activation.Activation()


@pytest.mark.parametrize("release", ["new", "old"], ids=["payload", "settings"])
def test_an_assigned_machine_is_updated_and_can_be_rolled_back(worker: Worker, release: str) -> None:
    worker.new_release = release
    assert worker.act(ASSIGNED).phase == Phase.ACTIVATING
    assert activation.load(worker.system).new_node_files_digest == "new-files"
    activation.carry_out(worker.system)
    assert worker.act(ASSIGNED).phase == Phase.DONE
    assert worker.act(ROLLBACK).phase == Phase.ACTIVATING
    activation.carry_out(worker.system)
    assert worker.act(ROLLBACK).phase == Phase.DONE
    assert worker.installations == [Reason.UPDATE, Reason.ROLLBACK]


@pytest.mark.parametrize(("generation", "phase"), [(7, Phase.ACTIVATING), (8, Phase.DONE)])
def test_a_rollback_undoes_no_earlier_update(worker: Worker, generation: int, phase: Phase) -> None:
    """Generation 7 was applied a second time, or generation 8 has changed only the control planes."""
    worker.act(ASSIGNED)
    activation.carry_out(worker.system)
    target = replace(UPDATE, build=Build(Generation(generation - 1)), confirmed=Build(Generation(generation), "digest"))
    rollback = replace(ROLLBACK, generation=generation, target=replace(target, sequence=2000))
    assert worker.act(rollback, replace(MANIFEST, lineage=Lineage(Generation(generation)))).phase == phase


def test_an_unhealthy_machine_rolls_back_by_itself_and_tries_again_only_in_the_next_attempt(worker: Worker) -> None:
    worker.unhealthy_release = "new"
    worker.act(ASSIGNED)
    activation.carry_out(worker.system)
    report = worker.act(ASSIGNED)
    assert report.phase == Phase.FAILED and "the kubelet is down. The machine was rolled back" in report.reason
    assert worker.installations == [Reason.UPDATE, Reason.REVERT]
    assert worker.act(replace(ASSIGNED, attempt=1)).phase == Phase.ACTIVATING


def test_the_report_says_why_an_installation_has_stopped(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    """A problem that the machine has afterwards is not the cause."""
    error = InstallError(ExitCode.NETWORK_CHANGE, "the new network settings cut the machine off", "")
    monkeypatch.setattr(entry, "activate", Mock(side_effect=[error, None]))
    worker.unhealthy_release = "old"
    worker.act(ASSIGNED)
    activation.carry_out(worker.system)
    assert "the new network settings cut the machine off" in worker.act(ASSIGNED).reason


def test_a_defect_of_the_agent_ends_the_activation(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the program crashed instead, systemd would repeat the installation for ever."""
    monkeypatch.setattr(entry, "activate", Mock(side_effect=KeyError("role")))
    worker.act(ASSIGNED)
    activation.carry_out(worker.system)
    report = worker.act(ASSIGNED)
    assert report.phase == Phase.FAILED
    assert report.reason.startswith("unexpected error: KeyError('role'). The automatic rollback also failed")


def test_the_old_keys_stay_for_as_long_as_a_power_failure_would_repeat_the_rollback(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    phases = []
    monkeypatch.setattr(generation_store, "confirm", lambda _: phases.append(activation.load(worker.system).phase))
    worker.unhealthy_release = "new"
    worker.act(ASSIGNED)
    activation.carry_out(worker.system)
    assert phases == [activation.ActivationPhase.FAILED]


def test_a_change_by_hand_stands_until_the_next_plan(worker: Worker) -> None:
    worker.act(WAITING)
    generations.hold(worker.system)
    assert worker.act(ASSIGNED).phase == worker.act(replace(ASSIGNED, attempt=1)).phase == Phase.SKIPPED
    assert worker.act(replace(ASSIGNED, target=UPDATE.moved_to(UPDATE.build, 0))).phase == Phase.ACTIVATING


@pytest.mark.parametrize(
    ("iso", "phase"),
    [
        pytest.param(FIRST, Phase.ACTIVATING, id="old"),
        pytest.param(FORK, Phase.ACTIVATING, id="fork"),
        pytest.param(child(NEWEST, 8), Phase.DONE, id="later"),
    ],
)
def test_only_a_machine_from_a_later_iso_runs_as_it_was_installed(worker: Worker, iso: Head, phase: Phase) -> None:
    worker.set_installed("other")
    worker.write(paths.GENERATION, iso.to_json())
    assert worker.act(ASSIGNED, replace(MANIFEST, lineage=NEWEST.lineage)).phase == phase


@pytest.mark.parametrize("other", [REKEYED, FORK], ids=["ancestor", "fork"])
def test_only_a_started_rollout_makes_a_machine_refuse_other_updates(worker: Worker, other: Head) -> None:
    worker.set_installed("new")
    worker.write(paths.GENERATION, FIRST.to_json())
    manifest = replace(MANIFEST, lineage=NEWEST.lineage)
    for state in (RolloutState.OFFERED, RolloutState.ABORTED):  # a dry run
        worker.act(replace(WAITING, state=state), manifest)
    check_ancestry(worker.system, replace(MANIFEST, lineage=other.lineage))
    worker.act(WAITING, manifest)
    with pytest.raises(UpdateError, match="git pull"):
        check_ancestry(worker.system, replace(MANIFEST, lineage=other.lineage))


def test_the_report_asks_for_the_drain_that_the_preparation_has_found(worker: Worker) -> None:
    worker.impact = Impact(["containerd.service"], needs_drain=True)
    assert worker.act(WAITING).needs_drain


def test_a_changed_file_of_the_host_is_tried_like_a_restart(worker: Worker) -> None:
    worker.impact = Impact(host_files=["/etc/hosts"], host_digest="1a")
    report = worker.act(WAITING)
    assert not report.restarts_nothing and report.impact == "restarts nothing; changes (variant 1a) /etc/hosts"


def test_an_update_that_restarts_nothing_needs_no_probe_pod_and_no_wait(worker: Worker) -> None:
    worker.impact = Impact()
    assert worker.act(WAITING).restarts_nothing
    worker.act(ASSIGNED)
    activation.carry_out(worker.system)
    assert worker.act(ASSIGNED).phase == Phase.DONE and worker.clock.now == 0
    worker.probe.check.assert_not_called()


def test_a_rollback_of_settings_that_first_boot_has_completed_is_not_repeated(worker: Worker) -> None:
    """A second rollback would return to the newer settings."""
    worker.new_release = "old"
    worker.act(ASSIGNED)
    activation.carry_out(worker.system)
    worker.act(ROLLBACK)
    worker.set_installed("old")
    activation.carry_out(worker.system)
    assert worker.installations == [Reason.UPDATE]


def test_a_node_renews_its_credentials_when_new_keys_are_in_use(worker: Worker) -> None:
    worker.set_installed("new")
    manifest = replace(MANIFEST, keys=Keys(["first"], [CA], RotationStep.USE))
    assert worker.act(WAITING, manifest).phase == Phase.STALE
    assert worker.act(replace(WAITING, assignments={"worker-1": Assignment.RENEW}), manifest).phase == Phase.ACTIVATING
    assert (activation.load(worker.system).action, activation.load(worker.system).renewed_keys) == (
        activation.Action.RENEW,
        manifest.keys.number,
    )


@pytest.mark.parametrize(
    ("is_local", "installations"), [(True, [Reason.UPDATE, Reason.REVERT]), (False, [Reason.UPDATE])]
)
def test_a_missing_probe_pod_causes_a_rollback_only_if_the_machine_is_the_cause(
    worker: Worker, is_local: bool, installations: list[Reason]
) -> None:
    worker.probe.check.return_value = HealthProblem("the probe pod is missing", is_local)
    worker.act(ASSIGNED)
    activation.carry_out(worker.system)
    report = worker.act(ASSIGNED)
    assert report.phase == Phase.FAILED and "the probe pod is missing" in report.reason
    assert worker.installations == installations
    worker.probe.close.assert_called_once()


@pytest.mark.parametrize(("canary", "phase"), [("worker-1", Phase.FAILED), ("worker-2", Phase.DONE)])
def test_the_canary_has_to_stay_healthy_for_longer(worker: Worker, canary: str, phase: Phase) -> None:
    worker.probe.check.side_effect = lambda: HealthProblem("not Ready") if worker.clock.now > 100 else None
    rollout = replace(ASSIGNED, canary=canary, canary_time=120)
    worker.act(rollout)
    activation.carry_out(worker.system)
    assert worker.act(rollout).phase == phase


def test_an_old_order_to_roll_back_does_not_run_after_a_reboot(worker: Worker) -> None:
    old_order = replace(ROLLBACK, sequence=5)
    later = replace(ASSIGNED, sequence=9)
    progress.store(worker.system, later)
    worker.act(later)
    activation.carry_out(worker.system)
    worker.system.path(paths.LAST_ROLLOUT).unlink()  # it is in memory
    progress.store(worker.system, old_order)
    assert worker.act(old_order).phase == Phase.READY
    assert worker.act(replace(old_order, sequence=10)).phase == Phase.ACTIVATING


@pytest.mark.parametrize("text", ["", "{", "[]", "{}", '{"action": "update", "phase": "other"}'])
def test_a_damaged_record_of_the_last_activation_is_not_taken_for_none(worker: Worker, text: str) -> None:
    worker.write(paths.ACTIVATION_STATE, text)
    with pytest.raises(UnreadableRecord, match=r"activation.json: .*sudo rm"):
        worker.act(ASSIGNED)


@pytest.mark.parametrize(("version", "is_rolled_back"), [("3.5", True), ("3.6", False), ("", False)])
def test_a_new_minor_version_of_etcd_is_rolled_back_only_if_etcd_proves_that_safe(
    worker: Worker, monkeypatch: pytest.MonkeyPatch, version: str, is_rolled_back: bool
) -> None:
    metrics = f'etcd_cluster_version{{cluster_version="{version}"}} 1' if version else ""
    monkeypatch.setattr("nodebake.agent.etcd.client.metrics", lambda: metrics)
    worker.system.path(f"{paths.ETCD_MEMBER_DATA}/wal").mkdir(parents=True)
    worker.write(paths.VERSIONS, json.dumps({**VERSIONS, "etcd": "v3.5.9"}))
    worker.unhealthy_release = "new"
    worker.act(ASSIGNED)
    activation.carry_out(worker.system)
    assert (Reason.REVERT in worker.installations) == is_rolled_back


def test_a_file_comes_from_the_control_plane_that_already_serves_the_update() -> None:
    lagging = [Mock(address="192.0.2.1", send=Mock(return_value=b"previous")) for _ in range(50)]
    current = Mock(send=Mock(return_value=b"next"))
    digest = hashlib.sha256(b"next").hexdigest()
    assert download([*lagging, current], "/update/files/worker-1", digest) == b"next"
    with pytest.raises(ContentError, match=r"192\.0\.2\.1 still serves another update"):
        download(lagging, "/update/files/worker-1", digest)


def test_downloads_are_kept_only_until_their_activation(worker: Worker) -> None:
    kept_downloads.record(worker.system, ["digest"])
    worker.act(WAITING)
    assert kept_downloads.read(worker.system)
    worker.act(ASSIGNED)
    assert not kept_downloads.read(worker.system)


def test_a_control_plane_follows_only_a_target_from_etcd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    system = Worker(tmp_path).system
    follower = Follower(system, Machine(node="worker-1", role="control-plane"), Mock())
    answer = generation_record.Answer(Mock(), GenerationRecord(generations.highest(system), UPDATE), "1", "")
    monkeypatch.setattr(generation_record, "ask_etcd", Mock(return_value=answer))
    with pytest.raises(ContentError, match="etcd confirms"):
        follower.act(ROLLBACK, MANIFEST, [])
    assert generations.record(system).target == UPDATE
