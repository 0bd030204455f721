"""Describe for administrators whether the objects of the target are applied."""

from __future__ import annotations

from dataclasses import dataclass

from nodebake.protocol.updates.ancestry import REPAIR
from nodebake.protocol.updates.target import REAPPLY

from ..deployment import Plan
from ..inventory import Inventory
from ..inventory_configmap import InventoryRecord

_MAX_WARNINGS = 20  # about refused objects
_OBJECTS = "the Kubernetes objects"


@dataclass(frozen=True, slots=True)
class ApplyReport:
    """The report that `nodebake status` reads.

    Attributes:
        artifact: SHA-256 of the inventory that this report is about, hexadecimal.
        state: Summary in one line.
        problems: Reasons why the machine is not healthy.
        warnings: Other messages that need attention.
        deployed: Inventory.build_id of the objects and Helm releases that the cluster follows.
        waiting: Why a new cluster starts no application, with the remedy, or "".
    """

    artifact: str
    state: str
    problems: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    deployed: str = ""
    waiting: str = ""


def compare(inventory: Inventory, record: InventoryRecord, plan: Plan) -> ApplyReport:
    """Compare the inventory of this machine's artifact with a record that it does not replace, and with the target."""
    if record.inventory is not None and inventory.generation >= record.generation and not record.holds(inventory):
        state = f"this machine's artifact is ignored: it does not descend from {record.inventory.lineage.generation}"
        return ApplyReport(inventory.digest, state, problems=(f"{state}. {REPAIR}",))
    target = plan.target
    deployed = record.deployed
    if deployed is None:
        return ApplyReport(inventory.digest, f"generation {target.build.number} of {_OBJECTS} is being applied")
    if inventory.generation < deployed.generation:
        state = (
            f"outdated build: this machine's artifact has generation {inventory.generation}, but the cluster"
            f" already has generation {deployed.generation}. Unless an update is running, run:"
            " sudo nodebake update BUNDLE"
        )
        return ApplyReport(inventory.digest, state, warnings=(state,))
    is_at_target = deployed.is_of(target.build)
    state = f"generation {target.build.number if is_at_target else deployed.generation} of {_OBJECTS} is applied"
    warnings = [describe_refusal(title, reason) for title, reason in record.refused.items()][:_MAX_WARNINGS]
    if record.withholds:
        state += ", except the applications"
    if record.refused:
        state += f", except {len(record.refused)} objects that the API server rejected"
    if (record.refused or not is_at_target) and not (plan.is_running or target.keeps_objects):
        warnings.append(
            f"{_OBJECTS} differ from the target generation {target.build.number}, and change only while an update"
            f" runs. Let a running update finish, and resume a paused one. Otherwise run: {REAPPLY}"
        )
    if record.generation > max(target.confirmed.number, deployed.generation):
        warnings.append(
            f"the objects and Helm releases of generation {record.generation} wait for a confirmed plan. Run"
            f" `sudo nodebake update BUNDLE`, or once all control planes have that generation: {REAPPLY}"
        )
    return ApplyReport(inventory.digest, state, warnings=tuple(warnings), deployed=deployed.build_id)


def describe_refusal(title: str, reason: str) -> str:
    return f"cannot apply {title} to the cluster: {reason}"
