"""Test when `nodebake restore namespace` lets the operator choose, and what it offers."""

import io
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from nodebake.agent.backup import choice
from nodebake.agent.backup.namespace_restores import Progress
from nodebake.agent.backup_store.index import Instant, RestorePoint
from nodebake.agent.backup_store.objects import Objects, State
from nodebake.agent.controller.inventory import title
from nodebake.agent.restore.application import data, main, plan, pods, postgres, restore_points, work
from nodebake.protocol.errors import AgentError

SECRET = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "db", "namespace": "shop"}}


def claim_of(uid):
    metadata = {"name": "db", "namespace": "shop", "uid": uid}
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": {}}


def copy_of(uid, run, continues="", *, is_empty=False):
    copy = Mock(uid=uid, continues=continues, is_empty=is_empty, run=run)
    copy.name = "shop/db"
    return copy


def choices(monkeypatch, text):
    """Return the numbers of the offered restore points. Each word is a restore point, the oldest first.

    In "a- b! c? d<a!", a's restore point lacks the Secret, b is empty, and c has no volume.
    d continues a, but is empty.
    """
    saved, copies, stored = [], [], {}
    for run, word in enumerate(text.split(), 1):
        uid, _, continues = word.rstrip("-!?").partition("<")
        claim = claim_of(uid)
        if "?" not in word:
            claim["spec"]["volumeName"] = uid
            copies.append(copy_of(uid, run, continues, is_empty="!" in word))
        stored[str(run)] = Objects([claim] if "-" in word else [claim, SECRET])
        saved.append(RestorePoint(run, "shop", 0, objects=str(run), is_whole=True))
    monkeypatch.setattr(restore_points.catalog, "listed_copies", lambda *_: copies)
    monkeypatch.setattr(restore_points.objects, "load", lambda _, name: stored[name])
    history = restore_points.History(Mock(index=Mock(moments=saved)), "shop")
    newest = history.newest()
    return [int(line.rpartition("--copy ")[2]) for line in history.choices(newest, *newest.claims, {title(SECRET)})]


@pytest.mark.parametrize(
    ("history", "offered"),
    [
        ("a a", []),
        ("a b", [2, 1]),
        ("a b!", [2, 1]),
        ("a b?", [2, 1]),
        ("a a!", []),
        ("a! b!", []),
        ("a b<a!", []),
        ("a a- b", [3, 1]),  # the claim has outlived `helm uninstall`
    ],
)
def test_a_new_claim_does_not_hide_the_restore_point_with_the_earlier_claim_and_its_secret(
    monkeypatch, history, offered
):
    assert choices(monkeypatch, history) == offered


@pytest.mark.parametrize(
    ("filled", "restored", "is_refused"),
    [({}, "", False), ({}, "deleted-1", False), ({}, "a1b2c3d4", True), ({"shop/log": "uid"}, "", True)],
)
def test_a_repetition_does_not_mix_the_restore_point_with_newer_data(monkeypatch, filled, restored, is_refused):
    monkeypatch.setattr(plan.downtime, "unfinished", lambda _: {"shop/db": "a command"})
    monkeypatch.setattr(plan, "get_object", Mock())
    monkeypatch.setattr(plan.restore, "inspect", lambda *_: Mock(restored=restored))
    begun = Progress("target", 1, taken={"shop/db": "deleted-1"}, filled=filled)
    with pytest.raises(AgentError, match="cannot add --keep-data") if is_refused else nullcontext():
        plan._require_same_time(Mock(), begun, plan.Options("shop", keeps_data=True))


def test_the_plan_names_a_newer_copy_than_that_of_the_restore_point(monkeypatch):
    copies = [copy_of("a", run) for run in (1, 2)]
    monkeypatch.setattr(data, "get_object", lambda *_: {})
    for copy, has_newer in zip(copies, (True, False), strict=True):
        saved = restore_points.Saved(RestorePoint(copy.run, "shop", 0), {}, (), {"shop/db": copy})
        claim = data._Claim(Mock(), saved, claim_of("a"), copies, Progress("target", copy.run), ())
        assert claim._with_copy(data.Step({}), choice.Remains()).has_newer == has_newer


@pytest.mark.parametrize("status", ["True", "Unknown"])
def test_a_claim_returns_to_the_node_of_its_copy_despite_taints_unless_that_node_is_down(monkeypatch, status):
    monkeypatch.setattr(
        work, "get_object", lambda *_: {"status": {"conditions": [{"type": "Ready", "status": status}]}}
    )
    monkeypatch.setattr(work.restore, "bind", Mock())
    api = Mock()
    claim = claim_of("a") | {"spec": {"storageClassName": "local-path"}}
    work._bind(api, claim, data.Step(claim, copy=Mock(node="database-1")))
    assert ("database-1" in str(api.call.call_args)) == (status == "True")


