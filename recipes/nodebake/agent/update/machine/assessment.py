"""Decide where one machine stands in a rollout, and whether it acts now. No I/O."""

from __future__ import annotations

import textwrap
from dataclasses import dataclass, replace

from nodebake.protocol import paths, versions
from nodebake.protocol.restarts import Impact
from nodebake.protocol.rollout import NEXT_ASSIGNMENTS, Assignment, MachineReport, Phase, Rollout, RolloutState
from nodebake.protocol.update_round import UpdateRound

from .activation import STABLE_S, Action, Activation, ActivationPhase

_MAX_OS_VERSION = 200  # characters. Long kernel arguments must not push the variant out of a report
_ACTIONS = {Assignment.ACTIVATE: Action.UPDATE, Assignment.FINALIZE: Action.FINALIZE, Assignment.RENEW: Action.RENEW}


@dataclass(frozen=True)
class LocalState:
    """The facts on one machine's disk.

    Attributes:
        name: The machine's name.
        role: The machine's role.
        digest: Digest of the installed node files, or "" during an installation.
        installed_at: When these files were installed, in seconds since 1970.
        version: Identifies what a rollback replaces: the payload and the settings.
        components: The installed versions of Kubernetes, etcd and runc.
        is_emulating: Whether the machine emulates the previous Kubernetes version.
        has_kubelet: Whether a kubelet has joined the cluster.
        last: The last activation.
        highest_generation: Number of the highest generation that the machine has had, or 0 for a fork. None for a
            worker or a load balancer after a rollback: its number does not show whether it has had this update.
        os_version: The running slot's os_image.slot_version(), or "" if the machine has its own Linux.
    """

    name: str
    role: str
    digest: str
    installed_at: float
    version: str
    components: versions.Versions
    is_emulating: bool
    has_kubelet: bool
    last: Activation
    highest_generation: int | None = None
    os_version: str = ""


def assess(rollout: Rollout, manifest: UpdateRound, local: LocalState) -> MachineReport:
    """Return the machine's report. Phase.PREPARING means that the machine needs the update, and has to prepare it."""
    if report := _obstacle(rollout, local):
        return report
    is_irreversible = _has_previous_files(manifest, local) and versions.is_irreversible(
        local.role, local.last.previous_versions, local.components, is_emulating=local.is_emulating
    )
    if rollout.is_rollback:
        if is_irreversible:
            return _refusal(
                "cannot roll back the machine: its new minor version of Kubernetes or etcd has already stored data."
                f" To restore the backup from before the update, follow {paths.RUNBOOK}/update-the-cluster.md"
            )
        return _assess_rollback(manifest, local)
    if _has_files(manifest, local) and not manifest.new_os(local.name, local.os_version):
        return MachineReport(phase=_phase_after_update(manifest, local), is_irreversible=is_irreversible)
    if _is_changed_by_hand(rollout, manifest, local) or rollout.state == RolloutState.ABORTED:
        return MachineReport(phase=Phase.SKIPPED)
    return MachineReport(phase=Phase.PREPARING)


def assess_reboot(rollout: Rollout, local: LocalState) -> MachineReport:
    """Return the machine's report for `nodebake reboot`. A machine that comes back after the end does not restart."""
    if report := _obstacle(rollout, local):
        return report
    has_rebooted = local.last.rebooted_for == rollout.started and local.last.phase == ActivationPhase.DONE
    if has_rebooted or rollout.state in (RolloutState.FINISHED, RolloutState.ABORTED):
        return MachineReport(phase=Phase.DONE)
    return _ready_to_reboot(local)


def prepared(manifest: UpdateRound, local: LocalState, impact: Impact) -> MachineReport:
    """Return the report of a machine that has prepared an update, whose payload and node files have this impact."""
    variant = f" (variant {impact.host_digest})" if impact.host_digest else ""  # first, because long texts are cut
    changes = f"; changes{variant} {', '.join(impact.host_files)}" if impact.host_files else ""
    if new_os := manifest.new_os(local.name, local.os_version):
        systems = " -> ".join(textwrap.shorten(text, _MAX_OS_VERSION) for text in (local.os_version, new_os.version))
        return _ready_to_reboot(local, f"reboots; operating system {systems}{changes}")
    description = impact.describe() + changes
    return MachineReport(
        phase=Phase.READY, needs_drain=impact.needs_drain, impact=description, restarts_nothing=impact.is_empty
    )


def _ready_to_reboot(local: LocalState, impact: str = "") -> MachineReport:
    return MachineReport(phase=Phase.READY, needs_drain=local.has_kubelet, impact=impact, needs_reboot=True)


def _obstacle(rollout: Rollout, local: LocalState) -> MachineReport | None:
    """Return the report of a machine that can begin no activation, or None."""
    last = local.last
    if last.is_running:
        return MachineReport(phase=Phase.ACTIVATING)
    if last.phase == ActivationPhase.FAILED and last.attempt_id == rollout.attempt_id:
        return MachineReport(phase=Phase.FAILED, reason=last.reason)
    if not local.digest:
        return _refusal(
            "cannot update the machine: an earlier installation has not finished."
            f" To see why, run on {local.name}: sudo nodebake status"
        )
    return None


