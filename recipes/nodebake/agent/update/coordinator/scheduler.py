"""Decide the next step of a rollout, from its stored state and from what the coordinator has observed. No I/O."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import NamedTuple

from nodebake.protocol.updates import approvals
from nodebake.protocol.updates.rollout import (
    NEXT_ASSIGNMENTS,
    WORKING_STATES,
    Assignment,
    MachineReport,
    Pace,
    Phase,
    Rollout,
    RolloutState,
    Trigger,
    WaitingFor,
)

from ...host.log import abbreviate
from ..progress import describe_phase
from . import transitions
from .transitions import move

# These limits keep the rollout below the 1 MiB of a ConfigMap.
MAX_BATCH = 500
MAX_WORKLOADS = 2000
MAX_CANARIES = 20
# Precedes KIND.GROUP:NAMESPACE:NAME in Rollout.workloads. 0.5.0 finds no such StatefulSet, and may read no other kind.
CUSTOM_WORKLOAD = "statefulsets/custom/"
# (role, phase) of the machines that get assignments, in this order. The emulation ends last: that cannot be undone.
_STAGES = (
    ("etcd", Phase.READY),
    ("load-balancer", Phase.READY),
    ("control-plane", Phase.READY),
    ("control-plane", Phase.STALE),
    ("worker", Phase.READY),
    ("worker", Phase.STALE),
    ("control-plane", Phase.EMULATING),
)
_BUSY_PHASES = {Phase.PREPARING: WaitingFor.PREPARATION, Phase.ACTIVATING: WaitingFor.ACTIVATION}
_ACTIVITIES = {
    Assignment.DRAIN: "draining",
    Assignment.ACTIVATE: "activating the update on",
    Assignment.FINALIZE: "ending the emulation of the previous Kubernetes version on",
    Assignment.RENEW: "renewing certificates and tokens on",
}
_LEFT_OUT = {  # the machines that a finished rollout has not updated
    "offline, will be updated when they come back": (Phase.OFFLINE, Phase.LOST),
    "skipped": (Phase.SKIPPED,),
    "not updated because of an error": (Phase.REFUSED, Phase.FAILED),
}
_NOT_REBOOTED = {
    "offline, not restarted": (Phase.OFFLINE, Phase.LOST),
    "not restarted because of an error": (Phase.REFUSED, Phase.FAILED),
}
_FORCE_REMEDY = "regardless of disruption budgets and grace periods: sudo nodebake update resume --force"
_SKIP_REMEDY = "To finish without the unapplied objects, and postpone the removals: sudo nodebake update resume --force"
_FORCED_CLAIMS = "That also lets pods use the returned data, which the newer code may then change again"
_UNDO_REMEDY = "To undo the update: sudo nodebake update rollback"
_REPEAT_REMEDY = "To run the hooks again: sudo nodebake update resume"
_FINISH_REMEDY = "To finish without these workloads, and postpone the removals: sudo nodebake update resume --force"
_UNSAVED_REMEDY = (
    "No object or Helm release has changed. To try again: sudo nodebake update resume."
    " To go on even if that fails, so that a rollback cannot return that data: sudo nodebake update resume --force"
)
_MAX_WARNINGS = 1000  # characters
_RECOVERY_S = 30  # a server that is only briefly unhealthy, as after a restart of etcd, keeps its place in the order


@dataclass(frozen=True)
class Readiness:
    """The state of the target's workloads.

    Attributes:
        unready: Title and reason of each workload that the rollout waits for.
        excused: The same for those that were already down, or that wait for an offline, cordoned or new machine.
        ready_pods: The number of updated and available pods in all workloads.
        is_optional: Whether `unready` has only custom resources of tenants, which must not pause the rollout.
    """

    unready: Sequence[str] = ()
    excused: Sequence[str] = ()
    ready_pods: int = 0
    is_optional: bool = False


class HelmProgress(NamedTuple):
    """The state of the target's Helm releases.

    Attributes:
        completed: The number of finished releases and started hooks.
        hook: The state and the log of an unfinished release's last hook, or "".
        is_hook_running: Whether a container of that hook is running.
        failure: Why Helm has stopped after that hook had started, or "". Only an operator lets Helm try again.
    """

    completed: int = 0
    hook: str = ""
    is_hook_running: bool = False
    failure: str = ""


class Saving(NamedTuple):
    """The state of the program that saves Rollout.unsaved.

    Attributes:
        exit_code: None while the program runs.
        message: Its progress. At the end, the reason of a failure, a warning, or "".
        completed: The number of finished claims.
    """

    exit_code: int | None = None
    message: str = ""
    completed: int = 0


@dataclass(frozen=True)
class Observation:
    """The cluster, as the leader sees it in one step.

    Attributes:
        roles: Machine name -> role, for all machines of the update. Empty if the manifest is not available.
        reports: Machine name -> report, for the same machines.
        zones: Machine name -> zone, for the Nodes that have one.
        drains: Machine name -> what its drain waits for, or "" if the drain is complete. Machines may be missing.
        released: The machines for which the coordinator has carried out Assignment.RELEASE.
        new_workloads: The workloads that drains are about to evict, like Rollout.workloads.
        recovered: The keys of Rollout.workloads that have their replicas again.
        pending: What is left of the work in the states VERIFYING and COMMITTING, or "".
        completed: The number of finished parts of the work that `pending` is about.
        helm: Observed while `pending` is about objects and Helm releases.
        can_skip: Whether `pending` is about refused objects or unfinished Helm releases.
        readiness: Observed last in the state VERIFYING. With unready workloads, `pending` is about the round's keys.
        saving: Observed in Rollout.saves_data, once the round's keys are finished.
        warning: What the state COMMITTING has left unapplied or has failed to remove, or "".
        missing_pods: The evicted Pods of the cluster file that are not created again yet, each with the reason.
        has_released_claims: Whether pods can use Rollout.held_claims now.
        error: Why the coordinator cannot observe the cluster, or "".
        elapsed: Seconds since the stored rollout was written.
        now: Seconds since 1970. Only the start of a round is marked with it.
    """

    roles: Mapping[str, str] = field(default_factory=dict)
    reports: Mapping[str, MachineReport] = field(default_factory=dict)
    zones: Mapping[str, str] = field(default_factory=dict)
    drains: Mapping[str, str] = field(default_factory=dict)
    released: Collection[str] = ()
    new_workloads: Mapping[str, int] = field(default_factory=dict)
    recovered: Collection[str] = ()
    pending: str = ""
    completed: int = 0
    helm: HelmProgress = field(default_factory=HelmProgress)
    can_skip: bool = False
    readiness: Readiness = field(default_factory=Readiness)
    saving: Saving | None = None
    warning: str = ""
    missing_pods: Sequence[str] = ()
    has_released_claims: bool = False
    error: str = ""
    elapsed: float = 0
    now: float = 0


class _Wait(NamedTuple):
    kind: WaitingFor
    message: str


def advance(rollout: Rollout, seen: Observation) -> Rollout:
    """Return the rollout after one step. It has made progress, or it waits with a message and a deadline."""
    assignments = {name: step for name, step in rollout.assignments.items() if name not in seen.released}
    held_claims = () if seen.has_released_claims else rollout.held_claims
    current = replace(rollout, assignments=assignments, held_claims=held_claims)
    if seen.error:
        message = seen.error if current.state in WORKING_STATES else current.message
        # A shorter deadline may have passed already, and then one failed request would end a long wait.
        kind = current.waiting_for if current.deadline > current.timeout else WaitingFor.HEALTH
        result = _wait(current, _Wait(kind, message))
    else:
        seen = _without_failed_credentials(current, seen)
        result = _step(_count_phases(current, seen), seen)
    if not result.is_active:
        return replace(result, waiting_for=WaitingFor.NOTHING, waited=0)
    has_moved = (result.state, result.assignments) != (rollout.state, rollout.assignments)
    has_moved |= result.restores_objects != rollout.restores_objects or seen.has_released_claims
    has_moved |= result.unsaved != rollout.unsaved
    if has_moved or _is_downloading(result, seen):
        return replace(result, waited=0)
    completed = _count_completed(result, seen)
    if completed > result.most_completed.get(result.waiting_for, 0):
        return replace(result, waited=0, most_completed={**result.most_completed, result.waiting_for: completed})
    result = replace(result, waited=round(rollout.waited + seen.elapsed, 1))
    return _pass_deadline(result, seen) if result.waited > result.deadline else result


def _is_downloading(rollout: Rollout, seen: Observation) -> bool:
    """Return whether any download advances. The machines share the control planes, so others may be in the queue."""
    is_awaited = rollout.waiting_for in (WaitingFor.CONFIRMATION, WaitingFor.PREPARATION)
    preparing = (report for report in seen.reports.values() if report.phase == Phase.PREPARING)
    return is_awaited and any(report.is_downloading for report in preparing)


def _count_completed(rollout: Rollout, seen: Observation) -> int:
    """Measure the current wait. Drains and evicted workloads do not count: any tenant could prolong these waits."""
    if rollout.state == RolloutState.OFFERED:
        return rollout.counts.get(Phase.READY, 0)
    if (rollout.state, rollout.waiting_for) == (RolloutState.VERIFYING, WaitingFor.WORKLOADS):
        return seen.readiness.ready_pods + 1  # the end of the wait for the objects is progress too
    if seen.saving:
        return seen.saving.completed + 1
    return seen.completed + seen.helm.completed


def is_drained(report: MachineReport, roles: Mapping[str, str]) -> bool:
    """Return whether a machine is drained before its activation. The only Node is not: its pods have nowhere to go."""
    if report.phase != Phase.READY or not report.needs_drain:
        return False
    nodes = (name for name, role in roles.items() if role in ("control-plane", "worker"))
    return len(list(islice(nodes, 2))) > 1


def _without_failed_credentials(rollout: Rollout, seen: Observation) -> Observation:
    """Let a rollback go on without the withdrawn update's credentials and network, which may be what has failed."""
    if not rollout.is_rollback or rollout.rotates_keys:
        return seen
    optional = {name: report for name, report in seen.reports.items() if report.is_optional}
    failed = [name for name, report in optional.items() if report.phase == Phase.FAILED]
    has_failed_server = any(seen.roles[name] != "worker" for name in failed)
    reports = dict(seen.reports)
    for name, report in optional.items():
        counts = has_failed_server or (failed and seen.roles[name] == "worker")  # no worker decides for servers
        if counts or report.phase == Phase.REFUSED:
            cause = report.reason or f"the newest have failed on {abbreviate(failed)}"
            reports[name] = replace(report, phase=Phase.DONE, reason=f"keeps older credentials and network: {cause}")
    return replace(seen, reports=reports)


