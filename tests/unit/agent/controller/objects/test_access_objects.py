"""Test the objects that an ISO or a withdrawn update may restrict, but not widen."""

import itertools
import json
from dataclasses import replace
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from nodebake.agent.controller import inventory, inventory_configmap, main
from nodebake.agent.controller.apply.apply_round import ApplyRound
from nodebake.agent.controller.deployment import Plan
from nodebake.agent.controller.inventory import DesiredState
from nodebake.agent.controller.inventory_configmap import InventoryRecord
from nodebake.agent.controller.objects import object_record
from nodebake.agent.controller.objects.server_side_apply import ServerSideApply
from nodebake.agent.kube.backoff import KeyedBackoff
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.render import admission, objects
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.target import Build, ClusterTarget
from tests.support import samples

GROUP = samples.ha(approval="group")
STRICT = samples.ha()


def tainted(*taints: str) -> Cluster:
    """Return a cluster with one control plane for each text."""
    pairs = zip(STRICT.control_planes, taints, strict=False)
    return replace(STRICT, nodes=tuple(node._replace(taints=tuple(text.split())) for node, text in pairs))


def build(number: int, cluster: Cluster) -> DesiredState:
    lineage = Lineage(Generation(number, str(number) * 12)).document()
    document = {"generation": number, "lineage": lineage, "approval": cluster.approval, "kubelets": []}
    document["installBy"] = "2020-01-01T00:00:00Z"
    kubelets = {node.name: Mock(role=node.role, taints=node.taints) for node in cluster.kubelets}
    for name, kubelet in kubelets.items():
        kubelet.name = name
    listed = replace(inventory.parse(json.dumps(document).encode()), kubelets=kubelets)
    items = [item for item in admission.placement(cluster) if item["kind"].endswith("Policy")]
    items += [item for item in objects._bindings(cluster, []) if "approve" in item["metadata"]["name"]]
    forms = {inventory.title(item): item for item in admission.placement_forms(cluster.kubernetes)}
    return DesiredState(listed, {inventory.title(item): item for item in items}, {}, {}, forms=forms)


@pytest.mark.parametrize("case", ["ISO", "rollback", "update by another control plane"])
@pytest.mark.parametrize(
    ("target", "newest", "expected"),
    [
        (STRICT, GROUP, STRICT),
        (GROUP, STRICT, STRICT),
        (GROUP, GROUP, GROUP),
        (tainted("a=:NoSchedule"), tainted("", "b=:NoExecute"), tainted("a=:NoSchedule", "b=:NoExecute")),
        (tainted(""), tainted("a=:NoSchedule", "b=:NoSchedule", "c=:PreferNoSchedule"), tainted("", "b=:NoSchedule")),
    ],
)
def test_new_members_count_but_only_the_target_widens_access(
    monkeypatch: pytest.MonkeyPatch, case: str, target: Cluster, newest: Cluster, expected: Cluster
) -> None:
    apply_once = Mock()
    monkeypatch.setattr(ServerSideApply, "apply_once", apply_once)
    monkeypatch.setattr(inventory_configmap, "get", lambda api: None)
    monkeypatch.setattr(object_record, "get", lambda api: object_record.ObjectRecord())
    monkeypatch.setattr(object_record, "modify", Mock())
    old = build(1, target)
    new = build(2, newest)
    wanted = Build(old.inventory.lineage.generation)
    confirmed = Build(new.inventory.lineage.generation) if case == "rollback" else wanted
    plan = Plan(ClusterTarget(wanted, confirmed), is_running=case != "ISO")
    record = InventoryRecord(new.inventory, deployed=None if "another" in case else old.inventory)
    work = ApplyRound(record, plan, old if "another" in case else new, KeyedBackoff())
    work.run(Mock(), lambda: plan, Mock())
    assert [call.args[0] for call in apply_once.call_args_list] == list(build(3, expected).objects.values())


def test_the_controller_approves_clients_unless_both_inventories_say_group(monkeypatch: pytest.MonkeyPatch) -> None:
    approver = Mock()
    monkeypatch.setattr(main, "CsrApprover", approver)
    for name in ("Api", "Identity", "Applier", "Informer"):
        monkeypatch.setattr(main, name, Mock(return_value=Mock(desired_state=lambda: None)))
    controller = main.Controller(MagicMock(), Path(), 0, 0)
    for target, newest in itertools.product((STRICT, GROUP), repeat=2):
        controller._cluster_inventory = build(2, newest).inventory
        controller._latest_record = InventoryRecord(None, deployed=build(1, target).inventory)
        assert (approver.call_args.args[1]().approval == "group") == (target is newest is GROUP)
