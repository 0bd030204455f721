"""The node that `restore machine` chooses, and the pods that it takes into account."""

from typing import Any
from unittest.mock import Mock

import pytest

from nodebake.agent.backup import node_client
from nodebake.agent.restore.machine.placement import Placement
from nodebake.agent.restore.machine.users import Users, claims_of
from nodebake.agent.volumes.directory import LocalVolume
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

VOLUME = LocalVolume("pvc-1", "dead", "/srv/claims/pvc-1", 1)
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
HOSTNAME = "kubernetes.io/hostname"
TAINT = {"key": "dedicated", "value": "db", "effect": "NoSchedule"}


@pytest.fixture(autouse=True)
def disks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_client, "call", lambda *_: Mock(usable_bytes=10**9))


def node(name: str, labels: Json | None = None, **spec: object) -> Json:
    status = {"conditions": [{"type": "Ready", "status": "True"}], "allocatable": {"cpu": "2", "memory": "4Gi"}}
    return {"metadata": {"name": name, "labels": {HOSTNAME: name, **(labels or {})}}, "spec": spec, "status": status}


def pod(name: str = "db", *claims: str, cpu: str = "0", **spec: object) -> Json:
    spec["containers"] = [{"resources": {"requests": {"cpu": cpu}}}]
    spec["volumes"] = [{"persistentVolumeClaim": {"claimName": claim}} for claim in claims]
    return {"metadata": {"namespace": "shop", "name": name, "labels": {"app": name}}, "spec": spec, "status": {}}


def api_with(level: str = "baseline", **items: list[Json]) -> Any:
    namespace = {"metadata": {"labels": {"pod-security.kubernetes.io/enforce": level}}}
    return Mock(items=lambda path: items.get(path.rpartition("/")[2], []), call=lambda *_, **__: namespace)


def place(first: Json, subject: Json, *neighbours: Json, level: str = "baseline") -> str:
    """Return the choice between the node `first`, which is named a, and the node b with the label size=5."""
    api = api_with(level, nodes=[node("dead"), first, node("b", {"size": "5"})], pods=list(neighbours))
    return Placement(api, "dead").place([subject], [], VOLUME, 1)


def on_nodes(operator: str, *values: str) -> Json:
    return {"nodeSelectorTerms": [{"matchExpressions": [{"key": "size", "operator": operator, "values": values}]}]}


def near(kind: str, app: str) -> Json:
    return {kind: {REQUIRED: [{"topologyKey": HOSTNAME, "labelSelector": {"matchLabels": {"app": app}}}]}}


@pytest.mark.parametrize(
    ("first", "subject", "expected"),
    [
        (node("a"), pod(), "a"),
        (node("a", unschedulable=True), pod(), "b"),
        (node("a", taints=[TAINT]), pod(), "b"),
        (node("a", taints=[TAINT | {"effect": "PreferNoSchedule"}]), pod(), "a"),
        (node("a", taints=[TAINT]), pod(tolerations=[{"key": "dedicated", "value": "db"}]), "a"),
        (node("a", taints=[TAINT]), pod(tolerations=[{"key": "dedicated", "value": "web"}]), "b"),
        (node("a", taints=[TAINT]), pod(tolerations=[{"operator": "Exists", "effect": "NoExecute"}]), "b"),
        (node("a"), pod(nodeSelector={"size": "5"}), "b"),
        (node("a"), pod(affinity={"nodeAffinity": {REQUIRED: on_nodes("Exists")}}), "b"),
        (node("a", {"size": "3"}), pod(affinity={"nodeAffinity": {REQUIRED: on_nodes("Gt", "4")}}), "b"),
        (node("a", {"size": "3"}), pod(affinity={"nodeAffinity": {REQUIRED: on_nodes("NotIn", "3")}}), "b"),
    ],
)
def test_the_node_fits_the_pod(first: Json, subject: Json, expected: str) -> None:
    assert place(first, subject) == expected


