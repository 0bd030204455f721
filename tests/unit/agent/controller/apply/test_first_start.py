"""Test what a new cluster withholds. tests/integration/backup/test_first_start.py has the real programs."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.controller.apply import first_start
from nodebake.agent.controller.apply.applier import Applier
from nodebake.agent.controller.apply.recorded_apply import ADDON_LABEL
from nodebake.agent.controller.inventory import DesiredState
from nodebake.agent.controller.inventory_configmap import InventoryRecord
from nodebake.protocol import paths
from nodebake.protocol.backups.findings import Backups, Findings


def test_only_the_operators_objects_outside_the_namespaces_of_addons_are_withheld() -> None:
    objects = {
        "own": {"metadata": {}},
        "add-on": {"metadata": {"namespace": "ingress", "labels": {ADDON_LABEL: "ingress"}}},
        "replacement": {"metadata": {"namespace": "ingress"}},
        "application": {"metadata": {"namespace": "shop"}},
        "webhook": {"metadata": {}},
    }
    desired = DesiredState(Mock(), objects, {}, dict.fromkeys(["replacement", "application", "webhook"], "digest"))
    assert list(first_start.without_applications(desired)) == ["own", "add-on", "replacement"]


def test_helm_waits_too() -> None:
    applier = Mock(_plan=Mock(target=Mock(sequence=0)))
    record = InventoryRecord(Mock(), deployed=Mock())
    assert Applier.deployment(applier, record)
    assert Applier.deployment(applier, replace(record, withholds=True)) is None


@pytest.mark.parametrize("role", ["control-plane", "worker"])
def test_only_a_control_plane_can_report_that_the_target_is_empty(tmp_path, role) -> None:
    (tmp_path / Path(paths.BACKUP_TARGET).name).touch()
    node = {"metadata": {"name": "one", **Findings(backups=Backups.NONE).patch()["metadata"]}}
    inventory = Mock(kubelets={"one": Mock(role=role, has_disks=False)})
    api = Mock(items=Mock(return_value=[node]))
    record, _ = first_start.FirstStart(tmp_path).review(api, inventory, InventoryRecord(inventory, withholds=True))
    assert record.withholds == (role == "worker")
