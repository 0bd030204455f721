"""Turn a machine's decision into its report, and its turn into an activation. No I/O."""

from __future__ import annotations

import textwrap
from dataclasses import replace

from nodebake.protocol.machine.restarts import Impact
from nodebake.protocol.updates.rollout import NEXT_ASSIGNMENTS, Assignment, MachineReport, Phase, Rollout, RolloutState
from nodebake.protocol.updates.rotation import Keys, RotationStep
from nodebake.protocol.updates.target import ClusterTarget, Position

from .activation import STABLE_S, Action, Activation, ActivationPhase
from .convergence import Decision, LocalState, Step, Verdict

_MAX_OS_VERSION = 200  # characters. Long kernel arguments must not push the variant out of a report
_ACTIONS = {Assignment.ACTIVATE: Action.UPDATE, Assignment.FINALIZE: Action.FINALIZE, Assignment.RENEW: Action.RENEW}


def assess(rollout: Rollout, keys: Keys, local: LocalState, decision: Decision) -> MachineReport:
    """Return the machine's report in a round with these keys. In Phase.PREPARING, it has to prepare its step."""
    if report := _obstacle(rollout, local):
        return report
    if decision.verdict == Verdict.REFUSE:
        return _refusal(decision.reason)
    if decision.step and rollout.state != RolloutState.ABORTED:
        return MachineReport(phase=Phase.PREPARING, is_optional=decision.step.is_optional)
    has_unknown_keys = local.highest_generation > rollout.generation and keys.step != RotationStep.RETIRE
    if decision.verdict != Verdict.RUN or has_unknown_keys:
        return MachineReport(phase=Phase.SKIPPED, reason=decision.reason)
    if local.is_emulating and decision.position != Position.AHEAD:
        return MachineReport(phase=Phase.EMULATING)
    last = local.last
    is_renewed = (last.action, last.phase, last.renewed_keys) == (Action.RENEW, ActivationPhase.DONE, keys.number)
    if keys.needs_renewal and local.has_kubelet and not is_renewed:
        return MachineReport(phase=Phase.STALE)
    return MachineReport(phase=Phase.DONE, reason=decision.reason and f"stays {decision.position}: {decision.reason}")


def assess_reboot(rollout: Rollout, local: LocalState) -> MachineReport:
    """Return the machine's report for `nodebake reboot`. A machine that comes back after the end does not restart."""
    if report := _obstacle(rollout, local):
        return report
    has_rebooted = local.last.rebooted_for == rollout.started and local.last.phase == ActivationPhase.DONE
    if has_rebooted or rollout.state in (RolloutState.FINISHED, RolloutState.ABORTED):
        return MachineReport(phase=Phase.DONE)
    return _ready_to_reboot(local)


def prepared(step: Step, local: LocalState, impact: Impact) -> MachineReport:
    """Return the report of a machine that has prepared a step, whose payload and node files have this impact."""
    variant = f" (variant {impact.host_digest})" if impact.host_digest else ""  # first, because long texts are cut
    changes = f"; changes{variant} {', '.join(impact.host_files)}" if impact.host_files else ""
    loosened = "; ".join(impact.loosened) if step.goes_back else ""
    if step.os_version:
        systems = " -> ".join(textwrap.shorten(text, _MAX_OS_VERSION) for text in (local.os_version, step.os_version))
        return replace(_ready_to_reboot(local, f"reboots; operating system {systems}{changes}"), loosened=loosened)
    description = impact.describe() + changes
    return MachineReport(
        phase=Phase.READY,
        needs_drain=impact.needs_drain,
        impact=description,
        restarts_nothing=impact.is_empty,
        is_optional=step.is_optional,
        loosened=loosened,
    )


def _ready_to_reboot(local: LocalState, impact: str = "") -> MachineReport:
    return MachineReport(phase=Phase.READY, needs_drain=local.has_kubelet, impact=impact, needs_reboot=True)