def _count_phases(rollout: Rollout, seen: Observation) -> Rollout:
    if rollout.state == RolloutState.ABORTED:
        return rollout
    phases = Counter(Phase.OFFLINE if report.phase == Phase.LOST else report.phase for report in seen.reports.values())
    return replace(rollout, counts={phase.value: count for phase, count in sorted(phases.items())})


def _step(rollout: Rollout, seen: Observation) -> Rollout:
    if rollout.assignments:
        return _continue_batch(rollout, seen)
    if seen.helm.failure:
        return _pause_for_objects(rollout, f"paused: {seen.helm.failure}", seen)
    match rollout.state:
        case RolloutState.OFFERED:
            return replace(rollout, waiting_for=WaitingFor.CONFIRMATION)
        case RolloutState.UPDATING if rollout.restores_objects:
            waiting = _wait(rollout, _Wait(WaitingFor.OBJECTS, seen.pending or "the objects are rolled back"))
            return replace(waiting, restores_objects=bool(seen.pending))
        case RolloutState.UPDATING if rollout.saves_data:
            return _save_data(rollout, seen)
        case RolloutState.UPDATING:
            return _begin_batch(rollout, seen)
        case RolloutState.VERIFYING if seen.helm.is_hook_running:  # the turn of a late machine could kill the hook
            return _verify(rollout, seen)
        case RolloutState.VERIFYING | RolloutState.FINISHED if _candidates(rollout, seen):
            return move(rollout, Trigger.LATE_MACHINE, f"continuing with {abbreviate(_candidates(rollout, seen))}")
        case RolloutState.VERIFYING:
            return _verify(rollout, seen)
        case RolloutState.COMMITTING if seen.pending:
            return _wait(rollout, _Wait(WaitingFor.COMMIT, seen.pending))
        case RolloutState.COMMITTING:
            return _end_round(rollout, seen)
        case RolloutState.FINISHED:
            return rollout
        case _:
            return replace(rollout, message=rollout.pause_reason or rollout.message)