@pytest.mark.parametrize(("level", "expected"), [("baseline", "b"), ("privileged", "a")])
def test_only_a_privileged_namespace_gets_a_tainted_control_plane(level: str, expected: str) -> None:
    plane = node("a", {"node-role.kubernetes.io/control-plane": ""}, taints=[TAINT])
    assert place(plane, pod(tolerations=[{"operator": "Exists"}]), level=level) == expected


@pytest.mark.parametrize(
    ("subject", "neighbour"),
    [
        (pod(affinity=near("podAntiAffinity", "web")), pod("web", nodeName="a")),
        (pod(), pod("web", nodeName="a", affinity=near("podAntiAffinity", "db"))),
        (pod(affinity=near("podAffinity", "web")), pod("web", nodeName="b")),
        (pod(cpu="600m"), pod("web", nodeName="a", cpu="1500m")),
    ],
)
def test_the_node_fits_the_other_pods(subject: Json, neighbour: Json) -> None:
    assert place(node("a"), subject, neighbour) == "b"


def test_earlier_choices_and_the_pods_other_volumes_count() -> None:
    placement = Placement(api_with(nodes=[node("a"), node("b", {"size": "5"})]), "dead")
    zonal = {"spec": {"nodeAffinity": {"required": on_nodes("In", "5")}}}
    assert placement.place([pod()], [zonal], VOLUME, 7 * 10**8) == "b"
    assert placement.place([pod()], [], VOLUME, 6 * 10**8) == "a"
    with pytest.raises(AgentError, match=r"no other node fits: a lacks 201 MB of disk, b lacks 301 MB"):
        placement.place([pod()], [], VOLUME, 6 * 10**8)


def workload(name: str, *claims: str, **spec: object) -> Json:
    template = {"spec": pod(name, *claims, **spec)["spec"]}
    return {"metadata": {"namespace": "shop", "name": name}, "spec": {"template": template}}


def test_a_workload_without_pods_still_ties_its_claims_together() -> None:
    database = workload("db")
    database["spec"]["volumeClaimTemplates"] = [{"metadata": {"name": name}} for name in ("data", "wal")]
    bound = [f"shop/{name}" for name in ("data-db-0", "wal-db-0", "data-db-1", "wal-db-1", "files", "cache")]
    users = Users(api_with(statefulsets=[database], deployments=[workload("web", "files", "cache")]), "shop", bound)
    assert users.group("shop/wal-db-1", bound) == {"shop/data-db-1", "shop/wal-db-1"}
    assert list(map(claims_of, users.of(["shop/files"]))) == [{"shop/files", "shop/cache"}]


def test_a_template_that_names_its_node_fits_nowhere_else() -> None:
    users = Users(api_with(deployments=[workload("web", "files", nodeName="dead")]), "shop", ["shop/files"])
    with pytest.raises(AgentError, match="a does not match the pod's node selector"):
        place(node("a"), *users.of(["shop/files"]))


@pytest.mark.parametrize(("lost", "has_member"), [(["shop/one"], True), (["shop/one", "shop/two"], False)])
def test_the_members_of_a_custom_resource_may_have_a_stateful_set_each(lost: list[str], has_member: bool) -> None:
    sets = [workload(name, name) for name in ("one", "two", "pooler")]
    pods = [pod("one-0", "one"), pod("two-0", "two"), pod("pooler-0")]
    for item, member in zip(sets, pods, strict=True):
        item["metadata"]["ownerReferences"] = [{"apiVersion": "db.example/v1", "kind": "Cluster", "name": "db"}]
        owner = {"apiVersion": "apps/v1", "kind": "StatefulSet", "name": item["metadata"]["name"], "controller": True}
        member["metadata"]["ownerReferences"] = [owner]
    claim = Mock(manifest={"metadata": {}})
    claim.name = "shop/one"
    users = Users(api_with(statefulsets=sets, pods=pods), "shop", ["shop/one", "shop/two"])
    assert users.other_member(claim, lost) == ("the pod two-0 of the Cluster db" if has_member else "")
