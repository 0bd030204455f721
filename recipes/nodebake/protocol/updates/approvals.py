"""Decide what may be removed from a cluster: only what the confirmed plan of the current update has named. No I/O.

Rollout.consent maps the title of each approved removal to the object's UID. Helm releases and etcd members have
the UID "". transitions.py stores the approvals when an update starts, and discards them when the update ends.
"""

from __future__ import annotations

from collections.abc import Mapping

from .rollout import Rollout, RolloutState

RELEASE = "Helm release "  # begins a title, and is followed by NAMESPACE/NAME
MEMBER = "etcd member "  # begins a title, and is followed by an IP address
RECREATED = "recreated "  # precedes the title of an object that a rollback deletes, to restore an immutable field
LOSS = "loss in "  # precedes the name of a CustomResourceDefinition that may lose fields or stored versions
# These begin the titles of RBAC bindings. Their removal is a revocation, which no failed object may delay.
BINDINGS = ("RoleBinding.rbac.authorization.k8s.io ", "ClusterRoleBinding.rbac.authorization.k8s.io ")
MAX_REMOVALS = 1000  # in one update, because the rollout has to fit into a ConfigMap
RESTORE_STEP = 10**9  # `nodebake recover` raises etcd's revision by at least this number


def allowed(rollout: Rollout | None, revision: int, pending: Mapping[str, str]) -> list[str]:
    """Return the titles of the pending removals that may be carried out now.

    Args:
        rollout: The stored rollout.
        revision: etcd's current revision. It reveals a restore, even if all machines have lost their disks.
        pending: Title -> UID of what the cluster has, although its target does not.
    """
    if rollout is None or rollout.state not in (RolloutState.VERIFYING, RolloutState.COMMITTING):
        return []
    if is_restored(rollout, revision):
        return []
    is_last_step = rollout.state == RolloutState.COMMITTING and rollout.round >= len(rollout.rounds)
    confirmed = [title for title, uid in pending.items() if rollout.consent.get(title) == uid]
    return [title for title in confirmed if is_last_step or title.startswith(BINDINGS)]


def without_replaceable(confirmed: Mapping[str, str]) -> dict[str, str]:
    """Return the approvals that remain if an update finishes without some of its objects, releases or workloads.

    Nobody can know which removed object a failed one was meant to replace, so all objects and releases stay.
    """
    return {title: uid for title, uid in confirmed.items() if title.startswith((*BINDINGS, MEMBER))}


def is_restored(rollout: Rollout, revision: int) -> bool:
    """Return whether etcd, which has this revision now, was restored after the rollout's plan."""
    return revision >= rollout.consent_revision + RESTORE_STEP


def describe_pending(title: str) -> str:
    """Return the warning of `nodebake status` about a pending removal."""
    return (
        f"pending removal: {title} is no longer in the cluster file. To see the plan, run: sudo nodebake update BUNDLE"
    )
