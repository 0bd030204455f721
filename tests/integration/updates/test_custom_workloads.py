"""A custom resource that owns pods or claims is a workload, with the real API server and the real permissions.

There are no kubelets and no controllers. The tests act as the operator, and write the status of its pods.
"""

import subprocess
import time
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest
import yaml

from nodebake.agent.controller.charts import managed_releases
from nodebake.agent.controller.objects import object_record
from nodebake.agent.controller.objects.object_record import AppliedObject, ObjectRecord
from nodebake.agent.controller.objects.server_side_apply import ServerSideApply
from nodebake.agent.host.system import System
from nodebake.agent.kube import custom_workloads
from nodebake.agent.kube.client import MERGE, get_object
from nodebake.agent.status.cluster import running
from nodebake.agent.update.command.objects import changed_namespaces
from nodebake.agent.update.coordinator import held_claims, readiness
from nodebake.agent.update.coordinator.scheduler import Readiness
from nodebake.protocol.kubernetes import workloads
from nodebake.protocol.types import Json
from nodebake.protocol.updates.generation import Generation
from nodebake.protocol.updates.rollout import MachineReport, Phase
from nodebake.protocol.updates.target import Build, ClusterTarget
from tests.support import upstream
from tests.support.applications import operators
from tests.support.updates.draining_cluster import PODS, READY, STARTED, Cluster, cluster, stand

__all__ = ["cluster", "stand"]

TITLE = "Database.example.com default/db"
TARGET = ClusterTarget.first(Build(Generation(1)))
RBAC = "/apis/rbac.authorization.k8s.io/v1"
CLAIMS = "/api/v1/namespaces/default/persistentvolumeclaims"
JOBS = "/apis/batch/v1/namespaces/default/jobs"
STATEFUL_SETS = "/apis/apps/v1/namespaces/default/statefulsets"
OPERATORS = "/apis/apps/v1/namespaces/kube-system/deployments"
SWITCHING = [{"type": "Ready", "status": "False", "reason": "Switchover"}]
UNREADY = {"conditions": [{"type": "Ready", "status": "False"}]}


def pod_spec(claim: str = "") -> Json:
    volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}] if claim else []
    return {"terminationGracePeriodSeconds": 0, "containers": [{"name": "c", "image": "i"}], "volumes": volumes}


def replicated(name: str, spec: Json) -> Json:
    return {
        "selector": {"matchLabels": {"app": name}},
        "template": {"metadata": {"labels": {"app": name}}, "spec": spec},
    }