def _verify(rollout: Rollout, seen: Observation) -> Rollout:
    """Wait for the objects, and then for the workloads. A key rotation is complete before that second wait."""
    unready = seen.readiness.unready
    if seen.pending:
        return _wait(
            rollout, _Wait(WaitingFor.COMMIT if unready or seen.completed else WaitingFor.OBJECTS, seen.pending)
        )
    if rollout.saves_data:
        return _save_data(_with_finished_keys(rollout), seen)
    if seen.readiness.is_optional and rollout.waited + seen.elapsed > rollout.timeout:
        unready = ()
    if unready and not (rollout.is_forced and rollout.has_unready_workloads):
        rollout = _with_finished_keys(rollout)
        return _wait(rollout, _Wait(WaitingFor.WORKLOADS, f"waiting until workloads are ready: {abbreviate(unready)}"))
    if lines := [*seen.readiness.unready, *seen.readiness.excused]:
        rollout = replace(rollout, warning=_add_warning(rollout, f"not ready: {abbreviate(lines)}"))
    if (unready or rollout.skips_objects) and rollout.round >= len(rollout.rounds):
        rollout = _postpone_removals(rollout)
    return move(rollout, Trigger.DONE, "removing what the cluster no longer needs")


def _save_data(rollout: Rollout, seen: Observation) -> Rollout:
    """Wait for the clones and copies, and then let objects and Helm releases change."""
    if seen.saving is None and rollout.unsaved and is_available(rollout.unsaved.node, seen):
        rollout = replace(rollout, leader=rollout.unsaved.node)
    exit_code, message, _ = seen.saving or Saving()
    if exit_code is None:
        message = ": ".join(filter(None, ("saving the data of claims for a rollback", message)))
        return _wait(rollout, _Wait(WaitingFor.PREPARATION, message))
    if exit_code:
        reason = message if exit_code == 1 and message else f"see on {rollout.leader}: journalctl -u nodebake-update"
        rollout = replace(rollout, blocked_drains=(), has_blocked_objects=False, has_unsaved_data=True, is_forced=False)
        message = f"paused, because the data of claims is not saved: {reason}. {_UNSAVED_REMEDY}. {_UNDO_REMEDY}"
        return transitions.pause(rollout, Trigger.PROBLEM, message)
    rollout = replace(rollout, has_blocked_objects=False, has_unsaved_data=False).with_unsaved(None)
    rollout = replace(rollout, warning=_add_warning(rollout, message))
    return _wait(rollout, _Wait(WaitingFor.OBJECTS, "updating the applications"))


