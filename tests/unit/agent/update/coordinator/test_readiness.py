"""Test how a rollout waits for the target's workloads."""

from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.controller import inventory_configmap
from nodebake.agent.controller.charts import managed_releases
from nodebake.agent.controller.objects import object_record
from nodebake.agent.host.system import System
from nodebake.agent.kube import masters
from nodebake.agent.status.target import pause_warnings
from nodebake.agent.update import progress
from nodebake.agent.update.coordinator import listing, readiness, transitions
from nodebake.agent.update.coordinator.scheduler import Observation, Readiness, advance
from nodebake.protocol.kubernetes import workloads
from nodebake.protocol.updates import approvals
from nodebake.protocol.updates.generation import Generation
from nodebake.protocol.updates.rollout import MachineReport, Phase, Rollout, RolloutState
from nodebake.protocol.updates.target import Build, ClusterTarget
from tests.support.updates.coordinator import Cluster, reconcile
from tests.support.updates.generations import REKEYED, build
from tests.support.updates.plans import Site

TARGET = ClusterTarget(Build(Generation(2), "last"), Build(Generation(2), "last"))
VERIFYING = Rollout(
    "last", 2, 1.0, 10, 60, state=RolloutState.VERIFYING, provisional_generation=2, keys_begun=3, target=TARGET
)
UNREADY = Observation(readiness=Readiness(unready=["app (pod a: Error)"]), elapsed=40)


def settle(rollout: Rollout, seen: Observation = UNREADY) -> Rollout:
    for _ in range(10):
        rollout = advance(rollout, seen)
    return rollout


def test_a_pause_offers_both_remedies_fails_the_command_and_shows_in_status(tmp_path: Path) -> None:
    system = System(tmp_path)
    progress.store(system, VERIFYING)
    assert pause_warnings(system) == []
    progress.store(system, replace(settle(VERIFYING), sequence=1))
    [warning] = pause_warnings(system)
    assert all(text in warning for text in ("pod a: Error", "update rollback", "update resume --force"))
    assert not progress.follow(system, VERIFYING)


def test_workloads_need_their_own_force_which_keeps_that_of_the_objects() -> None:
    paused = settle(replace(VERIFYING, has_blocked_objects=True, is_forced=True))
    assert paused.state == settle(transitions.resume(paused)).state == RolloutState.PAUSED
    forced = transitions.resume(paused, force=True)
    assert forced.skips_objects
    assert settle(forced).message == "finished; warning: not ready: app (pod a: Error)"


@pytest.mark.parametrize(("counts", "state"), [((0, 1, 2, 3), "verifying"), ((0, 1, 0, 1), "paused")])
def test_more_ready_pods_extend_the_deadline_but_a_flapping_pod_does_not(counts: tuple[int, ...], state: str) -> None:
    rollout = replace(VERIFYING, waited=59)  # for Helm
    for count in counts:
        rollout = advance(rollout, replace(UNREADY, readiness=Readiness(["app"], ready_pods=count)))
    assert rollout.state == state


@pytest.mark.parametrize("elapsed", [10, 40, 60])
def test_the_custom_resource_of_a_tenant_is_waited_for_but_pauses_nothing(elapsed: int) -> None:
    seen = Observation(readiness=Readiness(["Database.example.com shop/db"], is_optional=True), elapsed=elapsed)
    confirmed = transitions.confirm(VERIFYING, REMOVALS, 100)
    assert advance(confirmed, seen).message == "waiting until workloads are ready: Database.example.com shop/db"
    finished = settle(confirmed, seen)
    assert finished.message == "finished; warning: not ready: Database.example.com shop/db"


def test_the_keys_are_finished_after_their_steps_and_before_the_wait() -> None:
    encrypting = settle(VERIFYING, replace(UNREADY, pending="encrypting Secrets"))
    assert (encrypting.state, encrypting.keys_finished) == (RolloutState.VERIFYING, 0)
    assert settle(encrypting).keys_finished == 3


