"""The node that `restore machine` chooses, and the pods that it takes into account."""

import socket
from contextlib import ExitStack
from typing import Any
from unittest.mock import Mock

import pytest

from nodebake.agent.backup import choice, downtime, machine_restores, node_client
from nodebake.agent.backup.machine_restores import Progress
from nodebake.agent.backup_store import bound_claims
from nodebake.agent.backup_store.bound_claims import Claim
from nodebake.agent.restore.machine.placement import Placement
from nodebake.agent.restore.machine.plan import Case, Options, Plan, Planner, Step
from nodebake.agent.restore.machine.users import Users, claims_of
from nodebake.agent.restore.machine.work import Work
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


def test_volumes_without_pods_stay_together() -> None:
    placement = Placement(api_with(nodes=[node("a"), node("b")]), "dead")
    assert [placement.place([], [], VOLUME, 1) for _ in range(2)] == ["a", "a"]


def test_an_evicted_pod_does_not_count_beside_its_successor() -> None:
    pods = [pod("old", "files", cpu="1500m", nodeName="dead"), pod("new", "files", cpu="1500m")]
    pods[0]["metadata"]["deletionTimestamp"] = "2027-01-01T00:00:00Z"
    assert Users(api_with(pods=pods), "shop", ["shop/files"]).of(["shop/files"]) == pods[1:]
    assert Users(api_with(pods=pods[:1]), "shop", ["shop/files"]).of(["shop/files"]) == pods[:1]


def test_a_ready_node_that_does_not_answer_is_not_taken_for_alive(monkeypatch: pytest.MonkeyPatch) -> None:
    silent = node("a")
    silent["status"]["addresses"] = [{"type": "InternalIP", "address": "127.0.0.1"}]
    monkeypatch.setattr(socket, "create_connection", Mock(side_effect=TimeoutError))
    api = api_with()
    api.call = lambda *_, **__: silent
    with pytest.raises(AgentError, match="a does not answer"):
        Planner(Mock(), api, Options("a"), Progress(), ExitStack()).plan()


@pytest.mark.parametrize(("nodes", "stays"), [(["a"], True), (["b"], False), (["a", "b"], False)])
def test_a_volume_that_cannot_move_is_not_overlooked(
    monkeypatch: pytest.MonkeyPatch, nodes: list[str], stays: bool
) -> None:
    rule = {"key": HOSTNAME, "operator": "In", "values": nodes}
    spec = {"hostPath": {}, "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}}}
    claim = Claim("shop/db", {"metadata": {"name": "db"}}, {"metadata": {"name": "db"}, "spec": spec}, [], Mock())
    monkeypatch.setattr(bound_claims, "read", lambda *_, **__: [claim])
    monkeypatch.setattr(choice, "check", Mock())
    api = api_with()
    api.call = lambda *_, **__: node("a")
    plan = Planner(Mock(), api, Options("a"), Progress(), ExitStack()).plan()
    assert plan.remaining == (["shop/db"] if stays else [])


@pytest.mark.parametrize("reason", ["obstacle", "awaits"])
def test_a_repeated_run_reports_no_data_for_a_claim_that_it_leaves_empty(
    monkeypatch: pytest.MonkeyPatch, reason: str
) -> None:
    options = Options("a")
    held = ["shop/filled", "shop/lost"]
    monkeypatch.setattr(machine_restores, "read", lambda _: {"a": Progress(held=held)})
    monkeypatch.setattr(machine_restores, "write", lambda *_: Progress(held=held))
    monkeypatch.setattr(downtime, "unfinished", lambda _: dict.fromkeys(held, options.hold))
    monkeypatch.setattr(downtime, "begin", Mock())
    monkeypatch.setattr(downtime, "end", Mock())
    step = Step(Claim("shop/lost", {}, {}, [], Mock()), VOLUME)
    if reason == "obstacle":
        step.obstacle = "you have left it out"
    else:
        step.awaits = options.hold
    work = Work(Mock(), options, Progress(held=held))
    work.carry_out(Plan(Case.EMPTY, [step], [] if step.obstacle else [[step]]))
    assert work.restored == ["shop/filled"]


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
