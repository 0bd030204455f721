"""Only a confirmed update removes anything, and only what its plan has named."""

from dataclasses import replace

from nodebake.agent.update.coordinator import transitions
from nodebake.protocol.updates import approvals
from nodebake.protocol.updates.rollout import TRANSITIONS, Rollout, RolloutState, Trigger

NAMED = {"Secret shop/login": "uid", "Helm release shop/database": "", "etcd member 10.0.0.3": ""}
STARTED = transitions.confirm(transitions.start(Rollout("last", 7, 1.0, 10, 60), 0), NAMED, 100)
COMMITTING = replace(STARTED, state=RolloutState.COMMITTING)


def test_approvals_cover_only_the_named_objects_with_their_uids() -> None:
    pending = {**NAMED, "Secret shop/login": "another", "Helm release shop/mail": ""}
    assert approvals.allowed(COMMITTING, 101, pending) == list(NAMED)[1:]


def test_only_the_commit_of_the_last_round_removes() -> None:
    states = [state for state in RolloutState if approvals.allowed(replace(STARTED, state=state), 101, NAMED)]
    assert states == [RolloutState.COMMITTING]
    assert not approvals.allowed(replace(COMMITTING, manifest="first", rounds=("first", "last")), 101, NAMED)
    assert not approvals.allowed(None, 101, NAMED)


def test_bindings_are_removed_as_soon_as_any_round_is_verified() -> None:
    named = {f"{kind}.rbac.authorization.k8s.io a": "uid" for kind in ("Role", "RoleBinding", "ClusterRoleBinding")}
    first = replace(STARTED, state=RolloutState.VERIFYING, consent=named, manifest="first", rounds=("first", "last"))
    assert approvals.allowed(first, 101, named) == list(named)[1:]
    states = [state for state in RolloutState if approvals.allowed(replace(first, state=state), 101, named)]
    assert states == [RolloutState.VERIFYING, RolloutState.COMMITTING]
    assert not approvals.allowed(first, 101 + approvals.RESTORE_STEP, named)
    assert not approvals.allowed(replace(first, consent={}), 101, named)


def test_abort_restore_and_the_end_withdraw_approvals_but_a_pause_does_not() -> None:
    for state, trigger in TRANSITIONS:
        if trigger == Trigger.ABORT:
            assert not transitions.move(replace(STARTED, state=state), trigger, "").consent
    assert not transitions.move(COMMITTING, Trigger.DONE, "").consent
    assert not approvals.allowed(COMMITTING, 101 + approvals.RESTORE_STEP, NAMED)
    assert transitions.resume(transitions.pause(COMMITTING)).consent == NAMED