def _assess_rollback(manifest: UpdateRound, local: LocalState) -> MachineReport:
    # A worker's node files stay the same over many generations, so an earlier update may have installed them.
    if local.last.target_generation != manifest.generation.number:
        return MachineReport(phase=Phase.DONE)
    if local.last.previous_os_version not in ("", local.os_version):
        return _ready_to_reboot(local)
    if not _has_previous_files(manifest, local):
        return MachineReport(phase=Phase.DONE)
    needs_drain = versions.needs_drain(local.role, local.components, local.last.previous_versions)
    return MachineReport(phase=Phase.READY, needs_drain=needs_drain)


def _has_files(manifest: UpdateRound, local: LocalState) -> bool:
    return local.digest == manifest.machines[local.name].node_files


def _has_previous_files(manifest: UpdateRound, local: LocalState) -> bool:
    """Return whether the last update has brought the manifest's node files, with another payload or other settings."""
    is_from_update = local.digest == local.last.target_node_files_digest
    return _has_files(manifest, local) and is_from_update and local.version != local.last.previous_version


def _is_changed_by_hand(rollout: Rollout, manifest: UpdateRound, local: LocalState) -> bool:
    """Return whether an operator has installed something since the rollout began, which the update must not undo."""
    last = local.last
    highest = local.highest_generation
    if highest == manifest.generation.number and _has_files(manifest, local):
        return False  # the machine has caught up, except for the operating system of this generation
    is_from_update = local.digest == last.target_node_files_digest
    is_reverted = last.phase == ActivationPhase.FAILED and last.initial_node_files_digest == local.digest
    is_older = highest is not None and highest < manifest.generation.number
    is_newer = highest is not None and highest > manifest.generation.number
    # The rollback of an aborted rollout may end after the next rollout has begun.
    is_rolled_back = last.action == Action.ROLLBACK and local.version == last.previous_version and not is_newer
    return local.installed_at > rollout.started and not (is_from_update or is_reverted or is_older or is_rolled_back)


def next_action(rollout: Rollout, name: str, phase: Phase, highest_sequence: int) -> Action | None:
    """Return the activation that a machine has to begin now, if any.

    Args:
        rollout: The newest state that a control plane has sent.
        name: The machine's name.
        phase: The machine's phase.
        highest_sequence: The highest Rollout.sequence that the machine has ever received.
    """
    assignment = rollout.assignments.get(name)
    if assignment is None or assignment != NEXT_ASSIGNMENTS.get(phase):
        return None
    if not (rollout.is_rollback or rollout.is_reboot):  # the signed generation protects against old orders to update
        return _ACTIONS[assignment]
    if rollout.sequence < highest_sequence:
        return None
    return Action.REBOOT if rollout.is_reboot else Action.ROLLBACK


def plan_activation(
    action: Action, rollout: Rollout, manifest: UpdateRound, local: LocalState, report: MachineReport
) -> Activation:
    """Return the activation that carries out an action."""
    planned = replace(_new_activation(action, rollout, local), restarts_nothing=report.restarts_nothing)
    if action == Action.RENEW:
        return replace(planned, renewed_keys=manifest.keys.number)
    if action == Action.ROLLBACK:
        os_version = local.last.previous_os_version if report.needs_reboot else ""
        return replace(planned, os_version=os_version, keeps_files=not _has_previous_files(manifest, local))
    return _plan_update(planned, manifest, local) if action == Action.UPDATE else planned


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
        keeps_files=False,
        os_version="",
        os_files={},
    )


def _plan_update(planned: Activation, manifest: UpdateRound, local: LocalState) -> Activation:
    # An earlier attempt may have left either the files or the operating system. A rollback has to undo that part too.
    is_repeated = local.last.target_generation == manifest.generation.number
    keeps_files = _has_files(manifest, local)
    if not (is_repeated and keeps_files):
        planned = replace(planned, previous_versions=local.components, previous_version=local.version)
    if new_os := manifest.new_os(local.name, local.os_version):
        planned = replace(
            planned, os_version=new_os.version, os_files=new_os.files, previous_os_version=local.os_version
        )
    elif not is_repeated:
        planned = replace(planned, previous_os_version="")
    return replace(
        planned,
        keeps_files=keeps_files,
        target_generation=manifest.generation.number,
        target_node_files_digest=manifest.machines[local.name].node_files,
        target_versions=manifest.versions,
    )


def _phase_after_update(manifest: UpdateRound, local: LocalState) -> Phase:
    if local.is_emulating:
        return Phase.EMULATING
    last = local.last
    is_renewed = (last.action, last.phase) == (Action.RENEW, ActivationPhase.DONE)
    if (
        manifest.keys.needs_renewal
        and local.has_kubelet
        and not (is_renewed and last.renewed_keys == manifest.keys.number)
    ):
        return Phase.STALE
    return Phase.DONE


def _refusal(reason: str) -> MachineReport:
    return MachineReport(phase=Phase.REFUSED, reason=reason)
