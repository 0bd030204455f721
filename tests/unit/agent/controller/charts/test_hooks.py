"""Test when Helm may run again after a hook has started, and what operators see of the hook's log."""

import base64
from dataclasses import replace
from unittest.mock import MagicMock, Mock

import pytest

from nodebake.agent.controller.charts import hooks
from nodebake.agent.controller.charts.hooks import Hook, State
from nodebake.agent.controller.charts.managed_releases import HookRun, ManagedReleases, Outcome
from nodebake.agent.update.coordinator import commit
from nodebake.agent.update.coordinator.scheduler import HelmProgress, Observation, advance
from nodebake.protocol.updates.rollout import RolloutState
from tests.support.updates.coordinator import STARTED

FAILED = Hook("Job shop/migrate", "10:00", State.FAILED, [])
RESUMED = replace(STARTED, attempt=1)


def test_each_attempt_of_a_rollout_starts_the_hooks_once() -> None:
    before = hooks.judge([], HookRun(), STARTED)
    assert not hooks.judge([], before, STARTED).is_stopped, "a failure without a hook is retried"
    stopped = hooks.judge([FAILED], before, STARTED)
    assert stopped.is_stopped and hooks.judge([FAILED], stopped, replace(STARTED, started=2.0)).is_stopped
    resumed = hooks.judge([FAILED], stopped, RESUMED)
    assert not resumed.is_stopped and not hooks.judge([FAILED], resumed, RESUMED).is_stopped
    assert hooks.judge([FAILED._replace(started="10:05")], resumed, RESUMED).is_stopped
    assert hooks.judge([FAILED], stopped, replace(RESUMED, is_forced=True, has_blocked_objects=True)).is_stopped
    assert not hooks.judge([FAILED], HookRun(), None).is_stopped, "the first installation retries"


@pytest.mark.parametrize(
    ("state", "expected"),
    [(State.RUNNING, [True, True, True]), (State.WAITING, [True, True, False]), (State.FAILED, [False, False, False])],
)
def test_only_a_new_plan_replaces_a_hook_that_has_not_ended(state: State, expected: list[bool]) -> None:
    started = [FAILED._replace(state=state)]
    assert [hooks.must_wait(started, rollout) for rollout in (None, RESUMED, STARTED)] == expected


@pytest.mark.parametrize("state", State)
def test_only_a_running_hook_holds_up_a_drain(monkeypatch: pytest.MonkeyPatch, state: State) -> None:
    unfinished = ManagedReleases(releases={"shop/shop": Outcome()})
    monkeypatch.setattr("nodebake.agent.controller.charts.managed_releases.get", Mock(return_value=unfinished))
    monkeypatch.setattr("nodebake.agent.kube.masters.connect", MagicMock())
    monkeypatch.setattr(hooks, "of_unfinished_run", Mock(return_value=[FAILED._replace(state=state)]))
    assert commit.running_hook(Mock(), Mock()) == (FAILED.title if state == State.RUNNING else "")


def test_the_log_has_no_secrets_and_outlives_the_job() -> None:
    container = {"name": "main", "state": {"terminated": {"exitCode": 1}}}
    pod = {"metadata": {"namespace": "shop", "name": "migrate-a"}, "status": {"containerStatuses": [container]}}
    api = Mock()
    api.text.return_value = "login generated from-values postgres://app:pw@db\nerror: dirty\x1b database\n"
    api.items.return_value = [{"data": {"password": base64.b64encode(b"generated").decode()}}]
    run = hooks.follow(api, [FAILED._replace(pods=[pod])], HookRun(), "token: from-values")
    assert hooks.follow(api, [FAILED], run, "").describe() == (
        "the hook Job shop/migrate has failed."
        " Its last log lines: login ... ... postgres://app:...@db | error: dirty? database"
    )
    in_rollback = FAILED._replace(pods=[pod], values='{\n"token": "from-values"\n}')
    assert hooks.follow(api, [in_rollback], HookRun(), "").log == run.log


def test_the_progress_names_only_the_hook_of_the_current_run() -> None:
    running = ManagedReleases(releases={"shop/app": Outcome()}, hooks={"shop/app": HookRun(hook=FAILED.title)})
    assert running.describe_unfinished("shop/app") == "the Helm release shop/app has started the hook Job shop/migrate"
    queued = replace(running, releases={"shop/app": Outcome("earlier")})
    assert "hook" not in queued.describe_unfinished("shop/app")


def test_a_rollback_does_not_report_the_error_of_the_withdrawn_update() -> None:
    failed = ManagedReleases(releases={"shop/app": Outcome(error="no table")}, hooks={"shop/app": HookRun("1/0")})
    assert failed.rollback_errors("1/0") == {"shop/app": "no table"}
    assert failed.rollback_errors("2/0") == {"shop/app": "the Helm release shop/app is being rolled back"}


@pytest.mark.parametrize("is_rollback", [False, True])
def test_a_failed_hook_of_an_update_suggests_the_rollback(is_rollback: bool) -> None:
    rollout = replace(STARTED, state=RolloutState.VERIFYING, is_rollback=is_rollback)
    paused = advance(rollout, Observation(helm=HelmProgress(0, "the hook has failed", failure="no table")))
    assert paused.state == RolloutState.PAUSED and ("nodebake update rollback" in paused.message) != is_rollback
    assert "; the hook has failed. " in paused.message


def test_a_rollback_changes_no_machine_while_a_hook_runs() -> None:
    rollout = replace(STARTED, timeout=600, is_rollback=True, restores_objects=True)
    seen = Observation(pending="waiting for Helm", helm=HelmProgress(0, "the hook runs", True), elapsed=400)
    waiting = advance(rollout, seen)
    assert waiting.restores_objects and waiting.is_active
    assert advance(waiting, seen).state == RolloutState.PAUSED