def test_an_interrupted_emptying_does_not_pass_for_a_restore(monkeypatch):
    monkeypatch.setattr(choice.set_aside_data, "find", lambda *_: ([], []))
    assert choice._on_nodes(Mock(), Mock(), "shop/db", "", Mock(restored="empty", replaced=[])) is None


def test_a_changed_cluster_wide_object_does_not_block_the_restore_of_a_deleted_namespace(monkeypatch):
    monkeypatch.setattr(main, "get_object", lambda *_: {})
    monkeypatch.setattr(main, "_save_objects", Mock(side_effect=AgentError("the namespace is being deleted")))
    main._save_replaced(Mock(), Mock(), "shop")


def test_cancel_releases_the_claims_of_a_restore_whose_record_is_gone(monkeypatch):
    monkeypatch.setattr(main.masters, "connect", lambda *_: nullcontext("api"))
    monkeypatch.setattr(main.work, "held_claims", lambda *_: ["shop/db"])
    monkeypatch.setattr(main, "namespace_restores", Mock(read=lambda _: {}))
    monkeypatch.setattr(main, "downtime", Mock())
    main.cancel(Mock(), plan.Options("shop", yes=True))
    main.downtime.end.assert_called_once_with("api", ["shop/db"])


@pytest.mark.parametrize("hours", [47, 49])
def test_only_the_operator_goes_back_more_than_two_days(monkeypatch, hours):
    stored = {"whole": Objects([SECRET]), "damaged": Objects([])}
    saved = [RestorePoint(1, "shop", 0, objects="whole", is_whole=True)]
    saved.append(RestorePoint(2, "shop", hours * 3600, objects="damaged", is_whole=True))
    monkeypatch.setattr(restore_points.catalog, "listed_copies", lambda *_: [])
    monkeypatch.setattr(restore_points.objects, "load", lambda _, name: stored[name])
    history = restore_points.History(Mock(index=Mock(moments=saved)), "shop")
    with pytest.raises(AgentError, match="add: --copy 1") if hours > 48 else nullcontext():
        assert history.newest_usable({title(SECRET)})[0].point.run == 1


@pytest.mark.parametrize(
    ("version", "kind", "run"), [("v1", "Pod", 2), ("batch/v1", "Job", 2), ("apps/v1", "Deployment", 1)]
)
def test_only_the_loss_of_a_lasting_workload_makes_a_restore_go_back(monkeypatch, version, kind, run):
    spec = {"containers": []} if kind == "Pod" else {"template": {"spec": {"containers": []}}}
    workload = {"apiVersion": version, "kind": kind, "metadata": {"name": "writer", "namespace": "shop"}, "spec": spec}
    stored = {"1": Objects([SECRET, workload]), "2": Objects([SECRET])}
    saved = [RestorePoint(number, "shop", 0, objects=str(number), is_whole=True) for number in (1, 2)]
    monkeypatch.setattr(restore_points.catalog, "listed_copies", lambda *_: [])
    monkeypatch.setattr(restore_points.objects, "load", lambda _, name: stored[name])
    assert restore_points.History(Mock(index=Mock(moments=saved)), "shop").newest_usable(())[0].point.run == run


