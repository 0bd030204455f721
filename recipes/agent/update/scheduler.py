"""Decide which machines get the next assignments, from the rollout and the machines' reports. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import replace

from ..protocol.rollout import PAUSED, Assignment, MachineReport, Phase, Rollout
from .progress import PHASE_DESCRIPTIONS

# (role, phase) of the machines that get assignments, in this order. No kubelet may be newer than an API server.
_STAGES: tuple[tuple[str, Phase], ...] = (
    ("etcd", "ready"),
    ("load-balancer", "ready"),
    ("control-plane", "ready"),
    ("control-plane", "emulating"),
    ("control-plane", "stale"),
    ("worker", "ready"),
    ("worker", "stale"),
)
_STABLE_PHASES: tuple[Phase, ...] = ("ready", "emulating", "stale", "done")
_FOLLOW_UP_ASSIGNMENTS: Mapping[Phase, Assignment] = {"emulating": "finalize", "stale": "renew"}
_ACTIVITIES: Mapping[Assignment, str] = {
    "drain": "draining",
    "activate": "activating the update on",
    "finalize": "ending the emulation of the previous Kubernetes version on",
    "renew": "renewing certificates and tokens on",
}
_LEFT_OUT: Mapping[str, tuple[Phase, ...]] = {  # the machines that a finished rollout has not updated
    "offline, will be updated when they come back": ("offline", "lost"),
    "skipped, because they were installed or changed by hand after the rollout began": ("skipped",),
    "not updated because of an error": ("refused", "failed"),
}
_MAX_NAMES = 5


def advance(rollout: Rollout, roles: Mapping[str, str], reports: Mapping[str, MachineReport]) -> Rollout:
    """Return the next state of a rollout.

    Args:
        rollout: The stored state.
        roles: Machine name -> role, for all machines of the update.
        reports: Machine name -> report, for the same machines.
    """
    phases = Counter[str]("offline" if report.phase == "lost" else report.phase for report in reports.values())
    rollout = replace(rollout, counts=dict(sorted(phases.items())))
    if rollout.mode == "prepare":
        return rollout
    if rollout.assignments:  # new assignments wait for one more step, in which the coordinator uncordons these machines
        rollout = _end_assignments(rollout, roles, reports)
    elif not rollout.halt_reason:
        rollout = _assign(rollout, roles, reports)
    return replace(rollout, message=_describe_activity(rollout) or rollout.message)


def next_round(rollout: Rollout, now: float) -> Rollout:
    """Return the state after a finished round. A further round starts at `now`, in seconds since 1970."""
    rollout = replace(rollout, keys_finished=rollout.keys_begun)
    if rollout.round >= len(rollout.rounds):
        return rollout
    return replace(
        rollout,
        manifest=rollout.rounds[rollout.round],
        keys_begun=rollout.keys_begun + 1,
        started=now,
        has_canary=False,
        is_finished=False,
        counts={},
        message="starting the next step of the key rotation",
    )


def blocker(chosen: Collection[str], roles: Mapping[str, str], reports: Mapping[str, MachineReport]) -> str | None:
    """Return why the chosen machines must wait: another machine that the cluster depends on is not available."""
    for name, report in reports.items():
        if roles[name] == "worker" or name in chosen:
            continue
        if report.health_problem:
            return f"waiting for {name} to become healthy: {report.health_problem}"
        if report.phase not in _STABLE_PHASES:
            return f"waiting for {name}: the machine {PHASE_DESCRIPTIONS[report.phase]}"
    return None


def abbreviate(names: Collection[str]) -> str:
    """Return the first few names, and the number of the others."""
    text = ", ".join(list(names)[:_MAX_NAMES])
    return f"{text} and {len(names) - _MAX_NAMES} more" if len(names) > _MAX_NAMES else text


def _describe_activity(rollout: Rollout) -> str:
    parts = [rollout.halt_reason] if rollout.halt_reason else []
    for assignment, activity in _ACTIVITIES.items():
        names = [name for name in rollout.assignments if rollout.assignments[name] == assignment]
        if names:
            is_rolling_back = assignment == "activate" and rollout.mode == "rollback"
            parts.append(f"{'rolling back' if is_rolling_back else activity} {abbreviate(names)}")
    return "; ".join(parts)


def _end_assignments(rollout: Rollout, roles: Mapping[str, str], reports: Mapping[str, MachineReport]) -> Rollout:
    assignments = dict(rollout.assignments)
    halt_reason = rollout.halt_reason
    for name, assignment in rollout.assignments.items():
        report = reports[name]
        if report.phase in ("failed", "refused", "lost"):
            halt_reason = f"halted at {name}: {report.reason or 'the machine has stopped answering during its update'}"
            del assignments[name]
        elif report.phase in ("done", "skipped") or _FOLLOW_UP_ASSIGNMENTS.get(report.phase, assignment) != assignment:
            del assignments[name]
        elif rollout.halt_reason == PAUSED and roles[name] == "worker":
            del assignments[
                name
            ]  # otherwise a stolen worker could keep it, and block the update that denies the worker
    if halt_reason:
        assignments = {name: assignment for name, assignment in assignments.items() if assignment != "drain"}
    return replace(rollout, halt_reason=halt_reason, assignments=assignments)


def _assign(rollout: Rollout, roles: Mapping[str, str], reports: Mapping[str, MachineReport]) -> Rollout:
    def machines_in(role: str, *phases: Phase) -> list[str]:
        return [name for name in roles if roles[name] == role and reports[name].phase in phases]

    stages = reversed(_STAGES) if rollout.mode == "rollback" else _STAGES
    candidates = next(filter(None, (machines_in(role, phase) for role, phase in stages)), [])
    if not candidates and rollout.is_finished:
        return _finish(rollout, reports)
    is_worker_stage = bool(candidates) and roles[candidates[0]] == "worker"
    if is_worker_stage:
        batch_size = max(1, list(roles.values()).count("worker") * rollout.batch_percent // 100)
        chosen = candidates[: batch_size if rollout.has_canary else 1]
    else:  # an unhealthy machine first: the cluster does not depend on it, and the update may repair it
        chosen = sorted(candidates, key=lambda name: not reports[name].health_problem)[:1]
    for name, report in reports.items():
        if roles[name] != "worker" and report.phase in ("failed", "refused"):
            return replace(rollout, halt_reason=f"halted at {name}: {report.reason}")
        if roles[name] != "worker" and report.phase == "skipped":  # the machine may be older than the next kubelet
            problem = "the machine was installed or changed by hand after the rollout began"
            return replace(rollout, halt_reason=f"halted at {name}: {problem}. Apply the newest update bundle")
    if message := blocker(chosen, roles, reports):
        return replace(rollout, message=message)
    busy = machines_in("worker", "preparing", "activating")
    if busy and not is_worker_stage and (not candidates or rollout.mode == "rollback"):
        report = reports[busy[0]]
        reason = report.reason or f"{busy[0]} {PHASE_DESCRIPTIONS[report.phase]}"
        return replace(rollout, message=f"waiting for {abbreviate(busy)}: {reason}")
    if not candidates:
        return _finish(rollout, reports)
    has_other_nodes = sum(role in ("control-plane", "worker") for role in roles.values()) > 1
    assignments = {name: _assignment_for(reports[name], can_drain=has_other_nodes) for name in chosen}
    return replace(rollout, assignments=assignments, has_canary=rollout.has_canary or is_worker_stage)


def _assignment_for(report: MachineReport, *, can_drain: bool) -> Assignment:
    if report.phase in _FOLLOW_UP_ASSIGNMENTS:
        return _FOLLOW_UP_ASSIGNMENTS[report.phase]
    return "drain" if report.needs_drain and can_drain else "activate"


def _finish(rollout: Rollout, reports: Mapping[str, MachineReport]) -> Rollout:
    parts = ["finished" if rollout.mode == "forward" else "finished rolling back"]
    for label, phases in _LEFT_OUT.items():
        names = [name for name, report in reports.items() if report.phase in phases]
        if names:
            reason = reports[names[0]].reason
            parts.append(f"{label}: {abbreviate(names)}" + (f" ({reason})" if reason else ""))
    return replace(rollout, is_finished=True, message="; ".join(parts))