def is_available(name: str, seen: Observation) -> bool:
    """Return whether a control plane could take the lead."""
    report = seen.reports.get(name, MachineReport())
    return report.phase in (Phase.READY, Phase.DONE) and not report.health_problem


def _postpone_removals(rollout: Rollout) -> Rollout:
    """Withdraw the approval to remove what may still do the work of a failed object, release or workload."""
    remaining = approvals.without_replaceable(rollout.consent)
    notes = (approvals.LOSS, approvals.RECREATED)  # these entries allow changes, not removals
    kept = [title for title in rollout.consent if title not in remaining and not title.startswith(notes)]
    if kept:
        warning = f"kept until a later update, because a replacement may have failed: {abbreviate(kept)}"
        rollout = replace(rollout, warning=_add_warning(rollout, warning))
    return replace(rollout, consent=remaining)


def _with_finished_keys(rollout: Rollout) -> Rollout:
    return replace(rollout, keys_finished=rollout.keys_begun) if rollout.has_bundle else rollout


def _wait(rollout: Rollout, wait: _Wait) -> Rollout:
    return replace(rollout, waiting_for=wait.kind, message=wait.message)


def _pass_deadline(rollout: Rollout, seen: Observation) -> Rollout:
    """End the current wait, which has lasted too long."""
    if rollout.state == RolloutState.OFFERED:
        message = f"aborted: the update was not started within {rollout.deadline} s of the machines' last progress"
        return move(rollout, Trigger.PROBLEM, message)
    # A drain would kill a hook. And held claims keep their pods down, so the operator must learn of that at once.
    holds_machines = seen.helm.is_hook_running or (rollout.held_claims and not rollout.images)
    if rollout.restores_objects and holds_machines and not rollout.skips_objects:
        if rollout.waited <= rollout.timeout:
            return rollout
        return _pause_for_objects(rollout, f"paused after {rollout.timeout} s: {rollout.message}", seen)
    if rollout.restores_objects:  # the state VERIFYING waits for them again
        return replace(rollout, restores_objects=False, waited=0)
    reason = f"paused after {rollout.deadline} s without progress: {rollout.message}"
    if (rollout.state, rollout.waiting_for) == (RolloutState.VERIFYING, WaitingFor.WORKLOADS):
        rollout = replace(rollout, blocked_drains=(), has_unready_workloads=True, is_forced=False)
        remedy = _FINISH_REMEDY if rollout.is_rollback else f"{_UNDO_REMEDY}. {_FINISH_REMEDY}"
        return transitions.pause(rollout, Trigger.PROBLEM, f"{reason}. {remedy}")
    if rollout.waiting_for == WaitingFor.WORKLOADS:  # otherwise any tenant could stop all updates
        names = _names_of(rollout.workloads)
        warning = f"evicted workloads were not available again after {rollout.deadline} s: {names}"
        message = f"continuing, although {warning}"
        return replace(rollout, workloads={}, waited=0, warning=_add_warning(rollout, warning), message=message)
    if rollout.waiting_for == WaitingFor.DRAIN:
        blocked = tuple(name for name in rollout.assigned(Assignment.DRAIN) if seen.drains.get(name) != "")
        rollout = replace(rollout, blocked_drains=blocked, has_blocked_objects=False, is_forced=False)
        remedy = f"To delete the remaining pods of {abbreviate(blocked)} {_FORCE_REMEDY}"
        return transitions.pause(rollout, Trigger.PROBLEM, f"{reason}. {remedy}")
    if seen.can_skip:
        return _pause_for_objects(rollout, reason, seen)
    given_up = rollout.assigned(Assignment.RELEASE)
    remaining = [name for name in rollout.assignments if name not in given_up]
    if rollout.state in WORKING_STATES:
        rollout = transitions.pause(rollout, Trigger.PROBLEM, reason)
    if given_up:  # no later step releases these Nodes
        rollout = _warn(rollout, f"{abbreviate(given_up)} may still be cordoned. Run: kubectl uncordon NAME")
    return replace(rollout, assignments=dict.fromkeys(remaining, Assignment.RELEASE), waited=0)


