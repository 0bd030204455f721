"""Decide where one machine stands in a rollout, and whether it acts now. No I/O."""

from __future__ import annotations

from dataclasses import dataclass, replace

from ..protocol import paths, versions
from ..protocol.manifest import Manifest
from ..protocol.rollout import Assignment, MachineReport, Phase, Rollout, RolloutState
from .activation import STABLE_S, Action, Activation, ActivationPhase
from .scheduler import NEXT_ASSIGNMENTS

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
        highest_generation: Number of the highest generation that the machine has had. None for workers and load
            balancers, whose node files have no generation.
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


def assess(rollout: Rollout, manifest: Manifest, local: LocalState) -> MachineReport:
    """Return the machine's report. Phase.PREPARING means that the machine needs the update, and has to prepare it."""
    last = local.last
    if last.is_running:
        return MachineReport(phase=Phase.ACTIVATING)
    has_failed = last.phase == ActivationPhase.FAILED
    if has_failed and last.attempt_id == rollout.attempt_id:
        return MachineReport(phase=Phase.FAILED, reason=last.reason)
    if not local.digest:
        return _refusal(
            "cannot update the machine: an earlier installation has not finished."
            f" To see why, run on {local.name}: sudo nodebake status"
        )
    is_updated = local.digest == manifest.machines[local.name].node_files
    is_from_update = local.digest == last.target_node_files_digest
    has_previous = is_updated and is_from_update and local.version != last.previous_version
    is_irreversible = has_previous and versions.is_irreversible(
        local.role, last.previous_versions, local.components, is_emulating=local.is_emulating
    )
    if rollout.is_rollback:
        if is_irreversible:
            return _refusal(
                "cannot roll back the machine: its new minor version of Kubernetes or etcd has already stored data."
                f" To return to the backup from before the update, follow {paths.RUNBOOK}/update-the-cluster.md"
            )
        # A worker's node files stay the same over many generations, so an earlier update may have installed them.
        if not has_previous or last.target_generation != manifest.generation.number:
            return MachineReport(phase=Phase.DONE)
        needs_drain = versions.needs_drain(local.role, local.components, last.previous_versions)
        return MachineReport(phase=Phase.READY, needs_drain=needs_drain)
    if is_updated:
        return MachineReport(phase=_phase_after_update(manifest, local), is_irreversible=is_irreversible)
    if _is_changed_by_hand(rollout, manifest, local) or rollout.state == RolloutState.ABORTED:
        return MachineReport(phase=Phase.SKIPPED)
    return MachineReport(phase=Phase.PREPARING)


def _is_changed_by_hand(rollout: Rollout, manifest: Manifest, local: LocalState) -> bool:
    """Return whether an operator has installed something since the rollout began, which the update must not undo."""
    last = local.last
    highest = local.highest_generation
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
    if not rollout.is_rollback:  # the signed generation protects against old orders to update
        return _ACTIONS[assignment]
    return Action.ROLLBACK if rollout.sequence >= highest_sequence else None


def plan_activation(
    action: Action, rollout: Rollout, manifest: Manifest, local: LocalState, report: MachineReport
) -> Activation:
    """Return the activation that carries out an action."""
    stable_time = rollout.canary_time if rollout.canary == local.name else STABLE_S
    planned = replace(
        local.last,
        action=action,
        attempt_id=rollout.attempt_id,
        timeout=rollout.timeout,
        stable_time=stable_time,
        restarts_nothing=report.restarts_nothing,
    )
    if action == Action.RENEW:
        return replace(planned, renewed_keys=manifest.keys.number)
    if action != Action.UPDATE:
        return planned
    return replace(
        planned,
        target_generation=manifest.generation.number,
        target_node_files_digest=manifest.machines[local.name].node_files,
        target_versions=manifest.versions,
        previous_versions=local.components,
        previous_version=local.version,
    )


def _phase_after_update(manifest: Manifest, local: LocalState) -> Phase:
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
