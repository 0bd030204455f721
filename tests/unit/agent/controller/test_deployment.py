"""Test when objects may change, and that their credentials never go back."""

import json
from contextlib import nullcontext
from dataclasses import asdict, replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.controller import deployment, inventory, inventory_configmap
from nodebake.agent.controller.apply import apply_report
from nodebake.agent.controller.apply.apply_round import ApplyRound
from nodebake.agent.controller.charts.installer import ChartInstaller
from nodebake.agent.controller.charts.managed_releases import ManagedReleases, Outcome
from nodebake.agent.controller.inventory import DesiredState, Inventory
from nodebake.agent.controller.inventory_configmap import InventoryRecord
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.kube.backoff import KeyedBackoff
from nodebake.agent.status.cluster_objects import read_report
from nodebake.agent.update.command.objects import object_changes
from nodebake.builder import addons
from nodebake.builder.artifacts.node import any_images
from nodebake.builder.model.resources import ADDON_LABEL, resource
from nodebake.builder.render import monitoring, objects
from nodebake.protocol import paths
from nodebake.protocol.artifacts import parts
from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.types import Json
from nodebake.protocol.updates.approvals import RESTORE_STEP
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.generation_record import GenerationRecord
from nodebake.protocol.updates.rollout import Rollout, RolloutState
from nodebake.protocol.updates.target import Build, ClusterTarget
from tests.support import samples


def inventory_of(number: int, letter: str) -> Inventory:
    lineage = Lineage(Generation(number, letter * 12)).document()
    document = {"generation": number, "lineage": lineage, "approval": "inventory", "kubelets": []}
    document["installBy"] = "2020-01-01T00:00:00Z"
    return inventory.parse(json.dumps(document).encode())


OLD = inventory_of(1, "a")
NEW = inventory_of(2, "b")
FIRST = ClusterTarget.first(Build(OLD.lineage.generation))
UPDATE = FIRST.moved_to(Build(NEW.lineage.generation), 50)
RUNNING = Rollout(
    "m", 2, 50, 10, 60, state=RolloutState.UPDATING, rounds=("m",), provisional_generation=2, target=UPDATE
)


def api_with(rollout: Rollout | None) -> Mock:
    items = [{"data": {"rollout": json.dumps(rollout.document())}}] if rollout else []
    return Mock(call=Mock(return_value={"items": items, "metadata": {"resourceVersion": "9"}}))


@pytest.mark.parametrize(
    ("on_disk", "rollout", "deployed"),
    [
        pytest.param(FIRST, None, 1, id="newer ISO"),
        pytest.param(FIRST, replace(RUNNING, state=RolloutState.OFFERED), 1, id="offer"),
        pytest.param(FIRST, RUNNING, 2, id="confirmed"),
        pytest.param(FIRST, replace(RUNNING, state=RolloutState.PAUSED), None, id="paused"),
        pytest.param(UPDATE, replace(RUNNING, state=RolloutState.ABORTED), None, id="aborted"),
        pytest.param(UPDATE, replace(RUNNING, provisional_generation=0), None, id="late machine"),
        pytest.param(UPDATE, replace(RUNNING, consent_revision=-RESTORE_STEP), None, id="restored, and not noticed"),
        pytest.param(replace(UPDATE, is_restored=True), RUNNING, None, id="restored"),
        pytest.param(replace(FIRST, is_restored=True), None, None, id="restored before any plan"),
        pytest.param(replace(UPDATE, keeps_objects=True), RUNNING, None, id="only machines"),
    ],
)
def test_only_the_installation_and_a_running_plan_deploy(
    tmp_path: Path, on_disk: ClusterTarget, rollout: Rollout | None, deployed: int | None
) -> None:
    (tmp_path / "target").write_text(GenerationRecord(target=on_disk).to_json())
    plan = deployment.read_plan(api_with(rollout), tmp_path / "target", NEW, InventoryRecord(NEW, deployed=OLD))
    assert (plan.target.build.number if plan.is_running else None) == deployed


def state(listed: Inventory, *items: Json) -> DesiredState:
    return DesiredState(listed, {inventory.title(item): item for item in items}, {}, {})