def _pause_for_objects(rollout: Rollout, reason: str, seen: Observation) -> Rollout:
    if seen.helm.hook:
        reason += f"; {seen.helm.hook}. {_REPEAT_REMEDY}"
    if not rollout.is_rollback:
        reason += f". {_UNDO_REMEDY}"
    remedy = f"{_SKIP_REMEDY}. {_FORCED_CLAIMS}" if rollout.held_claims else _SKIP_REMEDY
    rollout = replace(rollout, blocked_drains=(), has_blocked_objects=True, is_forced=False)
    return transitions.pause(rollout, Trigger.PROBLEM, f"{reason}. {remedy}")


def _warn(rollout: Rollout, warning: str) -> Rollout:
    """Add a warning to the message, also for the rest of a pause."""
    message = f"{rollout.message}; warning: {warning}"
    pause_reason = message if rollout.pause_reason else ""
    return replace(rollout, warning=_add_warning(rollout, warning), message=message, pause_reason=pause_reason)


def _add_warning(rollout: Rollout, warning: str) -> str:
    """Return all warnings of the rollout. If they become too long, the first ones stay: later ones often follow."""
    if warning in rollout.warning or len(rollout.warning) > _MAX_WARNINGS:
        return rollout.warning
    return f"{rollout.warning}; {warning}" if rollout.warning else warning


def _continue_batch(rollout: Rollout, seen: Observation) -> Rollout:
    """Move each machine of the batch to its next step. Pause if one of the machines has failed."""
    new_workloads = [item for item in seen.new_workloads.items() if item[0] not in rollout.workloads]
    workloads = {**rollout.workloads, **dict(new_workloads[: MAX_WORKLOADS - len(rollout.workloads)])}
    blocker = _unavailable_server(rollout.assignments, rollout, seen) if rollout.assigned(Assignment.DRAIN) else None
    assignments = dict(rollout.assignments)
    failure = ""
    for name, assignment in rollout.assignments.items():
        if assignment == Assignment.RELEASE:
            continue
        report = seen.reports[name]
        if report.phase in (Phase.FAILED, Phase.REFUSED, Phase.LOST):
            failure = f"paused at {name}: {report.reason or 'the machine has stopped answering during its update'}"
            assignments[name] = Assignment.RELEASE
        elif _has_completed(assignment, report) or (rollout.batch_goes_back and report.is_optional):
            assignments[name] = Assignment.RELEASE
        elif assignment == Assignment.DRAIN and seen.drains.get(name) == "" and blocker is None:
            assignments[name] = Assignment.ACTIVATE
    if failure:  # no further machine may begin
        assignments |= dict.fromkeys(rollout.assigned(Assignment.DRAIN), Assignment.RELEASE)
    rollout = replace(rollout, assignments=assignments, workloads=workloads)
    if failure and rollout.state in WORKING_STATES:
        rollout = transitions.pause(rollout, Trigger.PROBLEM, failure)
    elif failure:
        rollout = replace(rollout, pause_reason=failure)
    return _wait(rollout, _batch_wait(rollout, seen, blocker))