class Database:
    """The resource default/db, with an instance on each worker. Its operator's role is bound in kube-system."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.api = cluster.admin
        operators.define(self.api)
        self.owner = operators.create(self.api, "default", "db", 2)
        for number in (1, 2):
            spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
            self.add(CLAIMS, f"db-{number}", spec)
            self.start(number)
        self.grant("operator", "kube-system", "example.com", "databases/status", "patch")

    def add(self, collection: str, name: str, spec: Json, owner: Json | None = None) -> None:
        metadata = {"name": name, "ownerReferences": [owner or self.owner]}
        self.api.call("POST", collection, {"metadata": metadata, "spec": spec})

    def start(self, number: int) -> None:
        self.add(PODS, f"db-{number}", {**pod_spec(f"db-{number}"), "nodeName": f"worker-{number}"})
        self.cluster.set_status(f"{PODS}/db-{number}", READY)

    def report(self, conditions: object) -> None:
        operators.report(self.api, "default", "db", conditions)

    def grant(self, name: str, namespace: str, group: str, resource: str, verb: str) -> None:
        metadata = {"name": name, "labels": {"test": "operators"}}
        rule = {"apiGroups": [group], "resources": [resource], "verbs": [verb]}
        self.api.call("POST", f"{RBAC}/clusterroles", {"metadata": metadata, "rules": [rule]})
        subject = {"kind": "ServiceAccount", "namespace": namespace, "name": name}
        binding = {"metadata": metadata, "roleRef": {"kind": "ClusterRole", "name": name}, "subjects": [subject]}
        self.api.call("POST", f"{RBAC}/clusterrolebindings", binding)

    def check(self) -> Readiness:
        return readiness._check(self.api, TARGET, time.time(), {})

    def problems(self) -> list[str]:
        return [problem.text for problem in running.read(self.api, time.time()).problems if "default/" in problem.text]


@pytest.fixture
def database(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Database]:
    api = cluster.admin
    monkeypatch.setattr("nodebake.agent.kube.masters.connect", lambda _: nullcontext(api))
    monkeypatch.setattr(object_record, "get", lambda _: ObjectRecord())  # the add-ons have no pods here
    yield Database(cluster)
    for claim in api.items(CLAIMS):
        api.call("PATCH", f"{CLAIMS}/{claim['metadata']['name']}", {"metadata": {"finalizers": None}}, kind=MERGE)
    for path in (CLAIMS, STATEFUL_SETS, JOBS, OPERATORS, operators.path("default")):
        api.call("DELETE", path, {"propagationPolicy": "Background"})
    for path in ("clusterroles", "clusterrolebindings"):
        api.call("DELETE", f"{RBAC}/{path}", query={"labelSelector": "test=operators"})


def test_the_next_drain_waits_for_the_pods_and_for_the_operators_word(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = database.cluster
    call = cluster.config_map.api.call

    def react_to_cordon(method: str, path: str, *arguments: Json, **options: str) -> object:
        if (method, path) == ("PATCH", "/api/v1/nodes/worker-1") and not cluster.cordoned():
            database.report(SWITCHING)
        return call(method, path, *arguments, **options)

    monkeypatch.setattr(cluster.config_map.api, "call", react_to_cordon)
    assert cluster.reconcile() == "activating the update on worker-1"
    [key] = cluster.rollout.workloads
    resource, namespace, name = key.split("/")
    path = f"/apis/apps/v1/namespaces/{namespace}/{resource}/{name}"
    assert not get_object(cluster.config_map.api, path), "a leader with 0.5.0 can go on"

    cluster.reports["worker-1"] = MachineReport(phase=Phase.DONE)
    waiting = "waiting until evicted workloads are available again: Database.example.com/default/db"
    assert cluster.reconcile() == waiting
    database.start(1)
    assert cluster.reconcile() == waiting
    database.report([{"type": "Ready", "status": "True"}])
    assert cluster.reconcile() == "activating the update on worker-2"


def test_status_counts_the_pods_and_names_what_is_wrong(database: Database) -> None:
    def count() -> list[workloads.PodCount]:
        listed = running.read(database.api, time.time()).workloads
        return [workloads.count_pods(item) for item in listed if item["metadata"]["namespace"] == "default"]

    database.add(PODS, "task", {**pod_spec(), "restartPolicy": "Never"})
    for malformed in ("text", [None], [{"type": "Ready", "status": "True", "observedGeneration": "1"}]):
        database.report(malformed)
        assert (count(), database.problems()) == ([(2, 2)], [])
    database.report(SWITCHING)
    assert database.problems() == [f"{TITLE}: its operator reports Switchover"]
    database.report([{"type": "Ready", "status": "True", "observedGeneration": 1}])
    database.api.call("PATCH", operators.path("default", "db"), {"spec": {"image": "next"}}, kind=MERGE)
    assert database.problems() == [f"{TITLE}: its operator has not seen the last change"]
    database.report([])
    database.cluster.set_status(f"{PODS}/db-2", UNREADY)
    assert (count(), database.problems()) == ([(1, 2)], [f"{TITLE}: pod db-2: Running, not ready"])
    database.api.call("DELETE", PODS)
    assert (count(), database.problems()) == ([(0, 2)], [f"{TITLE}: 0 of 2 pods are updated and available"])


def test_only_the_targets_resources_can_pause_an_update(database: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    assert database.check() == Readiness()
    database.report(SWITCHING)
    database.add(STATEFUL_SETS, "proxy", replicated("proxy", pod_spec()))
    lines = [
        f"{TITLE} (its operator reports Switchover)",
        "StatefulSet.apps default/proxy (0 of 1 pods are updated and available)",
    ]
    assert database.check() == Readiness(lines, [], is_optional=True)
    assert not readiness.unstable(System(), TARGET), "a tenant does not decide where a rollback leads"

    with monkeypatch.context() as patch:
        record = ObjectRecord({TITLE: AppliedObject(operators.path("default", "db"), "", "applied")})
        patch.setattr(object_record, "get", lambda _: record)
        assert database.check() == Readiness(lines, [], ready_pods=1)

    annotations = {"meta.helm.sh/release-namespace": "default", "meta.helm.sh/release-name": "shop"}
    database.api.call("PATCH", operators.path("default", "db"), {"metadata": {"annotations": annotations}}, kind=MERGE)
    monkeypatch.setattr(managed_releases, "get", lambda _: Mock(releases={"default/shop": ""}))
    assert database.check() == Readiness(), "the release is not awaited"
    monkeypatch.setattr(readiness.releases, "awaited", lambda _: ["default/shop"])
    for titles, is_optional in (((), True), ([TITLE], False)):  # the annotations alone prove nothing
        assert readiness._check(database.api, TARGET, 0, {"default/shop": titles}).is_optional == is_optional


@pytest.mark.parametrize(
    ("version", "name"), [("example.com/..%2Fx", "other"), ("example.com/v1", "../x\ny"), ("unknown.example/v1", "db")]
)
def test_a_forged_owner_causes_no_error(database: Database, version: str, name: str) -> None:
    owner = {**database.owner, "apiVersion": version, "name": name}
    database.add(PODS, "forged", {**pod_spec("db-1"), "nodeName": "worker-1"}, owner)
    result = database.check()
    assert result.is_optional or not result.unready
    assert changed_namespaces.of(database.api, ["ConfigMap other/settings"]) == {"other"}
    assert database.cluster.reconcile() == "activating the update on worker-1"


def test_a_forged_owner_cannot_make_the_rollout_too_large(database: Database) -> None:
    owner = {**database.owner, "apiVersion": f"{'a.' * 125}b/v1", "name": "n" * 253}
    database.add(PODS, "forged", {**pod_spec(), "nodeName": "worker-1"}, owner)
    database.cluster.reconcile()
    assert max(map(len, database.cluster.rollout.workloads)) <= len(f"statefulsets/{'n' * 63}/{'n' * 253}")


def test_a_change_of_the_operator_counts_for_the_namespaces_of_its_data(database: Database) -> None:
    def changed(name: str) -> set[str]:
        return changed_namespaces.of(database.api, [name])

    database.grant("monitor", "monitor", "example.com", "*", "list")
    database.grant("editor", "editor", "example.com", "databases", "update")
    database.grant("deployer", "deployer", "*", "*", "*")
    for namespace in ("monitor", "editor", "deployer"):
        assert changed(f"Deployment.apps {namespace}/main") == {namespace}
    assert changed("Helm release kube-system/operator") == {"kube-system", "default"}
    assert changed("Service kube-system/operator") == set()
    assert changed(f"CustomResourceDefinition.apiextensions.k8s.io {operators.DEFINITION}") == {"default"}
    assert changed("CustomResourceDefinition.apiextensions.k8s.io others.example.com") == set()


def test_returned_data_stays_held_until_the_operator_has_gone_back(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    api = database.api
    released = Mock()
    monkeypatch.setattr(held_claims.downtime, "end", released)
    monkeypatch.setattr(held_claims, "held", lambda _: {"default/db-1", "default/db-2"})
    rollout = replace(STARTED, target=TARGET, held_claims=("default/db-1", "default/db-2"))
    database.add(PODS, "proxy", {**pod_spec(), "nodeName": "worker-1"})
    for name, claim in (("migrate", "db-1"), ("unrelated", "other")):
        database.add(JOBS, name, {"template": {"spec": {**pod_spec(claim), "restartPolicy": "Never"}}})
    spec = replicated("operator", {**pod_spec(), "serviceAccountName": "operator"})
    api.call("POST", OPERATORS, {"metadata": {"name": "operator"}, "spec": spec})
    labels = {"app": "operator", "pod-template-hash": "abc"}
    database.cluster.add_pod("operator", "worker-1", "ReplicaSet/operator-abc", "kube-system", **labels)

    def release(pods: int, age_s: int) -> str:
        counts = {"replicas": pods, "readyReplicas": pods, "availableReplicas": pods, "updatedReplicas": 1}
        database.cluster.set_status(f"{OPERATORS}/operator", {"observedGeneration": 1, **counts})
        state = {"running": {"startedAt": f"{datetime.now(UTC) - timedelta(seconds=age_s):%FT%TZ}"}}
        status = {"containerStatuses": [{"name": "c", "state": state}]}
        database.cluster.set_status("/api/v1/namespaces/kube-system/pods/operator", status)
        return held_claims.release(System(), rollout)

    for pods, age_s in ((2, 60), (1, 0)):  # the newer pod still runs, or the earlier one has had no time
        assert release(pods, age_s).endswith("the operator Deployment.apps kube-system/operator")
    assert not released.called and "proxy" in database.cluster.pods()
    assert not release(1, 60) and released.called
    assert database.cluster.pods() == {"db-1", "db-2", "operator"}
    assert [job["metadata"]["name"] for job in api.items(JOBS)] == ["unrelated"]


@pytest.mark.parametrize("obstacle", ["held claim", "offline machine"])
def test_returned_data_does_not_wait_for_an_operators_pod_that_cannot_run(
    database: Database, monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    claim = "state" if obstacle == "held claim" else ""
    spec = replicated("operator", {**pod_spec(claim), "serviceAccountName": "operator"})
    database.api.call("POST", OPERATORS, {"metadata": {"name": "operator"}, "spec": spec})
    counts = dict.fromkeys(
        ("observedGeneration", "replicas", "readyReplicas", "availableReplicas", "updatedReplicas"), 1
    )
    database.cluster.set_status(f"{OPERATORS}/operator", counts)
    labels = {"app": "operator", "pod-template-hash": "abc"}
    database.cluster.add_pod("operator", "worker-2", "ReplicaSet/operator-abc", "kube-system", **labels)
    database.cluster.set_status("/api/v1/namespaces/kube-system/pods/operator", UNREADY)
    if not claim:
        database.cluster.set_status("/api/v1/nodes/worker-2", {"conditions": [{"type": "Ready", "status": "Unknown"}]})
    monkeypatch.setattr(held_claims, "held", lambda _: set())
    rollout = replace(STARTED, target=TARGET, held_claims=("default/db-1", "kube-system/state"))
    assert not held_claims.release(System(), rollout)


def test_a_rollback_deletes_an_added_resource_before_the_data_is_used(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    api = database.api
    owner = operators.create(api, "default", "migrator", 1)
    database.add(PODS, "migrator", pod_spec(), owner)
    name = "Database.example.com default/migrator"
    record = ObjectRecord({name: AppliedObject(operators.path("default", "migrator"), owner["uid"], "1")}, [name])
    monkeypatch.setattr(object_record, "get", lambda _: record)
    monkeypatch.setattr(held_claims.newer_pods.prune, "delete", deleted := Mock())
    assert held_claims.newer_pods.end(api, "default", {name: owner["uid"]}, ()) == ["Pod default/migrator"]
    assert deleted.call_args.args[1] == name


def test_a_rollback_ends_the_newer_pods_of_an_operators_stateful_set(database: Database) -> None:
    database.add(STATEFUL_SETS, "proxy", replicated("proxy", pod_spec()))
    database.cluster.set_status(f"{STATEFUL_SETS}/proxy", {"observedGeneration": 1, "updateRevision": "earlier"})
    database.cluster.add_pod("proxy-0", "worker-1", "StatefulSet/proxy", **{"controller-revision-hash": "newer"})
    assert held_claims.newer_pods.end(database.api, "default", {}, ()) == ["Pod default/proxy-0"]
    assert "proxy-0" not in database.cluster.pods()


def test_an_instance_on_an_offline_machine_is_not_waited_for(database: Database) -> None:
    database.cluster.set_status("/api/v1/nodes/worker-2", {"conditions": [{"type": "Ready", "status": "Unknown"}]})
    database.cluster.set_status(f"{PODS}/db-2", UNREADY)
    assert database.check() == Readiness([], [f"{TITLE} (pod db-2: the machine worker-2 is offline)"])


def test_the_chart_of_cloudnative_pg_shows_its_operator_and_the_number_of_instances(database: Database) -> None:
    api = database.api
    chart = upstream.file("charts/cloudnative-pg-0.30.0.tgz")
    manifest = subprocess.check_output([upstream.helm(), "template", "pg", chart, "--namespace=cnpg"], text=True)
    client = ServerSideApply(api)
    for item in filter(None, yaml.load_all(manifest, yaml.CSafeLoader)):
        if item["kind"] in ("ClusterRole", "ClusterRoleBinding", "CustomResourceDefinition"):
            client.patch(item)
    identity = {"apiVersion": "postgresql.cnpg.io/v1", "kind": "Cluster"}
    clusters = "/apis/postgresql.cnpg.io/v1/namespaces/default/clusters"
    operators.wait_until_served(api, clusters)
    stored = api.call("POST", clusters, {**identity, "metadata": {"name": "pg"}, "spec": {"instances": 3}})
    owner = {**identity, "name": "pg", "uid": stored["metadata"]["uid"]}  # an owner need not be the controller
    database.add(PODS, "pg-1", pod_spec("pg-1"), owner)
    database.cluster.set_status(f"{PODS}/pg-1", READY)
    assert database.problems() == ["Cluster.postgresql.cnpg.io default/pg: 1 of 3 pods are updated and available"]
    assert changed_namespaces.of(api, ["Helm release cnpg/pg"]) == {"cnpg", "default"}


def test_many_resources_need_no_request_each_for_their_replicas(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    api = database.api
    for number, size in enumerate([0, 1, 7, 3, 3, 3]):
        owner = operators.create(api, "default", f"other-{number}", size)
        database.add(PODS, f"other-{number}", pod_spec(), owner)
    api.call("PATCH", operators.path("default", "other-4"), {"spec": {"size": None}}, kind=MERGE)
    api.call("PATCH", operators.path("default", "other-5"), {"spec": None}, kind=MERGE)
    calls = Mock(side_effect=api.call)
    monkeypatch.setattr(api, "call", calls)

    def read() -> tuple[list[int | None], int]:
        calls.reset_mock()
        replicas = [owner.replicas for _, owner in sorted(custom_workloads.read(api, "default").items())]
        return replicas, sum(call.args[1].endswith("/scale") for call in calls.call_args_list)

    assert read() == ([2, 0, 1, 7, 3, None, None], 0)
    monkeypatch.setattr(custom_workloads, "_DEFINITIONS", "/apis/missing")
    assert read() == ([2, 0, 1, 7, 3, None, None], 7), "the API server must give the same numbers"
