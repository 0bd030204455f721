"""A rehearsal leaves a rollout only if the rollout waits in vain, and judges only what a step has reached."""

import json
from dataclasses import replace
from unittest.mock import Mock

import pytest

from nodebake.builder.lab.rehearsal import steps
from nodebake.builder.lab.rehearsal.settling import Settling
from nodebake.builder.lab.rehearsal.verdicts import SiteState, Snapshot, Status, Verdict
from nodebake.protocol.updates.rollout import CONFIG_MAP, Rollout, RolloutState
from tests.support import samples
from tests.support.builder.cluster_files import NOW

WAITING = replace(
    Rollout("", 2, 0, batch_percent=10, timeout=600, canary_time=1),
    state=RolloutState.VERIFYING,
    waited=40,
    message="waiting until workloads are ready: Deployment.apps shop/api (pod api-1: container main: Error)",
)


@pytest.mark.parametrize(
    ("rollout", "title", "age", "is_blocked"),
    [
        (WAITING, "Deployment shop/api", 60, True),
        (WAITING, "Deployment shop/api", 5, False),  # the kubelet has yet to retry
        (WAITING, "Deployment shop/a", 60, False),  # it was down before the update
        (WAITING, "CronJob shop/api", 60, False),  # charts give one name to objects of several kinds
        (replace(WAITING, message="waiting for Helm: the Helm release a/b failed"), "Helm release a/b", 60, True),
        (replace(WAITING, waited=5), "Deployment shop/api", 60, False),
        (replace(WAITING, state=RolloutState.UPDATING), "Deployment shop/api", 60, False),
    ],
)
def test_a_rollout_is_blocked_by_a_settled_failure(rollout: Rollout, title: str, age: int, is_blocked: bool) -> None:
    record = {
        "kind": "ConfigMap",
        "metadata": {"name": CONFIG_MAP},
        "data": {"rollout": json.dumps(rollout.document())},
    }
    settling = Settling(lambda _: ())
    settling.observe({title: Verdict(Status.FAILED)}, NOW.timestamp() - age)
    assert bool(steps._blockers(Snapshot(SiteState(samples.ha(), ()), [record], NOW), settling)) == is_blocked


@pytest.mark.parametrize(("budgets", "status"), [([], Status.UNTESTABLE), (["PodDisruptionBudget a"], Status.FAILED)])
def test_an_update_that_stops_at_a_drain_has_no_rows_for_the_earlier_workloads(
    budgets: list[str], status: Status
) -> None:
    paused = replace(WAITING, state=RolloutState.PAUSED, blocked_drains=("worker-1",))
    snapshot = Mock(rollout=paused, **{"strict_budgets.return_value": budgets})
    stage = Mock(**{"snapshot.side_effect": [Mock(rollout=None), snapshot]})
    rows = steps.Steps(stage, [], [], 600).roll_out(SiteState(samples.ha(), ()), ["update-2.tar"])
    assert {title: row.status for title, row in rows.items()} == {"nodebake update": status}


@pytest.mark.parametrize(("word", "answer"), [("update-2.tar", "continue"), ("rollback", "restore")])
def test_neither_failed_copies_nor_returning_secrets_stop_a_rehearsal(word: str, answer: str) -> None:
    stage = Mock(**{"snapshot.return_value": Mock(rollout=None)})
    steps.Steps(stage, [], [], 600).roll_out(SiteState(samples.ha(), ()), [word])
    assert stage.start.call_args.kwargs == {"answer": answer}


def test_a_rehearsal_goes_on_without_the_data_of_claims() -> None:
    rollouts = [None, replace(WAITING, has_unsaved_data=True), replace(WAITING, state=RolloutState.FINISHED)]
    stage = Mock(**{"snapshot.side_effect": [Mock(rollout=item) for item in rollouts], "run_jobs.return_value": {}})
    state = SiteState(samples.ha(), ())
    stage.watch.return_value = Snapshot(state, [], NOW)
    rows = steps.Steps(stage, [], [], 600).roll_out(state, ["update-2.tar"])
    stage.start.assert_called_with(["nodebake", "update", "resume", "--force"])
    assert rows["nodebake update"].status is Status.READY


def test_the_probes_are_awaited_from_the_end_of_the_rollout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.time", lambda: 1234)
    finished = replace(WAITING, state=RolloutState.FINISHED)
    stage = Mock(**{"snapshot.side_effect": [Mock(rollout=None), Mock(rollout=finished)], "run_jobs.return_value": {}})
    state = SiteState(samples.ha(), ())
    stage.watch.return_value = Snapshot(state, [], NOW)
    steps.Steps(stage, [], [], 600).roll_out(state, ["update-2.tar"])
    assert stage.watch.call_args.args[0].changed_at == 1234


@pytest.mark.parametrize(("status", "result"), [(Status.READY, Status.READY), (Status.UNTESTABLE, Status.FAILED)])
def test_a_seed_job_fails_unless_it_completes(status: Status, result: Status) -> None:
    def watch(state: SiteState, settling: Settling, seconds: int) -> Snapshot:
        settling.observe({"Job a/seed": Verdict(status), "Pod a/gpu": Verdict(Status.UNTESTABLE)}, 0)
        return Snapshot(state, [], NOW)

    stage = Mock(watch=watch, **{"run_jobs.return_value": {}})
    seed = {"kind": "Job", "metadata": {"namespace": "a", "name": "seed"}}
    rows = steps.Steps(stage, [seed], [], 600).install(SiteState(samples.ha(), ()))
    assert (rows["Job a/seed"].status, rows["Pod a/gpu"].status) == (result, Status.UNTESTABLE)


@pytest.mark.parametrize(("outcome", "names"), [(RolloutState.FINISHED, ["a"]), (RolloutState.PAUSED, ())])
def test_an_unfinished_update_proves_no_controller(outcome: RolloutState, names: list[str]) -> None:
    snapshots = [Mock(rollout=None), Mock(rollout=replace(WAITING, state=outcome))]
    stage = Mock(**{"snapshot.side_effect": snapshots, "run_jobs.return_value": {}})
    state = SiteState(samples.ha(), (), controllers=["a"])
    stage.watch.return_value = Snapshot(state, [], NOW)
    steps.Steps(stage, [], [], 600).roll_out(state, ["update-2.tar"])
    assert stage.watch.call_args.args[0].controllers == names