def _has_completed(assignment: Assignment, report: MachineReport) -> bool:
    if report.phase in NEXT_ASSIGNMENTS:  # the machine waits, perhaps for a later assignment
        return NEXT_ASSIGNMENTS[report.phase] != (Assignment.ACTIVATE if assignment == Assignment.DRAIN else assignment)
    return report.phase in (Phase.DONE, Phase.SKIPPED)


def _batch_wait(rollout: Rollout, seen: Observation, blocker: _Wait | None) -> _Wait:
    draining = rollout.assigned(Assignment.DRAIN)
    for name in draining:
        if seen.drains.get(name):
            return _Wait(WaitingFor.DRAIN, f"draining {name}: {seen.drains[name]}")
    if draining and blocker:
        return blocker
    parts = [rollout.pause_reason] if rollout.pause_reason else []
    for assignment in _ACTIVITIES:
        if names := rollout.assigned(assignment):
            parts.append(f"{_activity(rollout, assignment)} {abbreviate(names)}")
    if parts and rollout.pace.minutes_left > 0 and rollout.state == RolloutState.UPDATING:
        parts.append(f"about {rollout.pace.minutes_left} min left for the workers")
    return _Wait(WaitingFor.DRAIN if draining else WaitingFor.ACTIVATION, "; ".join(parts) or rollout.message)


def _activity(rollout: Rollout, assignment: Assignment) -> str:
    if assignment == Assignment.ACTIVATE and rollout.is_rollback:
        return "rolling back"
    if assignment == Assignment.ACTIVATE and rollout.is_reboot:
        return "restarting"
    return _ACTIVITIES[assignment]


def _begin_batch(rollout: Rollout, seen: Observation) -> Rollout:
    """Give assignments to the next machines, if nothing speaks against it. Without such machines, end the state."""
    workloads = {key: count for key, count in rollout.workloads.items() if key not in seen.recovered}
    rollout = replace(rollout, workloads=workloads)
    candidates = _candidates(rollout, seen)
    batch = _choose_batch(candidates, rollout, seen)
    if problem := _failed_server(batch, rollout, seen):
        return transitions.pause(rollout, Trigger.PROBLEM, problem)
    if wait := _unavailable_server(batch, rollout, seen) or _busy_worker(batch, rollout, seen):
        return _wait(rollout, wait)
    if not batch:
        if rollout.is_reboot:
            return _conclude(rollout, seen, "finished", Trigger.REBOOTED)
        return move(rollout, Trigger.DONE, "waiting until the cluster's Kubernetes objects are applied")
    assignments = {name: _first_assignment(name, seen) for name in batch}
    can_recover = not rollout.held_claims  # the pods of held claims start only after the machines' turns
    if workloads and can_recover and Assignment.DRAIN in assignments.values():
        message = f"waiting until evicted workloads are available again: {_names_of(workloads)}"
        return _wait(rollout, _Wait(WaitingFor.WORKLOADS, message))
    batch_reboots = any(seen.reports[name].needs_reboot for name in batch)
    goes_back = rollout.is_rollback and _goes_back(seen.reports[batch[0]])
    rollout = replace(rollout, assignments=assignments, batch_reboots=batch_reboots, batch_goes_back=goes_back)
    if Assignment.FINALIZE in assignments.values():
        rollout = replace(rollout, finalized_generation=rollout.generation)
    rollout = replace(rollout, pace=_pace(batch, candidates, rollout, seen))
    if _needs_canary(batch[0], rollout, seen):
        rollout = replace(
            rollout, canary=batch[0], tried_impacts=(*rollout.tried_impacts, seen.reports[batch[0]].impact)
        )
    waiting = [name for name in _in_phase(seen, "worker", Phase.READY, Phase.STALE) if name not in assignments]
    rollout = replace(rollout, upcoming=tuple(_choose_batch(waiting, rollout, seen)))
    return _wait(rollout, _batch_wait(rollout, seen, None))


def _names_of(workloads: Collection[str]) -> str:
    return abbreviate([key.removeprefix(CUSTOM_WORKLOAD).replace(":", "/") for key in workloads])


