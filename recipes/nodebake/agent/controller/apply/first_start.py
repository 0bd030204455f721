"""Keep a new cluster from starting its applications while they may belong to a site that has to be restored.

Reinstalled machines bootstrap an empty cluster. Its applications would serve blank data on the production address, and
acknowledge writes that the restore drops. So the first inventory record withholds the operator's objects and the Helm
releases if a backup target or a data disk can tell of an earlier installation. The machines look, and report on their
Nodes (status/earlier_installation.py). A trace is recorded, so that a detached disk starts nothing.

The applications start after PATIENCE_S even if a place stays silent, because the cluster may need them, for example for
its pod network. Claims wait for the backup target without a limit (claim_gate.py).

Only the first record can withhold applications. A running cluster therefore never stops any.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.backups.findings import Backups, Findings
from nodebake.protocol.types import Json

from ...host.log import abbreviate
from ...kube.client import METADATA_LIST, Api
from ...kube.resources import NAMESPACE, NODES
from .. import inventory_configmap
from ..charts import releases
from ..inventory import DesiredState, Inventory
from ..inventory_configmap import InventoryRecord
from . import claim_gate
from .recorded_apply import ADDON_LABEL

log = logging.getLogger(__name__)

PATIENCE_S = 300  # for the backup target, and for the machines with data disks
_START_OVER = "sudo nodebake backup start-over"


class FirstStart:
    """Decides when the applications of a new cluster start.

    Args:
        artifact: Folder of the installed artifact.
    """

    def __init__(self, artifact: Path) -> None:
        self._target_file = artifact / Path(paths.BACKUP_TARGET).name
        self._looking_since: float | None = None  # the monotonic clock, because the date may jump at first boot

    def close_gate(self, api: Api) -> None:
        """Let the claims of a new cluster wait, if it has a backup target. Call this before the first record exists."""
        if self._target_file.exists():
            claim_gate.close(api)

    def must_look(self, desired: DesiredState) -> bool:
        """Return whether a new cluster has applications, and a place that can tell of an earlier installation."""
        has_applications = bool(desired.digests) or releases.has_helm(desired.inventory.document)
        return has_applications and bool(self._unread_places(desired.inventory, {}))

    def review(self, api: Api, inventory: Inventory, record: InventoryRecord) -> tuple[InventoryRecord, str]:
        """Read the machines' reports, and let the claims go on if they may.

        Returns:
            The record that follows, and why the applications or the claims wait, or "".
        """
        if record.withholds:
            return self._review_applications(api, inventory, record)
        if not claim_gate.is_closed(api):
            return record, ""
        reports = _reports(api, inventory)
        if trace := _trace(reports):
            return record, _describe("no pod with a claim", trace)
        if self._is_target_unread(reports):
            return record, (
                "pods with claims wait until the backup target answers, because it may have their data."
                f" To start them with empty volumes: {_START_OVER} --keep-backups"
            )
        claim_gate.remove(api)
        return record, ""

    def _review_applications(
        self, api: Api, inventory: Inventory, record: InventoryRecord
    ) -> tuple[InventoryRecord, str]:
        if record.earlier:
            return record, _describe("no application", record.earlier)
        if self._looking_since is None:
            self._looking_since = time.monotonic()
        reports = _reports(api, inventory)
        if trace := _trace(reports):
            reason = _describe("no application", trace)
            log.warning("%s", reason)
            return replace(record, earlier=trace), reason
        places = " and ".join(self._unread_places(inventory, reports))
        if not places:
            claim_gate.remove(api)  # first, so that no claim is refused needlessly
            return _released(record), ""
        if time.monotonic() - self._looking_since >= PATIENCE_S:
            log.warning("applying the applications without a look at %s", places)
            return _released(record), ""
        return record, (
            f"the applications wait for up to {PATIENCE_S // 60} minutes, until this new cluster has checked {places}"
            f" for the data of a lost site. To start them now: {_START_OVER} --keep-backups"
        )

    def _is_target_unread(self, reports: Mapping[str, Findings]) -> bool:
        return self._target_file.exists() and all(report.backups == Backups.UNKNOWN for report in reports.values())

    def _unread_places(self, inventory: Inventory, reports: Mapping[str, Findings]) -> list[str]:
        places = ["the backup target"] if self._is_target_unread(reports) else []
        with_disks = {name for name, kubelet in inventory.kubelets.items() if kubelet.has_disks and not kubelet.denied}
        if silent := sorted(with_disks - reports.keys()):
            places.append(f"the data disks of {abbreviate(silent)}")
        return places


def _reports(api: Api, inventory: Inventory) -> dict[str, Findings]:
    """Return the name of each machine that has reported -> its findings."""
    nodes = {node["metadata"]["name"]: Findings.of(node) for node in api.items(NODES, accept=METADATA_LIST)}
    reports = {name: findings for name, findings in nodes.items() if findings}
    planes = {name for name, kubelet in inventory.kubelets.items() if kubelet.role == "control-plane"}
    for name in reports.keys() - planes:  # a worker cannot read the target
        reports[name] = replace(reports[name], backups=Backups.UNKNOWN)
    return reports


def _describe(subject: str, trace: str) -> str:
    """Return why nothing starts after a trace was found, with the remedies."""
    return (
        f"{subject} starts, because {trace} of an earlier installation. To get that site back:"
        f" sudo nodebake restore site. To begin without it: {_START_OVER}"
    )


def without_applications(desired: DesiredState) -> dict[str, Json]:
    """Return title -> object for all but the operator's objects. Those beside an add-on may replace a part of it."""
    addons = [item["metadata"] for item in desired.objects.values() if ADDON_LABEL in _labels(item)]
    namespaces = {NAMESPACE, *(metadata["namespace"] for metadata in addons if metadata.get("namespace"))}
    return {
        name: item
        for name, item in desired.objects.items()
        if name not in desired.digests or item["metadata"].get("namespace") in namespaces
    }


def is_waiting(api: Api) -> bool:
    """Return whether the applications or the claims wait."""
    record = inventory_configmap.get(api)
    return bool(record and record.withholds) or claim_gate.is_closed(api)


def release(api: Api) -> None:
    """Let the applications start, because the operator has decided so."""
    claim_gate.remove(api)
    while (record := inventory_configmap.get(api)) and record.withholds:
        inventory_configmap.put(api, _released(record))


def _released(record: InventoryRecord) -> InventoryRecord:
    """Return the record of an empty cluster, which gets all objects."""
    return replace(record, withholds=False, earlier="", deployed=None, applied=False)


def _trace(reports: Mapping[str, Findings]) -> str:
    if any(report.backups == Backups.EARLIER for report in reports.values()):
        return "the backup target has the backups"
    if names := sorted(name for name, report in reports.items() if report.has_data):
        return f"the disks of {abbreviate(names)} have the data"
    return ""


def _labels(item: Json) -> Mapping[str, str]:
    return item["metadata"].get("labels") or {}
