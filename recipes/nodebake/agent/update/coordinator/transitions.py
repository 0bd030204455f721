"""Change the state of a rollout as the table of transitions allows, and carry out the operator's commands. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from nodebake.protocol.errors import UpdateError
from nodebake.protocol.updates.rollout import TRANSITIONS, Assignment, Rollout, RolloutState, Trigger, WaitingFor
from nodebake.protocol.updates.target import ClusterTarget

START_AGAIN = "On a control plane, continue with `sudo nodebake update reapply`, or undo it with `update rollback`"


def move(rollout: Rollout, trigger: Trigger, message: str) -> Rollout:
    """Return the rollout in its next state. No other function changes the state.

    Raises:
        UpdateError: The table has no such transition.
    """
    if (rollout.state, trigger) not in TRANSITIONS:
        commands = (Trigger.PAUSE, Trigger.RESUME, Trigger.ABORT)
        possible = [f"`sudo nodebake update {name}`" for name in commands if (rollout.state, name) in TRANSITIONS]
        remedy = f"In this state, you can run {' or '.join(possible)}"
        if rollout.state == RolloutState.ABORTED:
            remedy = START_AGAIN if rollout.target or rollout.is_outdated else "Repeat the command that started it"
        raise UpdateError(
            f'cannot run `nodebake update {trigger}`: the rollout is in the state "{rollout.state_name}"', remedy
        )
    state = TRANSITIONS[rollout.state, trigger]
    if state in (RolloutState.FINISHED, RolloutState.ABORTED):
        rollout = replace(rollout, consent={})
    if (rollout.state, state) == (RolloutState.OFFERED, RolloutState.ABORTED):  # nobody has confirmed this target
        rollout = replace(rollout, target=None, is_reboot=not rollout.has_bundle)
    return replace(
        rollout, state=state, message=message, waiting_for=WaitingFor.NOTHING, waited=0, most_completed={}, upcoming=()
    )


def start(offer: Rollout, keys_number: int, *, removes_helm: bool = False) -> Rollout:
    """Turn an offer into a running rollout, whose first round has this Keys.number.

    Args:
        removes_helm: Whether the control planes lose Helm in their turns, so that releases cannot wait for images.
    """
    rollout = move(offer, Trigger.START, "starting the rollout")
    if offer.is_reboot:
        return rollout
    objects_first = offer.is_rollback and (removes_helm or not offer.images)
    return replace(
        rollout, keys_begun=keys_number, provisional_generation=offer.generation, restores_objects=objects_first
    )


def confirm(rollout: Rollout, announced: Mapping[str, str], revision: int) -> Rollout:
    """Record the approved removals (title -> UID) of a plan that was made at this revision of etcd."""
    return replace(rollout, consent=announced, consent_revision=revision)


def pause(rollout: Rollout, trigger: Trigger = Trigger.PAUSE, reason: str = "paused by an administrator") -> Rollout:
    """Give no further assignments, and end the drains. Machines that may have begun their activation go on."""
    return replace(move(_end_drains(rollout), trigger, reason), pause_reason=reason)


def resume(rollout: Rollout, *, force: bool = False) -> Rollout:
    """Continue a paused rollout. Machines that failed try again. `force` overrides what has blocked it.

    Raises:
        UpdateError: The rollout is not paused, or there is nothing to override.
    """
    resumed = _next_attempt(move(rollout, Trigger.RESUME, "resuming the rollout"))
    if not force:
        return resumed
    is_blocked = rollout.has_blocked_objects or rollout.has_unready_workloads or rollout.has_unsaved_data
    if not (rollout.blocked_drains or is_blocked):
        raise UpdateError(
            "cannot force the rollout: no drain has passed its deadline, and no object or workload has paused it",
            "Run the command again without --force",
        )
    return replace(
        resumed,
        blocked_drains=rollout.blocked_drains,
        has_blocked_objects=rollout.has_blocked_objects,
        has_unready_workloads=rollout.has_unready_workloads,
        has_unsaved_data=rollout.has_unsaved_data,
        is_forced=True,
    )


def abort(rollout: Rollout, reason: str = "an administrator aborted the rollout") -> Rollout:
    """End a rollout for good. Each machine keeps what it runs, and completes an activation that it has begun."""
    remedy = "" if rollout.is_reboot or rollout.state == RolloutState.OFFERED else f". {START_AGAIN}"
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
    return replace(aborted, is_outdated=True, keys_begun=0, keys_finished=0)  # the backup lacks the machines' keys


def for_late_machines(ended: Rollout | None, target: ClusterTarget | None) -> Rollout | None:
    """Return a rollout that grants turns for a finished target, if a restart or a restore has replaced its own."""
    if target is None or not (target.is_finished and target.confirmed.bundle):
        return None
    if ended is None:
        ended = Rollout("", 0, target.sequence, batch_percent=10, timeout=600, canary_time=60)
    elif ended.is_active or ended.state == RolloutState.PAUSED or not (ended.is_reboot or ended.is_outdated):
        return None
    return replace(
        _next_attempt(ended),
        manifest=target.confirmed.bundle,
        generation=target.confirmed.number,
        state=RolloutState.FINISHED,
        rounds=(target.confirmed.bundle,),
        provisional_generation=0,
        message=f"finished; later {ended.title}: {ended.message}" if ended.is_reboot else "finished",
        target=target,
        is_rollback=target.is_rollback,
        restores_objects=False,
        held_claims=(),
        is_reboot=False,
        is_outdated=False,
    )


def _next_attempt(rollout: Rollout) -> Rollout:
    return replace(
        rollout,
        attempt=rollout.attempt + 1,
        pause_reason="",
        canary="",
        tried_impacts=(),
        blocked_drains=(),
        has_blocked_objects=False,
        has_unready_workloads=False,
        has_unsaved_data=False,
        is_forced=False,
    )


def _end_drains(rollout: Rollout) -> Rollout:
    released = dict.fromkeys(rollout.assigned(Assignment.DRAIN), Assignment.RELEASE)
    return replace(rollout, assignments={**rollout.assignments, **released})