def test_only_a_confirmed_plan_records_a_baseline(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    site = Site(cluster, monkeypatch)
    before = site.target
    site.update(REKEYED, dry_run=True)
    site.update(REKEYED)
    site.readiness.record_baseline.assert_called_once_with(cluster.system, before, site.target)


@pytest.mark.parametrize(
    ("is_finished", "is_stable", "is_recorded"), [(True, True, True), (True, False, False), (False, True, False)]
)
def test_what_an_update_has_broken_does_not_become_the_baseline(
    monkeypatch: pytest.MonkeyPatch, is_finished: bool, is_stable: bool, is_recorded: bool
) -> None:
    monkeypatch.setattr(masters, "connect", connect := Mock(side_effect=OSError))
    current = ClusterTarget(build(2), build(2), build(1), is_finished=is_finished)
    readiness.record_baseline(System(), current, current.moved_to(build(3), 0, is_stable=is_stable))
    assert connect.called == is_recorded


def test_the_coordinator_waits_between_the_keys_and_the_removals(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(readiness.WorkloadCheck, "observe", Mock(return_value=UNREADY.readiness))
    cluster.commit.finish_keys.return_value = iter(())
    cluster.reports["worker-1"] = MachineReport(phase=Phase.DONE)
    reconcile(cluster, 5)
    cluster.commit.finish_keys.assert_called_once()
    cluster.commit.run.assert_not_called()


def test_an_error_stops_only_the_last_round_and_no_plan(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(masters, "connect", Mock(side_effect=OSError("timed out")))
    check = readiness.WorkloadCheck(System())
    assert check.observe(VERIFYING).unready == ["cannot read the workloads: timed out"]
    assert check.observe(replace(VERIFYING, manifest="first", rounds=("first", "last"))) == Readiness()
    target = ClusterTarget.first(Build(Generation(1)))
    readiness.record_baseline(System(), target, target)


@pytest.mark.parametrize(
    ("revision", "reasons", "is_excused"),
    [
        ("2-own", "1 node(s) didn't match pod anti-affinity rules, 1 node(s) were unschedulable", True),
        ("2-own", "1 node(s) had untolerated taint(s), 1 node(s) were unschedulable", True),
        ("2-own", "1 Insufficient memory, 1 node(s) were unschedulable", False),
        ("2-own", "2 node(s) had untolerated taint(s)", False),
        ("operator", "2 node(s) were unschedulable", False),
        ("2-own", "1 node(s) didn't match pod topology spread constraints", True),
        ("2-own", "2 node(s) didn't match pod topology spread constraints", False),
        ("2-own", "1 node(s) had untolerated taint(s)", False),
        ("operator", "1 node(s) didn't match pod topology spread constraints", False),
    ],
)
def test_a_cordon_or_a_machine_that_has_not_joined_excuses_only_add_ons(
    monkeypatch: pytest.MonkeyPatch, revision: str, reasons: str, is_excused: bool
) -> None:
    """The cluster file has two machines. The scheduler counts those that have joined."""
    kubelets = dict.fromkeys(("control-1", "worker-1"), Mock(denied=False))
    joined = sum(int(reason[0]) for reason in reasons.split(", "))
    nodes = [{"metadata": {"name": name}} for name in kubelets][:joined]
    workload = {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "dns", "generation": 1},
        "spec": {"replicas": 1},
        "status": {"observedGeneration": 1},
    }
    condition = {"type": "PodScheduled", "status": "False", "message": f"0/{joined} nodes are available: {reasons}."}
    pod = {"metadata": {"name": "dns-1"}, "spec": {}, "status": {"conditions": [condition]}}
    serving = {
        "metadata": {"name": "dns-2"},
        "spec": {},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]},
    }
    pods = [pod, serving] if "didn't match pod" in reasons else [pod]
    record = object_record.ObjectRecord({"Deployment.apps dns": object_record.AppliedObject("/dns", "", revision)})
    monkeypatch.setattr(object_record, "get", lambda api: record)
    monkeypatch.setattr(inventory_configmap, "get", lambda api: Mock(deployed=Mock(kubelets=kubelets, document=b"{}")))
    monkeypatch.setattr(readiness, "_deployed", lambda *_: [workload])
    monkeypatch.setattr(listing, "with_pods", lambda _, owners: [(owner, pods) for owner in owners])
    api = Mock(items=Mock(return_value=nodes), call=Mock(return_value={}))
    result = readiness._check(api, TARGET, 0, {})
    assert (bool(result.excused), bool(result.unready)) == (is_excused, not is_excused)


