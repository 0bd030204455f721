"""The decisions of `nodebake restore namespace` that need no cluster."""

import pytest

from nodebake.agent.backup_store.objects import State
from nodebake.agent.controller.inventory import title
from nodebake.agent.restore.application import kinds, writer
from nodebake.agent.restore.application.access import Evidence

RBAC = "rbac.authorization.k8s.io/v1"


def item(version, kind, **fields):
    return {"apiVersion": version, "kind": kind, "metadata": {"name": "db", "namespace": "shop", "uid": "1"}, **fields}


SECRET = item("v1", "Secret", data={"password": "old"})
ROTATED = item("v1", "Secret", data={"password": "new"})
TOKEN = item("v1", "Secret", type="kubernetes.io/service-account-token")
BINDING = item(RBAC, "RoleBinding", roleRef={"name": "edit"}, subjects=[{"kind": "User", "name": "mallory"}])
NARROWED = {**BINDING, "subjects": []}


@pytest.mark.parametrize(
    ("saved", "live", "newest", "facts", "is_doubtful"),
    [
        (SECRET, {}, SECRET, "needed", False),
        (SECRET, {}, SECRET, "deleted", False),
        (SECRET, {}, {}, "managed wanted", False),
        (SECRET, {}, SECRET, "", True),
        (SECRET, {}, {}, "deleted", True),
        (SECRET, {}, SECRET, "managed needed deleted", True),
        (SECRET, ROTATED, SECRET, "managed wanted needed", True),
        (SECRET, {}, ROTATED, "needed deleted", True),
        (TOKEN, {}, TOKEN, "needed deleted", True),
        (BINDING, {}, BINDING, "deleted", True),
        (BINDING, {}, BINDING, "managed wanted deleted", False),
        (BINDING, NARROWED, BINDING, "managed wanted", True),
        (BINDING, BINDING, NARROWED, "", False),
        (item("v1", "ConfigMap"), {}, {}, "", False),
    ],
)
def test_only_the_operator_brings_back_access_that_may_have_been_revoked(saved, live, newest, facts, is_doubtful):
    titles = [[title(saved)] if fact in facts else [] for fact in ("managed", "wanted", "needed")]
    evidence = Evidence(*titles, {title(saved): newest} if newest else {}, "deleted" in facts)
    assert evidence.is_doubtful(saved, live) == is_doubtful


def test_the_needs_of_pods_are_found_in_every_kind_of_workload():
    container = {"env": [{"valueFrom": {"secretKeyRef": {"name": "a"}}}], "envFrom": [{"configMapRef": {"name": "b"}}]}
    volumes = [{"secret": {"secretName": "c"}}, {"projected": {"sources": [{"secret": {"name": "d"}}]}}]
    pod = {"containers": [container], "volumes": volumes}
    template = {"template": {"spec": pod}}
    needed = {"Secret shop/a", "ConfigMap shop/b", "Secret shop/c", "Secret shop/d", "ServiceAccount shop/default"}
    assert kinds.needed_by([item("v1", "Pod", spec=pod)]) == needed
    assert kinds.needed_by([item("batch/v1", "CronJob", spec={"jobTemplate": {"spec": template}})]) == needed
    spec = template | {
        "replicas": 2,
        "ordinals": {"start": 1},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}}],
    }
    claims = {f"PersistentVolumeClaim shop/data-db-{ordinal}" for ordinal in (1, 2)}
    assert kinds.needed_by([item("apps/v1", "StatefulSet", spec=spec)]) == needed | claims


def test_a_change_is_undone_without_touching_what_the_cluster_has_generated():
    saved = item("v1", "Service", spec={"selector": {"app": "db"}})
    live = item("v1", "Service", spec={"selector": {"app": "db", "new": "x"}, "clusterIP": "10.0.0.9"}, status={})
    live["metadata"] |= {"uid": "2", "finalizers": ["example.com/cleanup"]}
    assert writer.difference(live, saved) == {"spec": {"selector": {"new": None}}}


COMPLETE = {"conditions": [{"type": "Complete", "status": "True"}]}


@pytest.mark.parametrize(
    ("kind", "spec", "state", "is_left_out"),
    [
        ("SqlJob", {}, State(COMPLETE), True),
        ("SqlJob", {}, State({"conditions": [{"type": "Complete", "status": "False"}]}), False),
        ("Backup", {}, State({"state": "Succeeded"}), True),
        ("Backup", {"schedule": {"cron": "@daily"}}, State(COMPLETE), False),
        ("PerconaXtraDBClusterRestore", {}, State(), True),  # version 0.5.0 has saved no status
        ("Database", {}, State({"phase": "Completed"}, has_pods=True), False),
        ("Database", {}, State({"phase": "Failed"}), False),
        ("Database", [], State({"phase": {}, "conditions": [1]}), False),
    ],
)
def test_a_request_that_has_finished_is_told_from_a_lasting_resource(kind, spec, state, is_left_out):
    assert kinds.is_finished_request(item("example.com/v1", kind, spec=spec), state) == is_left_out
