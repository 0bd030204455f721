"""An update keeps the data of the claims that it may change."""

import io
import json
import subprocess
import time
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.backup.hold_owner import Hold, Owner
from nodebake.agent.host import generations
from nodebake.agent.update.command import control, image_plan, node_files
from nodebake.agent.update.command import main as command
from nodebake.agent.update.command.claims import save_data, volume_plan
from nodebake.agent.update.command.claims.earlier_data import EarlierData
from nodebake.agent.update.coordinator import data_saver, transitions
from nodebake.agent.update.coordinator.main import Coordinator
from nodebake.protocol import paths
from nodebake.protocol.backups.claims import Method
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.types import Json
from nodebake.protocol.updates import facts
from nodebake.protocol.updates.facts import DENIED, LOGINS, Facts, Topic
from nodebake.protocol.updates.rollout import MachineReport, Phase, RolloutState
from nodebake.protocol.updates.rotation import CA, Keys, RotationStep
from tests.support.backup.claim_data import ClaimData, claim
from tests.support.updates.coordinator import MACHINES, Cluster, reconcile
from tests.support.updates.generations import FIRST, REKEYED, child
from tests.support.updates.plans import Site

Output = pytest.CaptureFixture[str]
SECOND = child(FIRST, 2)
THIRD = child(SECOND, 3)