def _obstacle(rollout: Rollout, local: LocalState) -> MachineReport | None:
    """Return the report of a machine that can begin no activation, or None."""
    last = local.last
    if last.is_running:
        return MachineReport(phase=Phase.ACTIVATING)
    if last.phase == ActivationPhase.FAILED and last.attempt_id == rollout.attempt_id:
        return MachineReport(phase=Phase.FAILED, reason=last.reason, is_optional=last.is_optional)
    if not local.software.digest:
        return _refusal(
            "cannot update the machine: an earlier installation has not finished."
            f" To see why, run on {local.name}: sudo nodebake status"
        )
    return None


def next_action(
    rollout: Rollout, name: str, phase: Phase, highest_sequence: int, is_optional: bool = False
) -> Action | None:
    """Return the activation that a machine has to begin now, if any.

    Args:
        rollout: The newest state that a control plane has sent.
        name: The machine's name.
        phase: The machine's phase.
        highest_sequence: The highest Rollout.sequence that the machine has ever received.
        is_optional: From the machine's report.
    """
    assignment = rollout.assignments.get(name)
    if assignment is None or assignment != NEXT_ASSIGNMENTS.get(phase) or (is_optional and rollout.batch_goes_back):
        return None
    if (rollout.is_rollback or rollout.is_reboot) and rollout.sequence < highest_sequence:
        return None  # against old orders to update, the signed generation protects
    return Action.REBOOT if rollout.is_reboot else _ACTIONS[assignment]


def plan_step(
    rollout: Rollout, target: ClusterTarget, step: Step, local: LocalState, report: MachineReport
) -> Activation:
    """Return the activation that installs a prepared step."""
    last = local.last
    return replace(
        _new_activation(Action.ROLLBACK if step.goes_back else Action.UPDATE, rollout, local),
        restarts_nothing=report.restarts_nothing,
        is_optional=step.is_optional,
        keeps_files=not step.changes_files(local),
        os_version=step.os_version,
        os_files=step.new_os.files if step.new_os else {},
        previous_os_version=local.os_version if step.new_os else last.previous_os_version,
        way_back_os_version=_rollback_os(target, local),
        previous_versions=local.software.components,
        new_generation=target.confirmed.number,
        new_node_files_digest=step.software.digest,
        new_versions=step.software.components,
    )


def overwrites_rollback_os(target: ClusterTarget, step: Step, local: LocalState) -> bool:
    """Return whether a step replaces the system to which a rollback returns, because that is in the other slot."""
    return step.new_os is not None and _rollback_os(target, local) not in (local.os_version, step.os_version)


def _rollback_os(target: ClusterTarget, local: LocalState) -> str:
    has_left_rollback_generation = (
        target.rollback_build is not None and local.last.new_generation > target.rollback_build.number
    )
    return (local.last.way_back_os_version if has_left_rollback_generation else "") or local.os_version


def plan_follow_up(action: Action, rollout: Rollout, keys: Keys, local: LocalState) -> Activation:
    """Return the activation for Action.FINALIZE or Action.RENEW."""
    planned = _new_activation(action, rollout, local)
    return replace(planned, renewed_keys=keys.number) if action == Action.RENEW else planned


def plan_reboot(rollout: Rollout, local: LocalState) -> Activation:
    """Return the activation that only restarts the machine."""
    return replace(_new_activation(Action.REBOOT, rollout, local), keeps_files=True, rebooted_for=rollout.started)


def _new_activation(action: Action, rollout: Rollout, local: LocalState) -> Activation:
    return replace(
        local.last,
        action=action,
        attempt_id=rollout.attempt_id,
        timeout=rollout.timeout,
        stable_time=rollout.canary_time if rollout.canary == local.name else STABLE_S,
        restarts_nothing=False,
        is_optional=False,
        keeps_files=False,
        os_version="",
        os_files={},
    )


def _refusal(reason: str) -> MachineReport:
    return MachineReport(phase=Phase.REFUSED, reason=reason)