@pytest.mark.parametrize(
    ("started", "last_run", "reason", "is_stable"),
    [
        pytest.param(990, 0, "", False, id="replaced 10 s ago"),
        pytest.param(960, 0, "", True, id="replaced 40 s ago"),
        pytest.param(960, 45, "Error", False, id="crashes after 45 s"),
        pytest.param(960, 45, "Unknown", True, id="its machine has restarted"),
        pytest.param(960, 2, "Error", True, id="has failed once at its start"),
        pytest.param(960, 900, "Error", True, id="has failed after a long run"),
    ],
)
def test_a_pod_is_stable_after_30_s_and_after_outlasting_a_short_run(
    started: int, last_run: int, reason: str, is_stable: bool
) -> None:
    def at(seconds: int) -> str:
        return datetime.fromtimestamp(seconds, UTC).isoformat()

    last = {"terminated": {"startedAt": at(started - last_run), "finishedAt": at(started), "reason": reason}}
    container = {"name": "main", "state": {"running": {"startedAt": at(started)}}, "lastState": last if reason else {}}
    ready = {"type": "Ready", "status": "True", "lastTransitionTime": at(started)}
    pod = {"metadata": {}, "status": {"conditions": [ready], "containerStatuses": [container]}}
    assert (not workloads.instability(pod, since=900, now=1000)) == is_stable
    if not reason:
        assert not workloads.instability(pod, since=995, now=1000), "the update has not replaced this pod"


@pytest.mark.parametrize("case", ["rollback", "update", "OnDelete", "not observed"])
def test_a_rollback_deletes_only_the_pods_that_block_a_stateful_set(monkeypatch: pytest.MonkeyPatch, case: str) -> None:
    strategy = {"type": "OnDelete" if case == "OnDelete" else "RollingUpdate", "rollingUpdate": {"partition": 1}}
    workload = {
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": {"name": "db", "generation": 4 if case == "not observed" else 3},
        "spec": {"replicas": 5, "ordinals": {"start": 1}, "updateStrategy": strategy},
        "status": {"observedGeneration": 3, "updateRevision": "restored"},
    }
    pods = []
    for ordinal, state in enumerate(["below the partition", "stuck", "ready", "restored", "offline"], 1):
        labels = {"controller-revision-hash": state}
        metadata = {"name": f"db-{ordinal}", "namespace": "shop", "uid": state, "labels": labels}
        status = {"conditions": [{"type": "Ready", "status": str(state == "ready")}]}
        pods.append({"metadata": metadata, "spec": {"nodeName": state}, "status": status})
    monkeypatch.setattr(inventory_configmap, "get", lambda api: None)
    monkeypatch.setattr(managed_releases, "get", Mock())
    monkeypatch.setattr(object_record, "get", lambda api: Mock(entries={}))
    monkeypatch.setattr(readiness, "_deployed", lambda *_: [workload])
    monkeypatch.setattr(listing, "with_pods", lambda _, owners: [(owner, pods) for owner in owners])
    monkeypatch.setattr(listing, "node_names", lambda api: (set(), {"offline"}))
    monkeypatch.setattr(readiness, "get_object", lambda *_: {})
    api = Mock(items=Mock(return_value=[]))
    assert readiness._check(api, Mock(is_rollback=case != "update"), 0, {}).unready
    deletion = ("DELETE", "/api/v1/namespaces/shop/pods/db-2", {"preconditions": {"uid": "stuck"}})
    assert [call.args for call in api.call.call_args_list] == ([deletion] if case == "rollback" else [])


REMOVALS = {"Deployment.apps shop/old": "uid", "Helm release shop/old": ""}
REVOCATIONS = {"RoleBinding.rbac.authorization.k8s.io shop/old": "uid", "etcd member 10.0.0.3": ""}


@pytest.mark.parametrize(
    ("blocked", "seen", "allowed"),
    [
        ({"has_blocked_objects": True}, Observation(), REVOCATIONS),
        ({"has_unready_workloads": True}, UNREADY, REVOCATIONS),
        ({"has_unready_workloads": True}, Observation(), REMOVALS | REVOCATIONS),  # they became ready after all
        ({"blocked_drains": ("worker-1",)}, Observation(), REMOVALS | REVOCATIONS),
    ],
)
def test_force_removes_nothing_whose_replacement_may_have_failed(blocked, seen, allowed) -> None:
    confirmed = transitions.confirm(VERIFYING, REMOVALS | REVOCATIONS, 100)
    committing = advance(replace(confirmed, is_forced=True, **blocked), seen)
    assert approvals.allowed(committing, 101, REMOVALS | REVOCATIONS) == list(allowed)
    is_named = "a replacement may have failed: Deployment.apps shop/old, Helm release shop/old" in committing.warning
    assert is_named == (allowed == REVOCATIONS)