def _pace(batch: Sequence[str], candidates: Sequence[str], rollout: Rollout, seen: Observation) -> Pace:
    """Measure the workers' turns when a batch begins. Only turns of the same kind predict each other."""
    reports = [seen.reports[name] for name in candidates]
    kinds = {
        f"{report.phase} {report.restarts_nothing} {report.needs_drain} {report.needs_reboot}" for report in reports
    }
    if seen.roles[batch[0]] != "worker" or len(kinds) > 1 or _needs_canary(batch[0], rollout, seen):
        return Pace()
    turns = f"{rollout.attempt_id} {kinds.pop()}"
    completed = rollout.pace.workers - len(candidates)
    if turns != rollout.pace.turns or completed <= 0:
        return Pace(turns, seen.now, len(candidates))
    seconds_each = (seen.now - rollout.pace.since) / completed
    return rollout.pace._replace(minutes_left=math.ceil(seconds_each * len(candidates) / 60))


def _in_phase(seen: Observation, role: str, *phases: Phase) -> list[str]:
    return [name for name in seen.roles if seen.roles[name] == role and seen.reports[name].phase in phases]


def _candidates(rollout: Rollout, seen: Observation) -> list[str]:
    """Return the machines of the first stage that is not complete."""
    stages = [_in_phase(seen, role, phase) for role, phase in _STAGES]
    if rollout.is_rollback:  # other machines cannot become healthy before the servers that the update has broken
        going_back = [[name for name in stage if _goes_back(seen.reports[name])] for stage in stages]
        stages = [*(_broken_servers(stage, seen) for stage in going_back), *reversed(going_back), *stages]
    elif rollout.waited >= _RECOVERY_S:  # earlier stages wait for a broken server, which only its own turn may repair
        stages = [*(_broken_servers(stage, seen) for stage in stages), *stages]
    return next(filter(None, stages), [])


def _broken_servers(stage: Sequence[str], seen: Observation) -> list[str]:
    """Return the unhealthy machines other than workers that are ready to activate."""
    servers = {name: seen.reports[name] for name in stage if seen.roles[name] != "worker"}
    return [name for name, report in servers.items() if report.phase == Phase.READY and report.health_problem]


def _goes_back(report: MachineReport) -> bool:
    return report.phase == Phase.READY and not report.is_optional


def _needs_canary(name: str, rollout: Rollout, seen: Observation) -> bool:
    """Return whether no canary has tried a worker's change. A canary proves nothing about another pool's files."""
    report = seen.reports[name]
    if seen.roles[name] != "worker" or report.restarts_nothing or len(rollout.tried_impacts) >= MAX_CANARIES:
        return False
    return not rollout.canary or report.impact not in ("", *rollout.tried_impacts)


def _choose_batch(candidates: Sequence[str], rollout: Rollout, seen: Observation) -> list[str]:
    if not candidates:
        return []
    first = candidates[0]
    if seen.roles[first] != "worker":
        # An unhealthy machine goes first: the cluster does not depend on it, and the update may repair it.
        unhealthy = [name for name in candidates if seen.reports[name].health_problem]
        undisturbed = [name for name in candidates if seen.reports[name].restarts_nothing]
        return unhealthy[:1] or undisturbed or [first]
    if untried := [name for name in candidates if _needs_canary(name, rollout, seen)]:
        # A worker with its own Linux would not test another operating system.
        return [next((name for name in untried if seen.reports[name].needs_reboot), untried[0])]

    def group(name: str) -> tuple[str, bool]:
        return seen.zones.get(name, ""), seen.reports[name].restarts_nothing

    percent = 100 if seen.reports[first].restarts_nothing else rollout.batch_percent
    size = list(seen.roles.values()).count("worker") * percent // 100
    first_group = group(first)
    return [name for name in candidates if group(name) == first_group][: min(max(size, 1), MAX_BATCH)]


def _first_assignment(name: str, seen: Observation) -> Assignment:
    report = seen.reports[name]
    return Assignment.DRAIN if is_drained(report, seen.roles) else NEXT_ASSIGNMENTS[report.phase]


def _servers(batch: Collection[str], rollout: Rollout, seen: Observation) -> dict[str, MachineReport]:
    """Return the reports of the machines other than workers on which a batch depends."""
    is_late = not (rollout.provisional_generation or rollout.is_reboot)
    if is_late and all(seen.roles[name] == "worker" for name in batch):  # the servers have had the update
        return {}
    servers = {name: seen.reports[name] for name, role in seen.roles.items() if role != "worker"}
    offline = {name for name, report in servers.items() if report.phase in (Phase.OFFLINE, Phase.LOST)}
    return {name: report for name, report in servers.items() if name not in offline or name not in rollout.absent}


