"""Change the state of a rollout as the table of transitions allows, and carry out the operator's commands. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from nodebake.protocol import paths, rotation
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.rollout import (
    PAUSED_STATES,
    TRANSITIONS,
    Assignment,
    MachineReport,
    Phase,
    Rollout,
    RolloutState,
    Trigger,
    WaitingFor,
)
from nodebake.protocol.rotation import RotationStep

_START_AGAIN = "To update the remaining machines, run on a control plane: sudo nodebake update BUNDLE"


def move(rollout: Rollout, trigger: Trigger, message: str) -> Rollout:
    """Return the rollout in its next state. No other function changes the state.

    Raises:
        UpdateError: The table has no such transition.
    """
    if (rollout.state, trigger) not in TRANSITIONS:
        commands = (Trigger.PAUSE, Trigger.RESUME, Trigger.ROLLBACK, Trigger.ABORT)
        possible = [command for command in commands if (rollout.state, command) in TRANSITIONS]
        raise UpdateError(
            f'cannot run `nodebake update {trigger}`: the rollout is in the state "{rollout.state}"',
            f"Commands available in this state: sudo nodebake update {'|'.join(possible)}",
        )
    state = TRANSITIONS[rollout.state, trigger]
    if state in (RolloutState.FINISHED, RolloutState.ROLLING_BACK, RolloutState.ABORTED):
        rollout = replace(rollout, consent={})
    return replace(rollout, state=state, message=message, waiting_for=WaitingFor.NOTHING, waited=0, upcoming=())


def start(offer: Rollout, keys_number: int) -> Rollout:
    """Turn an offer into a running rollout, whose first round has this Keys.number."""
    rollout = move(offer, Trigger.START, "starting the rollout")
    if offer.is_reboot:
        return rollout
    return replace(rollout, keys_begun=keys_number, provisional_generation=offer.generation)


def confirm(rollout: Rollout, announced: Mapping[str, str], revision: int) -> Rollout:
    """Record the consent to the removals (title -> UID) of a plan that was made at this revision of etcd."""
    return replace(rollout, consent=announced, consent_revision=revision)


def pause(rollout: Rollout, trigger: Trigger = Trigger.PAUSE, reason: str = "paused by an administrator") -> Rollout:
    """Give no further assignments, and end the drains. Machines that may have begun their activation go on."""
    return replace(move(_end_drains(rollout), trigger, reason), pause_reason=reason)


def resume(rollout: Rollout, *, force: bool = False) -> Rollout:
    """Continue a paused rollout. Machines that failed try again. `force` overrides blocked drains or objects.

    Raises:
        UpdateError: The rollout is not paused, or there is nothing to override.
    """
    resumed = _next_attempt(move(rollout, Trigger.RESUME, "resuming the rollout"))
    if not force:
        return resumed
    if not rollout.blocked_drains and not rollout.has_blocked_objects:
        raise UpdateError(
            "cannot force the rollout: no drain has passed its deadline, and no object or Helm release has paused it",
            "Run the command again without --force",
        )
    return replace(
        resumed, blocked_drains=rollout.blocked_drains, has_blocked_objects=rollout.has_blocked_objects, is_forced=True
    )


def roll_back(rollout: Rollout, reports: Collection[MachineReport]) -> Rollout:
    """Return all machines to their previous versions.

    Raises:
        UpdateError: The update has become irreversible.
    """
    if rollout.is_reboot:
        raise UpdateError(
            "cannot roll back: the last rollout only restarts the machines",
            "To undo the update before that rollout, apply its bundle again, and then roll back",
        )
    message = "rolling back all machines to their previous software and settings; etcd keeps its current data"
    rolling_back = _next_attempt(move(rollout, Trigger.ROLLBACK, message))
    if rollout.round > 1 or rotation.step_of(rollout.keys_begun) == RotationStep.USE:
        raise UpdateError(
            "cannot roll back: the cluster already signs with the new keys of a key rotation",
            "Fix the cause, and apply a new update bundle. Build it on the build host: doit update include=all",
        )
    if Assignment.FINALIZE in rollout.assignments.values() or any(report.is_irreversible for report in reports):
        raise UpdateError(
            "cannot roll back: a new minor version has stored data that the previous Kubernetes or etcd cannot read",
            f"To restore the backup from before the update, follow {paths.RUNBOOK}/update-the-cluster.md",
        )
    return _end_drains(rolling_back)


def abort(rollout: Rollout, reason: str = "an administrator aborted the rollout") -> Rollout:
    """End a rollout for good. Each machine keeps what it runs, and completes an activation that it has begun."""
    remedy = "" if rollout.is_reboot else f". {_START_AGAIN}"
    aborted = move(rollout, Trigger.ABORT, f"aborted: {reason}{remedy}")
    assignments = dict.fromkeys(rollout.assignments, Assignment.RELEASE)
    return replace(aborted, assignments=assignments, workloads={}, pause_reason="", counts={})


def reject_if_outdated(stored: Rollout, highest_sequence: int) -> Rollout:
    """Return the stored rollout, or abort it if this machine has seen a later state.

    An old copy comes from a backup of etcd, or from an attacker. Its orders must not run again.
    """
    if stored.sequence >= highest_sequence:
        return stored
    aborted = abort(stored, "etcd has an old state of the rollout, for example because a backup was restored")
    return replace(aborted, suspended=None, keys_begun=0, keys_finished=0)  # the machines' keys are not in the backup


def still_needed(previous: Rollout | None) -> Rollout | None:
    """Return the update or rollback that a restart of all machines has to keep for late machines, if any."""
    if previous is None:
        return None
    if previous.is_reboot:
        return previous.suspended
    return previous if previous.is_started and previous.counts.keys() - {Phase.DONE} else None


def after_reboot(reboot: Rollout) -> Rollout | None:
    """Return the suspended rollout once the restart has ended. The message keeps the restart's result."""
    if reboot.suspended is None or reboot.is_active or reboot.state in PAUSED_STATES:
        return None
    message = f"{reboot.suspended.state}; later {reboot.title}: {reboot.message}"
    return replace(reboot.suspended, leader=reboot.leader, message=message)


def _next_attempt(rollout: Rollout) -> Rollout:
    return replace(
        rollout,
        attempt=rollout.attempt + 1,
        pause_reason="",
        canary="",
        tried_impacts=(),
        blocked_drains=(),
        has_blocked_objects=False,
        is_forced=False,
    )


def _end_drains(rollout: Rollout) -> Rollout:
    released = dict.fromkeys(rollout.assigned(Assignment.DRAIN), Assignment.RELEASE)
    return replace(rollout, assignments={**rollout.assignments, **released})