@pytest.fixture
def site(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Site:
    return Site(cluster, monkeypatch)


@pytest.fixture
def data(site: Site, monkeypatch: pytest.MonkeyPatch) -> ClaimData:
    return ClaimData(site, monkeypatch)


@pytest.fixture
def target(data: ClaimData) -> ClaimData:
    data.add_target()
    return data


def test_only_the_claims_of_changed_namespaces_are_copied(site: Site, target: ClaimData, capsys: Output) -> None:
    site.update(SECOND, dry_run=True)
    assert "copied first, with its application's command: shop/db-0\n" in capsys.readouterr().out
    assert target.saved == []
    site.finish(SECOND)
    assert target.saved == [("shop/db-0", 2)] and site.records[1]["shop/db-0"]["id"] == "copy1"
    site.objects.namespaces = set()
    site.finish(THIRD)
    assert len(target.saved) == 1


def test_new_content_under_a_tag_counts_as_a_change(
    site: Site, target: ClaimData, monkeypatch: pytest.MonkeyPatch, capsys: Output
) -> None:
    site.objects.namespaces = set()
    monkeypatch.setattr(image_plan, "create", lambda *_: image_plan.ImagePlan({}, [], frozenset({"blog"})))
    site.update(SECOND)
    reconcile(site.cluster, 1)
    assert target.saved == [("blog/files", 2)] and not site.cluster.rollout.assignments
    reconcile(site.cluster, 1)
    assert site.cluster.rollout.assignments, "the machines follow"
    assert "with a short pause if its files keep changing: blog/files" in capsys.readouterr().out


def test_uncovered_claims_are_named_and_stop_nothing(site: Site, target: ClaimData, capsys: Output) -> None:
    site.claims[:] = [claim(name, Method.NONE, "not local") for name in ("blog/files", "shop/db-0")]
    site.claims += [claim("blog/cache", Method.OPTED_OUT), claim("shop/cache", Method.OPTED_OUT)]
    site.finish(SECOND)
    output = capsys.readouterr().out
    assert "warning: no backup covers blog/files, shop/db-0: not local\n" in output
    assert "nothing can undo what this update does to the data: shop/db-0, shop/cache\n" in output
    assert target.saved == []


def run_until_paused(site: Site) -> str:
    """Let the machines finish, and return the reason for the pause that follows."""
    site.cluster.reports = dict.fromkeys(MACHINES, MachineReport(phase=Phase.DONE))
    reconcile(site.cluster, 3)
    rollout = site.cluster.rollout
    assert rollout.state == RolloutState.PAUSED and rollout.unsaved
    return rollout.pause_reason


def resume(site: Site, *, force: bool = False) -> None:
    with control.connect(site.cluster.system) as config_map:
        control.modify(config_map, lambda _: transitions.resume(site.cluster.rollout, force=force))


def revoke(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    files = {paths.GENERATION: REKEYED.to_json().encode(), paths.FACTS: json.dumps(REKEYED.facts).encode()}
    monkeypatch.setattr(site, "_files", lambda _: files)
    site.update(REKEYED)


def test_a_revocation_does_not_wait_for_a_copy(site: Site, target: ClaimData, monkeypatch: pytest.MonkeyPatch) -> None:
    revoke(site, monkeypatch)
    newest = generations.record(site.cluster.system).newest
    assert newest and newest.facts.get(facts.REVOKED)
    reconcile(site.cluster, 3)
    assert site.cluster.rollout.assignments and not target.saved and not site.cluster.rollout.deploys(site.target)
    site.finish()
    site.run(command.roll_back, dry_run=True)
    assert site.records[1]["shop/db-0"]["clone"] == "before-1"


def test_a_key_rotation_ends_before_the_copy(site: Site, target: ClaimData) -> None:
    site.manifest = replace(site.manifest, keys=Keys(("a",), (CA,), RotationStep.TRUST))
    target.target_problem = target.clone_problem = "full"
    site.update(SECOND)
    run_until_paused(site)
    assert site.cluster.commit.finish_keys.called and not site.cluster.rollout.rotates_keys


def test_refused_credentials_stop_a_round_unless_it_is_forced(site: Site, target: ClaimData) -> None:
    site.cluster.commit.refused_credentials.return_value = "cannot apply the binding"
    site.cluster.reports = dict.fromkeys(MACHINES, MachineReport(phase=Phase.DONE))
    site.update(SECOND)
    reconcile(site.cluster, 4)
    assert site.cluster.rollout.message == "cannot apply the binding" and not target.saved
    with control.connect(site.cluster.system) as config_map:
        control.modify(config_map, lambda _: replace(site.cluster.rollout, waited=10**6))
    assert "resume --force" in run_until_paused(site)
    resume(site, force=True)  # the update's objects may repair the webhook that refuses the binding
    reconcile(site.cluster, 2)
    assert target.saved and site.cluster.rollout.deploys(site.target)
    assert not site.cluster.rollout.skips_objects, "the rollout still waits for the applications"


def test_a_revocation_with_new_content_under_a_tag_names_the_risk_and_goes_first(
    site: Site, data: ClaimData, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(image_plan, "create", lambda *_: image_plan.ImagePlan({}, [], frozenset({"blog"})))
    with pytest.raises(UpdateError, match="may change blog/files before the data is saved"):
        revoke(site, monkeypatch)
    monkeypatch.setattr("sys.stdin", io.StringIO("continue\ncontinue\n"))
    revoke(site, monkeypatch)
    control.pause(site.cluster.system)
    monkeypatch.setattr(node_files, "facts", lambda _, __, build: (FIRST if build.number == 1 else REKEYED).facts)
    site.run(command.reapply)  # the machines still lack the revocation
    reconcile(site.cluster, 2)
    assert site.cluster.rollout.assignments and not data.saved
    site.finish()
    assert len(data.saved) == 2


def test_a_failed_copy_pauses_only_the_applications(site: Site, target: ClaimData) -> None:
    target.target_problem = target.clone_problem = "the target is full"
    site.update(SECOND)
    reason = run_until_paused(site)
    assert "no new, consistent copy of shop/db-0" in reason and "The last good copy is 0 of yesterday" in reason
    assert all(f"nodebake update {words}" in reason for words in ("resume.", "resume --force", "rollback"))
    resume(site)
    run_until_paused(site)
    assert not site.records[1]

    target.target_problem = target.clone_problem = ""
    resume(site)
    site.finish()
    assert site.records[1]["shop/db-0"]["clone"] == "before-3" and "warning" not in site.cluster.rollout.message


def test_a_clone_makes_up_for_a_failed_copy(site: Site, target: ClaimData) -> None:
    target.target_problem = "the target is full"
    site.finish(SECOND)
    assert site.records[1]["shop/db-0"]["clone"] == "before-1" and not site.records[1]["shop/db-0"]["id"]
    assert "warning: cloned, but not copied to the backup target: shop/db-0" in site.cluster.rollout.message


def test_the_plan_of_a_rollback_names_clones_of_different_times(site: Site, data: ClaimData, capsys: Output) -> None:
    data.mixed["shop"] = "the pause is too short"
    site.finish(SECOND)
    site.run(command.roll_back, dry_run=True)
    assert "NOT FROM ONE INSTANT" in capsys.readouterr().out


def test_without_a_target_only_a_failed_clone_pauses(site: Site, data: ClaimData, capsys: Output) -> None:
    site.claims.append(claim("shop/remote", is_local=False))
    data.clone_problem = "the disk is too full"
    site.update(SECOND)
    reason = run_until_paused(site)
    assert "copy of shop/db-0 (" in reason and "kubectl nodebake free --dry-run --node worker-1" in reason
    output = capsys.readouterr().out
    assert "cloned first on its node, with its application's command: shop/db-0\n" in output
    assert "no backup covers shop/db-0, blog/files, shop/remote: the cluster has no backup target\n" in output
    assert "nothing can undo what this update does to the data: shop/remote\n" in output


@pytest.mark.usefixtures("data")
def test_an_unfinished_restore_delays_no_revocation(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.objects.namespaces = set()
    site.held["blog/files"] = Hold(Owner.CLAIM, "kubectl nodebake restore blog/files")
    with pytest.raises(UpdateError, match="Finish it first: kubectl nodebake restore blog/files"):
        site.update(SECOND)
    revoke(site, monkeypatch)
    assert "Finish it first: kubectl nodebake restore blog/files" in run_until_paused(site)
    site.held.clear()
    resume(site)
    site.finish()


def test_the_plan_promises_no_clone_that_it_does_not_take(site: Site, data: ClaimData, capsys: Output) -> None:
    site.run(command.reapply, dry_run=True)  # no rollback can undo it
    output = capsys.readouterr().out
    assert "to the data: shop/db-0\n" in output and "cloned first" not in output
    site.reach_applications(SECOND)
    capsys.readouterr()
    site.update(THIRD, dry_run=True)
    output = capsys.readouterr().out
    assert "not cloned again" in output and "cloned first" not in output


def test_a_copy_after_a_failed_update_is_not_offered(site: Site, target: ClaimData, capsys: Output) -> None:
    target.target_problem = target.clone_problem = "full"
    site.update(SECOND)
    run_until_paused(site)
    resume(site, force=True)
    reconcile(site.cluster, 2)
    assert site.cluster.rollout.deploys(site.target) and "no new, consistent copy" in site.cluster.rollout.warning
    assert not site.cluster.rollout.skips_objects
    control.pause(site.cluster.system)
    target.target_problem = target.clone_problem = ""
    site.finish(THIRD)
    assert target.saved[-1] == ("shop/db-0", 3)
    site.run(command.roll_back)
    assert "cannot return: shop/db-0: NOT COPIED" in capsys.readouterr().out


def test_an_interrupted_attempt_is_repeated_as_a_whole(site: Site, data: ClaimData) -> None:
    site.update(SECOND)
    site.records[1]["shop/db-0"] = EarlierData("half done", clone="old", plan=site.target.sequence).document()
    site.finish()
    assert data.saved and site.records[1]["shop/db-0"]["clone"] == "before-1"


@pytest.mark.usefixtures("target")
def test_copies_that_cannot_be_recorded_need_force(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    refusing = Mock(read=lambda *_: {}, save=Mock(side_effect=TimeoutError("the webhook does not answer")))
    monkeypatch.setattr(save_data, "Checkpoint", lambda *_: refusing)
    site.update(SECOND)
    assert "a rollback could not name the copies" in run_until_paused(site)
    resume(site, force=True)
    site.finish()


@pytest.mark.usefixtures("data")
def test_outdated_records_that_stay_need_more_than_yes(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(volume_plan, "Checkpoint", lambda *_: Mock(forget_all=Mock(side_effect=TimeoutError("late"))))
    with pytest.raises(UpdateError, match="could offer the data of an earlier update"):
        site.update(SECOND)
    assert site.target.build.number == 1


def test_the_copy_waits_for_an_application_that_a_reboot_has_stopped(
    site: Site, data: ClaimData, monkeypatch: pytest.MonkeyPatch
) -> None:
    pod: Json = {}
    site.claims[0].pods.append(pod)
    ready = {"conditions": [{"type": "Ready", "status": "True"}]}
    monkeypatch.setattr(save_data, "time", Mock(wraps=time, sleep=lambda _: pod.update(status=ready)))
    site.update(SECOND)
    with control.connect(site.cluster.system) as config_map:
        control.modify(config_map, lambda _: replace(site.cluster.rollout, batch_reboots=True))
    site.finish()
    assert pod and data.saved


def test_the_control_plane_that_showed_the_plan_saves_the_data_if_it_is_available(site: Site, data: ClaimData) -> None:
    site.update(SECOND)
    site.cluster.reports = dict.fromkeys(MACHINES, MachineReport(phase=Phase.DONE))
    other = Coordinator(site.cluster.system, "control-2", site.cluster.content)
    for phase, leader in ((Phase.DONE, "control-1"), (Phase.OFFLINE, "control-2")):
        assert not data.saved
        site.cluster.reports["control-1"] = MachineReport(phase=phase)
        with control.connect(site.cluster.system) as config_map:
            taken_over = replace(site.cluster.rollout, leader="control-2", state=RolloutState.VERIFYING)
            config_map.write(taken_over)
        other.reconcile()
        assert site.cluster.rollout.leader == leader
    assert data.saved


@pytest.mark.usefixtures("data")
def test_a_pause_ends_a_stalled_copy(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = tmp_path / "nodebake"
    program.write_text("#!/bin/sh\necho $$\nexec sleep 60\n")
    program.chmod(0o755)
    monkeypatch.setattr(data_saver, "subprocess", subprocess)
    monkeypatch.setattr(paths, "NODEBAKE", str(program))
    site.cluster.reports = dict.fromkeys(MACHINES, MachineReport(phase=Phase.DONE))
    site.update(SECOND)
    coordinator = Coordinator(site.cluster.system, "control-1", site.cluster.content)
    deadline = time.monotonic() + 30
    while not (pid := site.cluster.rollout.message.partition("for a rollback: ")[2]):
        assert time.monotonic() < deadline
        coordinator.reconcile()
    assert site.cluster.rollout.deadline > 86400 and not site.cluster.rollout.deploys(site.target)
    control.pause(site.cluster.system)
    while Path("/proc", pid).exists():
        assert time.monotonic() < deadline
        coordinator.reconcile()
    assert site.cluster.rollout.unsaved


@pytest.mark.parametrize(
    ("change", "revokes"),
    [
        ({Topic.MACHINES: {"a": "worker", "b": "worker"}, Topic.KEYS: {"a": "1", "b": "2"}}, False),
        ({LOGINS: {"1": "ada", "2": "ada"}}, False),
        ({Topic.MACHINES: {"a": f"worker{DENIED}"}}, True),
        ({Topic.KEYS: {"a": "2"}}, True),
        ({Topic.CREDENTIALS: {}}, True),
        ({LOGINS: {"2": "ada"}}, True),
    ],
)
def test_only_lost_access_is_a_revocation(change: Facts, revokes: bool) -> None:
    before: Facts = {
        Topic.MACHINES: {"a": "worker"},
        Topic.KEYS: {"a": "1"},
        Topic.CREDENTIALS: {"admin.conf": "1"},
        LOGINS: {"1": "ada"},
    }
    after = {**before, **change}
    assert facts.revokes(before, after) == revokes
    assert not facts.revokes(after, after)
