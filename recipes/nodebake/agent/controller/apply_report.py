"""Describe for administrators whether the objects of this machine's artifact are applied."""

from __future__ import annotations

from dataclasses import dataclass

from nodebake.protocol.descent import REPAIR

from .inventory import Inventory
from .inventory_configmap import InventoryRecord

_MAX_WARNINGS = 20  # about refused objects


@dataclass(frozen=True, slots=True)
class ApplyReport:
    """The report that `nodebake status` reads.

    Attributes:
        artifact: SHA-256 of the inventory that this report is about, hexadecimal.
        state: Summary in one line.
        problems: Reasons why the machine is not healthy.
        warnings: Other messages that need attention.
    """

    artifact: str
    state: str
    problems: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()


def compare(inventory: Inventory, record: InventoryRecord) -> ApplyReport:
    """Compare the inventory of this machine's artifact with a record that it does not replace."""
    if inventory.generation < record.generation:
        state = (
            f"outdated build: this machine's artifact has generation {inventory.generation}, but the cluster"
            " already has generation"
            f" {record.generation}. To update this machine, copy its newest node.tar into a directory DIR, and run:"
            " sudo nodebake apply DIR"
        )
        return ApplyReport(inventory.digest, state, warnings=(state,))
    if record.inventory is not None and not record.holds(inventory):
        state = f"this machine's artifact is ignored: it does not descend from {record.inventory.lineage.generation}"
        return ApplyReport(inventory.digest, state, problems=(f"{state}. {REPAIR}",))
    objects = f"generation {inventory.generation} of the Kubernetes objects"
    if not record.applied:
        return ApplyReport(inventory.digest, f"{objects} is being applied")
    if not record.refused:
        return ApplyReport(inventory.digest, f"{objects} is applied")
    state = f"{objects} is applied, except {len(record.refused)} objects that the API server rejected"
    refusals = [describe_refusal(title, reason) for title, reason in record.refused.items()]
    return ApplyReport(inventory.digest, state, warnings=tuple(refusals[:_MAX_WARNINGS]))


def describe_refusal(title: str, reason: str) -> str:
    return f"cannot apply {title} to the cluster: {reason}"
