"""Test what a new cluster withholds. tests/integration/test_first_start.py has the real programs."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

from nodebake.agent.controller import first_start
from nodebake.agent.controller.applier import Applier
from nodebake.agent.controller.inventory import DesiredState
from nodebake.agent.controller.inventory_configmap import InventoryRecord
from nodebake.agent.controller.recorded_apply import ADDON_LABEL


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