@pytest.mark.parametrize(("owner", "ready", "count"), [("Cluster", "False", 1), ("Cluster", "True", 0), ("Job", "", 0)])
def test_the_pod_of_an_operator_counts_if_it_has_a_restored_claim(owner, ready, count):
    owners = [{"kind": owner, "name": "db", "controller": True}]
    pod = {
        "metadata": {"name": "db-1", "namespace": "shop", "ownerReferences": owners},
        "spec": {"containers": [], "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "db"}}]},
        "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]},
    }
    assert len(pods.unready_with_data(Mock(items=lambda _: [pod]), "shop", [title(claim_of("a"))])) == count


@pytest.mark.parametrize("answer", ["y", ""])
def test_a_restore_point_with_a_retired_key_needs_more_than_yes(monkeypatch, answer):
    monkeypatch.setattr("sys.stdin", io.StringIO(answer))
    saved = restore_points.Saved(RestorePoint(1, "shop", 0), {}, (), {}, has_retired_key=True)
    monkeypatch.setattr(choice, "require_no_update", Mock())
    with nullcontext() if answer else pytest.raises(AgentError, match="retired key"):
        main._confirm(Mock(), Mock(saved=saved, steps=[], changes=Mock(doubtful=[])), yes=True)


@pytest.mark.parametrize(
    ("other", "instant"),
    [
        ("deleted-20200101T120900Z-b", Instant.ONE),
        ("deleted-20200101T121100Z-b", Instant.SEVERAL),
        (None, Instant.SEVERAL),
    ],
)
def test_claims_that_were_deleted_at_different_times_are_not_from_one_instant(other, instant):
    steps = [data.Step({}, deleted=deleted, is_kept=True) for deleted in ("deleted-20200101T120000Z-a", other)]
    assert data.instant_of(steps, {}) == instant


def test_a_retained_volume_counts_as_deleted_with_the_other_claims():
    deleted = data.Step({}, deleted="deleted-20200101T120000Z-a", is_kept=True)
    retained = data.Step({}, volume="static", is_kept=True)
    assert data.instant_of([deleted, retained], {}) == data.instant_of([retained], {}) == Instant.ONE


@pytest.mark.parametrize(("others", "is_cloned"), [([], False), (["claim"], True), (["operator"], True)])
def test_kept_data_needs_no_clone_without_a_peer_or_an_operator(monkeypatch, others, is_cloned):
    claim = claim_of("a") | {"spec": {"volumeName": "a"}}
    volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "a"}}
    volume["metadata"]["annotations"] = {"pv.kubernetes.io/provisioned-by": "local-path"}
    operator = {"apiVersion": "example.com/v1", "kind": "Database", "metadata": {"name": "db", "uid": "operator"}}
    items = {"db": claim, "PersistentVolume a": volume}
    items |= {name: {"claim": claim_of("b"), "operator": operator}[name] for name in others}
    saved = restore_points.Saved(RestorePoint(1, "shop", 0), items, (), {}, states={"operator": State(claims=["db"])})
    monkeypatch.setattr(data, "get_object", lambda *_: {})
    monkeypatch.setattr(data, "LocalVolume", Mock())
    monkeypatch.setattr(data._Claim, "_facts", choice.Remains(deleted="deleted-20200101T120000Z-a"))
    planner = data._Claim(Mock(items=lambda _: []), saved, claim, [], Progress("target", 1, keeps_data=True), ())
    assert planner.step([planner]).needs_clone == is_cloned


def test_a_dead_node_does_not_keep_the_other_instances_from_getting_a_primary(monkeypatch):
    def found(_, path):
        name = path.rpartition("/")[2]
        metadata = {"name": name, "namespace": "shop", "labels": {"cnpg.io/instanceName": name}}
        status = {"phase": "Bound", "conditions": [{"type": "Ready", "status": str(name != "dead")}]}
        return {"metadata": metadata, "spec": {"volumeName": name}, "status": status}

    monkeypatch.setattr(postgres, "get_object", found)
    monkeypatch.setattr(postgres.LocalVolume, "of", lambda volume: Mock(node=volume["metadata"]["name"]))
    answers = {"alive": {"pgdata/global/pg_control": "00" * 64}}
    monkeypatch.setattr(postgres.restore, "peek", lambda _, claim, __: answers[claim["metadata"]["name"]])
    assert postgres.appoint_primary(Mock(), ["shop/dead", "shop/alive"])["targetPrimary"] == "alive"


def test_a_resource_gets_its_saved_dependents_back_before_its_pods_are_counted(monkeypatch):
    owner = {"apiVersion": "example.com/v1", "kind": "Database", "metadata": {"name": "db", "uid": "a"}}
    changes = Mock(items=[owner], of_stage=lambda stage: [owner] * (stage == work.Stage.WORKLOADS))
    saved = restore_points.Saved(RestorePoint(1, "shop", 0), {}, (), {}, states={"a": State(has_pods=True)})
    for name in ("writer", "namespace_restores", "ServerSideApply"):
        monkeypatch.setattr(work, name, Mock())
    monkeypatch.setattr(work, "_READY_S", 0)
    monkeypatch.setattr(pods, "unready_resources", lambda *_: [] if work.writer.reconnect.called else ["no pod"])
    work.Work(Mock(items=lambda _: []), Mock(saved=saved, changes=changes, steps=[])).finish()


def test_the_list_says_which_restore_points_are_from_one_instant():
    saved = [RestorePoint(1, "shop", 0, objects="a", entries=[Mock(), Mock()], instant=instant) for instant in Instant]
    [table] = restore_points.listing(Mock(moments=saved))
    assert ["not one instant" in line for line in table.splitlines()[1:]] == [False, True, True, True]
