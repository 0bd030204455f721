"""Decide whether the target's objects may change now."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.updates.generation_record import GenerationRecord
from nodebake.protocol.updates.rollout import Rollout, RolloutState
from nodebake.protocol.updates.target import Build, ClusterTarget, latest

from ..kube.client import Api
from . import stored_approvals
from .inventory import Inventory
from .inventory_configmap import REMEDY, InventoryRecord


@dataclass(frozen=True, slots=True)
class Plan:
    """The last confirmed plan, or the cluster's installation.

    Attributes:
        is_running: Whether objects may change now.
        approved: Rollout.consent while the rollout runs.
    """

    target: ClusterTarget
    is_running: bool
    approved: Mapping[str, str] = field(default_factory=dict)

    def undoes(self, record: InventoryRecord) -> bool:
        """Return whether undo records are carried out now. An empty cluster has none, and needs a build's objects."""
        return self.is_running and self.target.is_rollback and record.deployed is not None


@dataclass(frozen=True, slots=True)
class Deployment:
    """A target whose objects the cluster has applied.

    Attributes:
        inventory: The inventory of the target's build, which lists the Helm releases.
        folder: The installed artifact, which has charts/, or None if that artifact is of another build.
    """

    target: ClusterTarget
    inventory: Inventory
    folder: Path | None


def read_plan(api: Api, target_file: Path, local: Inventory, record: InventoryRecord) -> Plan:
    """Combine this machine's copy of the target with the stored rollout. Raise ApiError or OSError."""
    rollout = stored_approvals.rollout(api)
    on_disk = GenerationRecord.parse(target_file.read_bytes()).target if target_file.exists() else None
    return plan_of(rollout, on_disk, local, record)


def check_replacement(api: Api, target_file: Path, local: Inventory, damaged: InventoryRecord) -> None:
    """Raise UnreadableRecord unless a new record may replace a damaged record.

    With a new record the cluster counts as empty, and gets all objects of the target. That would continue an update
    that an operator has paused or aborted, or change a restored cluster without a plan.
    """
    plan = read_plan(api, target_file, local, replace(damaged, deployed=local))
    is_deployed = plan.target.is_finished and not (plan.target.is_restored or plan.target.keeps_objects)
    if not (plan.is_running or is_deployed):
        raise UnreadableRecord(damaged.damage, REMEDY)


def plan_of(rollout: Rollout | None, on_disk: ClusterTarget | None, local: Inventory, record: InventoryRecord) -> Plan:
    """Decide for read_plan(). No I/O."""
    installed = ClusterTarget.first(Build((record.deployed or local).lineage.generation))
    confirmed = rollout.target if rollout and rollout.state != RolloutState.OFFERED else None
    target = latest([on_disk, confirmed]) or installed
    if rollout and rollout.deploys(target):
        return Plan(target, is_running=True, approved=rollout.consent)
    if record.deployed is None:  # the cluster is empty
        return Plan(target, is_running=True)
    is_installation = target.sequence == record.sequence == 0 and record.deployed.generation <= target.build.number
    return Plan(target, is_running=is_installation and not target.is_restored)