def _failed_server(batch: Collection[str], rollout: Rollout, seen: Observation) -> str:
    for name, report in _servers(batch, rollout, seen).items():
        if report.phase in (Phase.FAILED, Phase.REFUSED):
            return f"paused at {name}: {report.reason}"
        # A skipped machine may be older than the next kubelet. An unhealthy one may be catching up, and is waited for.
        if report.phase == Phase.SKIPPED and not report.health_problem:
            return f"paused at {name}: {report.reason or 'it was changed by hand. Apply the update bundle again'}"
    return ""


def _unavailable_server(batch: Collection[str], rollout: Rollout, seen: Observation) -> _Wait | None:
    """Return the wait for a machine outside of the batch that the cluster depends on."""
    # The rollback of a worker or of an unhealthy server takes nothing from the cluster that still works.
    risks_nothing = all(seen.roles[name] == "worker" or seen.reports[name].health_problem for name in batch)
    for name, report in _servers(batch, rollout, seen).items():
        if name in batch:
            continue
        if report.health_problem and not (rollout.is_rollback and risks_nothing):
            return _Wait(WaitingFor.HEALTH, f"waiting for {name} to become healthy: {report.health_problem}")
        if report.phase != Phase.DONE and report.phase not in NEXT_ASSIGNMENTS:
            kind = _BUSY_PHASES.get(report.phase, WaitingFor.HEALTH)
            return _Wait(kind, f"waiting for {name}: the machine {describe_phase(rollout, report.phase)}")
    return None


def _busy_worker(batch: Sequence[str], rollout: Rollout, seen: Observation) -> _Wait | None:
    """Return the wait for workers that may still need an assignment, if the batch must come after all workers."""
    if batch:
        is_server_rollback = rollout.is_rollback and seen.roles[batch[0]] != "worker"
        if not is_server_rollback and seen.reports[batch[0]].phase != Phase.EMULATING:
            return None
    busy = _in_phase(seen, "worker", *_BUSY_PHASES)
    if not busy:
        return None
    report = seen.reports[busy[0]]
    reason = report.reason or f"{busy[0]} {describe_phase(rollout, report.phase)}"
    return _Wait(_BUSY_PHASES[report.phase], f"waiting for {abbreviate(busy)}: {reason}")


def _end_round(rollout: Rollout, seen: Observation) -> Rollout:
    warning = "; ".join(filter(None, (rollout.warning, seen.warning)))
    rollout = replace(_with_finished_keys(rollout), warning=warning, has_unready_workloads=False)
    if rollout.round >= len(rollout.rounds):
        outcome = "finished rolling back" if rollout.is_rollback else "finished"
        if rollout.target and rollout.target.confirmed.bundle in ("", rollout.manifest):
            rollout = replace(rollout, target=replace(rollout.target, is_finished=True))
        elif rollout.target:
            outcome += "; to finish the key rotation, run: sudo nodebake update reapply"
        return replace(_conclude(rollout, seen, outcome), provisional_generation=0)
    return replace(
        move(rollout, Trigger.NEXT_ROUND, "starting the next step of the key rotation"),
        manifest=rollout.rounds[rollout.round],
        keys_begun=rollout.keys_begun + 1,
        started=seen.now,
        canary="",
        tried_impacts=(),
        has_blocked_objects=False,
        is_forced=False,
        counts={},
    )


def _conclude(rollout: Rollout, seen: Observation, outcome: str, trigger: Trigger = Trigger.DONE) -> Rollout:
    parts = [outcome]
    for label, phases in (_NOT_REBOOTED if rollout.is_reboot else _LEFT_OUT).items():
        names = [name for name, report in seen.reports.items() if report.phase in phases]
        if names:
            reason = seen.reports[names[0]].reason
            parts.append(f"{label}: {abbreviate(names)}" + (f" ({reason})" if reason else ""))
    if names := [name for name, report in seen.reports.items() if report.phase == Phase.DONE and report.reason]:
        parts.append(f"warning from {abbreviate(names)}: {seen.reports[names[0]].reason}")
    if seen.missing_pods:
        parts.append(f"warning: evicted, and not created again yet: {abbreviate(seen.missing_pods)}")
    if rollout.warning:
        parts.append(f"warning: {rollout.warning}")
    concluded = move(rollout, trigger, "; ".join(parts))
    return replace(concluded, workloads={}, blocked_drains=(), has_blocked_objects=False, is_forced=False, warning="")