def test_each_round_of_a_key_rotation_applies_the_objects_again() -> None:
    local = state(inventory_of(3, "b"), resource("apps/v1", "Deployment", "metrics-server"))
    record = InventoryRecord(local.inventory, deployed=NEW, sequence=UPDATE.sequence)
    plan = deployment.Plan(UPDATE, is_running=True)
    assert not ApplyRound(record, plan, local, KeyedBackoff()).delay
    assert ApplyRound(replace(record, applied=True), plan, local, KeyedBackoff()).delay


def test_status_shows_the_helm_releases_after_a_key_rotation(tmp_path: Path) -> None:
    """The record keeps the inventory of the first round, and the machine has that of the last."""
    system = System(tmp_path)
    last_round = inventory_of(4, "b")
    target = FIRST.moved_to(Build(last_round.lineage.generation), 50)
    record = InventoryRecord(last_round, deployed=NEW, sequence=target.sequence)
    report = apply_report.compare(last_round, record, deployment.Plan(target, is_running=False))
    write_atomic(system.path(paths.INVENTORY), last_round.document.decode())
    write_atomic(system.path(paths.CONTROLLER_STATUS), json.dumps(asdict(report)))
    charts = ChartInstaller(Mock(runtime=system.path(paths.CHARTS_STATUS).parent), tmp_path, Mock(), Mock())
    charts._managed = ManagedReleases(releases={"shop/db": Outcome(error="cannot uninstall shop/db")})
    charts._report(deployment.Deployment(target, last_round, tmp_path), [], ["shop/db"])
    assert read_report(system).warnings == ["cannot uninstall shop/db"]

    charts._report(deployment.Deployment(FIRST, OLD, None), [], ["shop/db"])
    assert read_report(system).warnings == []


@pytest.mark.parametrize("exists", [False, True])
def test_a_rollback_repairs_only_a_missing_definition(monkeypatch: pytest.MonkeyPatch, exists: bool) -> None:
    client = Mock(title=inventory.title, find=lambda item: item["metadata"] if exists else {})
    monkeypatch.setattr(object_changes, "ServerSideApply", lambda api: client)
    monkeypatch.setattr(object_changes, "get_object", lambda api, path: {})
    old = state(NEW, resource("apiextensions.k8s.io/v1", "CustomResourceDefinition", "policies.a.test"))
    assert bool(object_changes.repairs(Mock(), old, old, ())) != exists


def test_only_the_identity_quotes_an_authority() -> None:
    def build(certificate: bytes) -> DesiredState:
        cluster = samples.ha(metrics=True, public_images=("shop:1",), monitoring_namespace="monitoring")
        items = [*objects.public_registry(cluster, certificate), *monitoring.objects(cluster, certificate, [])]
        items += addons.objects(addons.Inputs(cluster, any_images(), {}, certificate, certificate), [])
        return state(NEW, *items)

    old = build(b"old\n")
    changed = [item for name, item in build(b"new\n").objects.items() if item != old.objects[name]]
    assert len(changed) == 4
    for item in changed:
        assert {parts.PART_LABEL, parts.AUTHORITY_LABEL, ADDON_LABEL} <= item["metadata"]["labels"].keys()


@pytest.mark.parametrize(
    ("on_disk", "rollout", "is_replaced"),
    [
        pytest.param(FIRST, None, True, id="installed"),
        pytest.param(UPDATE, RUNNING, True, id="running"),
        pytest.param(replace(UPDATE, is_finished=True), None, True, id="finished"),
        pytest.param(UPDATE, replace(RUNNING, state=RolloutState.PAUSED), False, id="paused"),
        pytest.param(UPDATE, replace(RUNNING, state=RolloutState.ABORTED), False, id="aborted"),
        pytest.param(replace(FIRST, is_restored=True), None, False, id="restored"),
    ],
)
def test_an_unreadable_inventory_record_deploys_nothing_without_a_plan(
    on_disk: ClusterTarget, rollout: Rollout | None, is_replaced: bool, tmp_path: Path
) -> None:
    (tmp_path / "record").write_text(GenerationRecord(target=on_disk).to_json())
    damaged = inventory_configmap.read({"metadata": {"resourceVersion": "1"}})
    refusal = pytest.raises(UnreadableRecord, match=r"nodebake-inventory: the field data is missing.*delete configmap")
    with nullcontext() if is_replaced else refusal:
        deployment.check_replacement(api_with(rollout), tmp_path / "record", NEW if rollout else OLD, damaged)
