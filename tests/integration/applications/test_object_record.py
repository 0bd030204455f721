"""The operator's objects are applied when they change, and deleted after a confirmed plan, on a real API server."""

import base64
import json
import random
import re
import shutil
import string
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import astuple, replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.controller.apply.recorded_apply import RecordedApply
from nodebake.agent.controller.inventory import read_artifact
from nodebake.agent.controller.objects import object_record
from nodebake.agent.controller.objects.object_record import AppliedObject, ObjectRecord
from nodebake.agent.etcd.client import API_SERVER, Credentials, Etcd
from nodebake.agent.etcd.member import removal
from nodebake.agent.host.system import System
from nodebake.agent.kube import client_certificates
from nodebake.agent.kube.client import MERGE, ApiError
from nodebake.agent.kube.resources import CONFIG_MAPS
from nodebake.agent.status.cluster import deleted_objects
from nodebake.agent.update.bundle import Bundle
from nodebake.agent.update.command.objects import removal_plan
from nodebake.agent.update.command.objects.removal_plan import RemovalPlan
from nodebake.agent.update.coordinator import commit, scheduler
from nodebake.builder.artifacts import node as nodes
from nodebake.builder.artifacts.payload import NOT_BUILT
from nodebake.builder.artifacts.update import Update
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.model.cluster import Cluster, ManifestFile
from nodebake.builder.model.resources import resource
from nodebake.builder.render import operator_objects
from nodebake.builder.util.errors import BakeError, Location
from nodebake.protocol import paths
from nodebake.protocol.administrators import ADMIN_BINDING
from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.types import Json
from nodebake.protocol.updates.approvals import RESTORE_STEP
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.rollout import CONFIG_MAP, Rollout, Trigger
from nodebake.protocol.updates.rotation import Keys
from nodebake.protocol.updates.target import Build, ClusterTarget
from tests.support import samples
from tests.support.applications.removals import (
    INSTALLATION,
    carry_out,
    confirm_target,
    confirmed,
    plan_for,
    status_warnings,
    store,
)
from tests.support.kubernetes.plane import OBJECT_RECORD, Stand, begun, eventually, is_ready
from tests.support.machines.layout import IMAGES, on_loopback

pytestmark = pytest.mark.built
CORE = "/api/v1/namespaces/default"
JOBS = "/apis/batch/v1/namespaces/default/jobs"
UPDATE = ClusterTarget(Build(Generation(2)), Build(Generation(2)), Build(Generation(1)), sequence=1)


@pytest.fixture(scope="module")
def started(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stand]:
    with begun(tmp_path_factory.mktemp("record"), binaries, on_loopback(samples.single())) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin) and stand.found(CORE) is not None, "ready")
        yield stand


@pytest.fixture
def plane(started: Stand) -> Stand:
    started.clean()
    started.control_plane.call("DELETE", CONFIG_MAPS, query={"fieldSelector": f"metadata.name={CONFIG_MAP}"})
    return started


def with_objects(plane: Stand, *objects: Json) -> Cluster:
    file = plane.folder / f"{uuid.uuid4()}.json"
    file.write_text("\n".join(map(json.dumps, objects)))
    return replace(plane.cluster, extra_objects=(ManifestFile(file),))


def run_controller(plane: Stand, generation: int, *objects: Json) -> str:
    """Run the whole controller until it has applied a generation. Return its output."""
    with plane.daemon(plane.artifact(generation, with_objects(plane, *objects))) as running:
        plane.applied(generation)
        return running.said


def apply(plane: Stand, generation: int, *objects: Json) -> None:
    """Apply only the operator's objects, and delete none."""
    desired = read_artifact(plane.artifact(generation, with_objects(plane, *objects)))
    client = RecordedApply(plane.control_plane, desired, INSTALLATION)
    for title in desired.digests:
        client.apply(title)
    client.save(is_complete=True)


def plan(plane: Stand, *objects: Json) -> RemovalPlan:
    """Return the plan of an update that has these objects."""
    return plan_for(plane, plane.artifact(9, with_objects(plane, *objects)))


def add_claim(plane: Stand, name: str, *owners: Json) -> None:
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claim = {"metadata": {"name": name, "ownerReferences": owners}, "spec": spec}
    plane.admin.call("POST", f"{CORE}/persistentvolumeclaims", claim)


def reference_to(plane: Stand, path: str) -> Json:
    item = plane.admin.call("GET", path)
    return {key: item[key] for key in ("apiVersion", "kind")} | {key: item["metadata"][key] for key in ("name", "uid")}


def secret(name: str, value: str = "first", namespace: str | None = None) -> Json:
    return resource("v1", "Secret", name, namespace=namespace, stringData={"password": value})


def job(name: str, image: str = "app:1") -> Json:
    pod = {"restartPolicy": "Never", "containers": [{"name": "app", "image": image}]}
    return resource("batch/v1", "Job", name, spec={"ttlSecondsAfterFinished": 0, "template": {"spec": pod}})


def exists(plane: Stand, path: str) -> bool:
    item = plane.found(path)
    return item is not None and "deletionTimestamp" not in item["metadata"]


def test_only_changed_objects_are_applied_and_removed_ones_are_deleted(plane: Stand) -> None:
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    with_data = [resource("v1", "Namespace", "shop"), resource("v1", "PersistentVolumeClaim", "data", spec=spec)]
    run_controller(plane, 1, job("once"), job("old"), secret("rotated"), secret("edited"), secret("taken"), *with_data)
    plane.admin.call("DELETE", f"{JOBS}/once", {"propagationPolicy": "Background"})
    plane.admin.call("PATCH", f"{CORE}/secrets/rotated", {"data": {"password": "bmV3"}}, kind=MERGE)
    original = plane.admin.call("GET", f"{CORE}/secrets/taken")
    plane.remove(f"{CORE}/secrets/taken")
    for name in ("taken", "copy"):
        metadata = {**original["metadata"], "name": name, "resourceVersion": ""}
        plane.admin.call("POST", f"{CORE}/secrets", {**original, "metadata": metadata})

    staying = [job("once"), secret("rotated"), secret("edited", "two")]
    with plane.daemon(plane.artifact(2, with_objects(plane, *staying))) as running:  # as after `nodebake apply`
        running.until_true(lambda: "removal: Job.batch default/old" in status_warnings(plane), "the status shows it")
    assert exists(plane, f"{JOBS}/old")
    update = plan(plane, *staying)
    assert list(update.announced) == ["Job.batch default/old"]
    assert carry_out(plane, update) == {}
    assert plane.found(f"{JOBS}/once") is None, "the Job does not run again"
    assert plane.admin.call("GET", f"{CORE}/secrets/rotated")["data"] == {"password": "bmV3"}
    assert plane.admin.call("GET", f"{CORE}/secrets/edited")["data"] == {"password": "dHdv"}
    assert plane.found(f"{JOBS}/old") is None
    for path in ("secrets/taken", "secrets/copy", "persistentvolumeclaims/data"):
        assert exists(plane, f"{CORE}/{path}")
    assert exists(plane, "/api/v1/namespaces/shop")
    assert "kept: PersistentVolumeClaim default/data: it may hold data" in update.lines
    assert not object_record.get(plane.admin).removed


def install(plane: Stand, artifact: Path, folder: Path) -> None:
    """Replace the files of a running controller as an ISO or `nodebake apply` does, and wait for its report."""
    shutil.copytree(artifact, folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("target.json"))
    digest = read_artifact(artifact).inventory.digest
    eventually(lambda: plane.report().get("artifact") == digest, "the controller has nothing left to do")


def wait_for_objects(plane: Stand, rollout: Rollout, expected: str = "") -> None:
    """Wait until the coordinator is satisfied, or has the expected complaint."""
    assert rollout.target
    manifest = Mock(generation=rollout.target.confirmed.generation)

    def has_result() -> bool:
        reason = commit.unapplied_objects(plane.admin, rollout, manifest)
        return expected in reason if expected else not reason

    eventually(has_result, "the objects are applied")


def password(plane: Stand, name: str) -> str:
    return base64.b64decode(plane.admin.call("GET", f"{CORE}/secrets/{name}")["data"]["password"]).decode()


def test_objects_wait_for_a_plan_and_go_back_without_the_credentials(plane: Stand) -> None:
    def space(version: str) -> Json:
        return resource("v1", "Namespace", "versioned", labels={"version": version})

    def with_label(cluster: Cluster, version: str) -> Cluster:
        return replace(cluster, nodes=(cluster.nodes[0]._replace(labels=(("version", version),)),))

    def is_labelled(version: str) -> bool:
        return plane.labels(plane.cluster.nodes[0].name).get("version") == version

    hook = {
        "name": "down.nodebake.local",
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
        "clientConfig": {"url": "https://127.0.0.1:1/"},
        "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "resources": ["secrets"], "operations": ["UPDATE"]}],
    }
    webhook = resource("admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration", "down", webhooks=[hook])
    role = resource("rbac.authorization.k8s.io/v1", "ClusterRole", "narrowed")
    wide_role = role | {"rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]}
    old = with_objects(plane, secret("value"), secret("same"), job("schema"), space("1"), wide_role)
    changed = (secret("value", "second"), secret("same"), job("schema", "app:2"), space("2"), role)
    new = replace(with_objects(plane, *changed, secret("added"), webhook), admins=())
    first = plane.artifact(1, with_label(old, "1"))
    second = plane.artifact(2, with_label(new, "2"))
    folder = shutil.copytree(first, plane.folder / "installed")
    admins = f"/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/{ADMIN_BINDING}"
    with plane.daemon(folder):
        plane.applied(1)
        install(plane, second, folder)
        plane.register(plane.cluster.nodes[0].name)
        eventually(lambda: is_labelled("1"), "the Node has the target's label")
        assert password(plane, "value") == "first" and not exists(plane, f"{CORE}/secrets/added")
        assert "subjects" not in plane.admin.call("GET", admins)
        assert "generation 2 wait for a confirmed plan" in status_warnings(plane)

        plane.admin.call("DELETE", f"{JOBS}/schema", {"propagationPolicy": "Background"})
        wait_for_objects(plane, confirm_target(plane, folder, UPDATE))
        eventually(lambda: is_labelled("2"), "the label follows the plan")
        assert password(plane, "value") == "second"

        back = UPDATE.moved_to(INSTALLATION.target.build, 0)
        proposed = RemovalPlan(plane.admin)
        proposed.add_rollback(back.build)
        assert proposed.returning == ["ClusterRole.rbac.authorization.k8s.io narrowed", "Secret default/value"]
        wait_for_objects(plane, confirm_target(plane, folder, back, proposed))
        eventually(lambda: is_labelled("1"), "the label goes back")
    assert password(plane, "value") == "first"
    assert "subjects" not in plane.admin.call("GET", admins)
    assert plane.admin.call("GET", "/api/v1/namespaces/versioned")["metadata"]["labels"]["version"] == "1"
    carry_out(plane, proposed)
    assert not exists(plane, f"{CORE}/secrets/added") and not exists(plane, f"{JOBS}/schema")


def test_a_plan_repairs_own_objects_and_retries_only_while_it_runs(
    plane: Stand, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nodebake.agent.kube.masters.connect", lambda *_: nullcontext(plane.admin))
    coredns = "/apis/apps/v1/namespaces/kube-system/deployments/coredns"
    late = "/api/v1/namespaces/later/secrets/late"
    folder = plane.artifact(1, with_objects(plane, secret("late", namespace="later")))
    with plane.daemon(folder):
        plane.applied(1, refused=1)
        plane.remove(coredns)
        plane.admin.call("PATCH", f"{CONFIG_MAPS}/coredns", {"data": {"Corefile": "edited"}}, kind=MERGE)
        assert "deleted: Deployment.apps kube-system/coredns" in deleted_objects.warnings(System())[0]
        again = INSTALLATION.target.moved_to(INSTALLATION.target.build, 0)
        files = {f"/etc/nodebake/{path.relative_to(folder)}": path.read_bytes() for path in folder.rglob("*.*")}
        assert removal_plan.create(System(), again, files, None).lines == [
            "OVERWRITES an edit of ConfigMap kube-system/coredns: .data.Corefile",
            "created, because it is missing: Deployment.apps kube-system/coredns",
        ]
        roles = "/apis/rbac.authorization.k8s.io/v1/clusterroles"
        intact = plane.admin.call("GET", roles)["items"]
        service = "/api/v1/namespaces/kube-system/services/kube-dns"
        labels = plane.admin.call("GET", service)["metadata"]["labels"]
        plane.admin.call("PATCH", service, {"metadata": {"labels": None}}, kind=MERGE)  # leaves no field manager
        rollout = confirm_target(plane, folder, again)
        wait_for_objects(plane, rollout, "Secret later/late")
        assert plane.admin.call("GET", service)["metadata"]["labels"] == labels
        assert plane.admin.call("GET", roles)["items"] == intact, "intact objects must not be written"
        assert not deleted_objects.warnings(System()) and "edited" not in str(plane.found(f"{CONFIG_MAPS}/coredns"))

        paused = store(plane, rollout, Trigger.PAUSE)
        eventually(lambda: "change only while an update runs" in status_warnings(plane), "the controller has paused")
        plane.admin.call("POST", "/api/v1/namespaces", {"metadata": {"name": "later"}})
        assert not exists(plane, late)
        wait_for_objects(plane, store(plane, paused, Trigger.RESUME))
        assert exists(plane, late)


def test_a_control_plane_that_never_had_the_withdrawn_update_rolls_it_back(plane: Stand) -> None:
    admins = f"/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/{ADMIN_BINDING}"
    folder = plane.artifact(1, with_objects(plane, secret("alone")))
    with plane.daemon(folder):
        plane.applied(1)
    second = plane.artifact(2, replace(with_objects(plane, secret("alone", "second")), admins=()))
    rollout = confirm_target(plane, second, UPDATE)
    with plane.daemon(second):
        wait_for_objects(plane, rollout)
    back = ClusterTarget(Build(Generation(1)), Build(Generation(2)), sequence=7)
    rollout = confirm_target(plane, folder, back)
    with plane.daemon(folder):
        wait_for_objects(plane, rollout)
    assert password(plane, "alone") == "first" and "subjects" not in plane.admin.call("GET", admins)


def test_another_spelling_of_the_namespace_deletes_nothing(plane: Stand) -> None:
    role = resource("rbac.authorization.k8s.io/v1", "ClusterRole", "spelled", namespace="ignored")
    apply(plane, 1, secret("spelled"), role)
    apply(plane, 2, secret("spelled", namespace="default"), {**role, "metadata": {"name": "spelled"}})
    record = object_record.get(plane.admin)
    assert len(record.entries) == 2 and not record.removed


def test_an_object_that_was_handed_over_to_helm_is_not_deleted(plane: Stand) -> None:
    apply(plane, 1, secret("adopted"))
    metadata = {"annotations": {"meta.helm.sh/release-name": "shop"}}
    plane.admin.call("PATCH", f"{CORE}/secrets/adopted", {"metadata": metadata}, kind=MERGE)
    apply(plane, 2)
    carry_out(plane, plan(plane))
    assert exists(plane, f"{CORE}/secrets/adopted") and not object_record.get(plane.admin).entries


def test_an_object_that_owns_a_claim_is_not_deleted(plane: Stand) -> None:
    def create(collection: str, item: Json, owner: Json) -> Json:
        reference = {key: owner[key] for key in ("apiVersion", "kind")}
        item["metadata"]["ownerReferences"] = [reference | {key: owner["metadata"][key] for key in ("name", "uid")}]
        created: Json = plane.admin.call("POST", collection, item)
        return created

    names = ("direct", "indirect", "without-claim")
    apply(plane, 1, *map(secret, names))
    direct, indirect, without_claim = (plane.admin.call("GET", f"{CORE}/secrets/{name}") for name in names)
    pod = {"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "app", "image": "app:1"}]}}
    spec = {"selector": {"matchLabels": {"app": "a"}}, "template": pod}
    collection = "/apis/apps/v1/namespaces/default/statefulsets"
    database = create(collection, resource("apps/v1", "StatefulSet", "database", spec=spec), indirect)
    create(collection, resource("apps/v1", "StatefulSet", "cache", spec=spec), without_claim)
    size = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    for name, owner in (("first", direct), ("second", database)):
        create(f"{CORE}/persistentvolumeclaims", resource("v1", "PersistentVolumeClaim", name, spec=size), owner)

    apply(plane, 2)
    carry_out(plane, plan(plane))

    assert [name for name in names if exists(plane, f"{CORE}/secrets/{name}")] == ["direct", "indirect"]


def test_a_changed_job_is_refused_until_the_old_one_is_gone(plane: Stand) -> None:
    apply(plane, 1, job("migrate"))
    with pytest.raises(ApiError, match="field is immutable"):
        apply(plane, 2, job("migrate", "app:2"))
    plane.admin.call("DELETE", f"{JOBS}/migrate", {"propagationPolicy": "Background"})
    apply(plane, 2, job("migrate", "app:2"))
    assert "app:2" in str(plane.found(f"{JOBS}/migrate"))


def test_only_what_the_plan_has_named_is_deleted_and_the_rest_is_reported(plane: Stand) -> None:
    names = ["named", "replaced", "claimed", "finalized"]
    apply(plane, 1, *map(secret, names))
    update = plan(plane)
    plane.remove(f"{CORE}/secrets/replaced")
    apply(plane, 2, secret("unnamed"), secret("replaced", "second"))
    add_claim(plane, "late", reference_to(plane, f"{CORE}/secrets/claimed"))
    plane.admin.call("PATCH", f"{CORE}/secrets/finalized", {"metadata": {"finalizers": ["a.example/b"]}}, kind=MERGE)
    apply(plane, 3)

    failures = carry_out(plane, update)

    assert failures.keys() == {f"Secret default/{name}" for name in names[1:]}
    assert failures["Secret default/claimed"] == "it owns PersistentVolumeClaim default/late"
    assert [name for name in (*names, "unnamed") if not plane.found(f"{CORE}/secrets/{name}")] == ["named"]
    assert plan(plane).announced.keys() == {f"Secret default/{name}" for name in ("replaced", "finalized", "unnamed")}


def test_a_tenants_owner_references_block_nothing_and_keep_no_permission(plane: Stand) -> None:
    group = "rbac.authorization.k8s.io"
    path = f"/apis/{group}/v1/namespaces/default/rolebindings/tenant"
    role = {"apiGroup": group, "kind": "ClusterRole", "name": "edit"}
    binding = resource(f"{group}/v1", "RoleBinding", "tenant", roleRef=role, subjects=[{"kind": "User", "name": "a"}])
    apply(plane, 1, binding, secret("foreign", namespace="kube-public"))
    foreign = "/api/v1/namespaces/kube-public/secrets/foreign"
    odd = [("v1", "Secret", "a%b"), ("v1", "Service", "a/proxy"), ("v1", "Binding", ".."), ("a b/%", "Secret", "a")]
    owners = [{"apiVersion": version, "kind": kind, "name": name, "uid": name} for version, kind, name in odd]
    add_claim(plane, "odd", *owners, reference_to(plane, foreign))
    add_claim(plane, "bound", reference_to(plane, path))
    plane.admin.call("PATCH", path, {"metadata": {"annotations": {"meta.helm.sh/release-name": "a"}}}, kind=MERGE)
    apply(plane, 2)

    assert list(carry_out(plane, plan(plane))) == [f"RoleBinding.{group} default/tenant"]
    assert plane.found(foreign) is None
    assert "subjects" not in plane.admin.call("GET", path), "the permission ends before the garbage collector runs"

    options = ("--secure-port=0", "--leader-elect=false", "--controllers=garbage-collector-controller")
    with plane.machine.running("kube-controller-manager.service", *options):
        assert carry_out(plane, plan(plane), seconds=120) == {}
    claim = plane.admin.call("GET", f"{CORE}/persistentvolumeclaims/bound")
    assert plane.found(path) is None and claim["metadata"].keys().isdisjoint({"ownerReferences", "deletionTimestamp"})


def test_a_refused_object_keeps_no_binding_and_is_reported(plane: Stand, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nodebake.agent.kube.masters.connect", lambda system: nullcontext(plane.control_plane))
    monkeypatch.setattr("nodebake.agent.update.coordinator.removals._DELETION_S", 0)
    monkeypatch.setattr(commit, "catch_up", Mock())
    monkeypatch.setattr(commit, "_retire_members", Mock(return_value={}))
    group = "rbac.authorization.k8s.io"
    path = f"/apis/{group}/v1/namespaces/default/rolebindings/revoked"
    role = {"apiGroup": group, "kind": "ClusterRole", "name": "edit"}
    binding = resource(f"{group}/v1", "RoleBinding", "revoked", roleRef=role, subjects=[{"kind": "User", "name": "a"}])
    apply(plane, 1, binding, secret("frozen"), secret("waiting"))
    plane.admin.call("PATCH", f"{CORE}/secrets/frozen", {"immutable": True}, kind=MERGE)
    changed = secret("frozen", "second", "default")
    rollout = replace(confirmed(plan(plane, changed)), target=ClusterTarget.first(Build(Generation(2))))
    with plane.daemon(plane.artifact(2, with_objects(plane, changed))):
        plane.applied(2, refused=1)
    manifest = Mock(generation=Generation(2), keys=Keys())
    assert "immutable" in commit.unapplied_objects(plane.admin, rollout, manifest)

    store(plane, rollout, Trigger.DONE, Trigger.ABORT)
    list(commit.revoke(System(), rollout))
    assert exists(plane, path)
    list(commit.revoke(System(), store(plane, rollout, Trigger.DONE)))
    assert "subjects" not in plane.admin.call("GET", path) and exists(plane, f"{CORE}/secrets/waiting")

    plane.admin.call("PATCH", path, {"metadata": {"finalizers": None}}, kind=MERGE)  # as the garbage collector does
    verifying = store(plane, replace(rollout, has_blocked_objects=True, is_forced=True), Trigger.DONE)
    forced = store(plane, scheduler.advance(verifying, scheduler.Observation()))
    assert forced.state == "committing"
    warnings: list[str] = []
    list(commit.run(System(), forced, manifest, warnings.append))
    assert warnings == ["not applied: Secret default/frozen"] and exists(plane, f"{CORE}/secrets/waiting")


def test_objects_that_return_after_a_rollback_exist_but_no_job_runs_again(plane: Stand) -> None:
    objects = [job("finished"), secret("staying"), secret("returning")]
    apply(plane, 1, *objects)
    plane.admin.call("DELETE", f"{JOBS}/finished", {"propagationPolicy": "Background"})
    apply(plane, 2)
    plane.remove(f"{CORE}/secrets/returning")
    apply(plane, 3, *objects)
    carry_out(plane, plan(plane))
    assert exists(plane, f"{CORE}/secrets/staying") and exists(plane, f"{CORE}/secrets/returning")
    assert not exists(plane, f"{JOBS}/finished")


def test_an_unreadable_record_stops_changes_until_an_administrator_deletes_it(
    plane: Stand, binaries: Path, tmp_path: Path
) -> None:
    apply(plane, 1, secret("changed"), secret("forgotten"))
    plane.admin.call("PATCH", f"{CORE}/secrets/changed", {"data": {"password": "bmV3"}}, kind=MERGE)
    plane.control_plane.call("PATCH", OBJECT_RECORD, {"binaryData": {"objects.json.gz": "eA=="}}, kind=MERGE)
    for action in (lambda: apply(plane, 2, secret("changed"), secret("early")), lambda: plan(plane)):
        with pytest.raises(UnreadableRecord, match="nodebake-objects") as raised:
            action()
    assert not exists(plane, f"{CORE}/secrets/early")
    assert plane.admin.call("GET", OBJECT_RECORD)["binaryData"] == {"objects.json.gz": "eA=="}

    [command] = re.findall(r"run: kubectl (.+?)\. Then", raised.value.remedy)
    certificate = client_certificates.Identity(plane.authority, tmp_path / "admin.pem", "alice", "system:masters")
    certificate.renew_if_due()
    login = [f"--client-{part}={certificate.file}" for part in ("certificate", "key")]
    server = [f"--server={plane.server}", f"--certificate-authority={plane.authority.certificate}"]
    kubectl = [binaries / "kubectl", *login, *server, f"--cache-dir={tmp_path}"]
    assert subprocess.run([*kubectl, *command.split()[2:]], capture_output=True).returncode, "the policy protects it"
    subprocess.run([*kubectl, *command.split()], check=True)
    apply(plane, 2, secret("changed"))
    carry_out(plane, plan(plane))
    assert plane.admin.call("GET", f"{CORE}/secrets/changed")["data"] == {"password": "bmV3"}
    assert exists(plane, f"{CORE}/secrets/forgotten")


def test_a_refused_deletion_stays_in_the_record_and_delays_no_other(plane: Stand) -> None:
    apply(plane, 1, secret("deletable"))
    entry = AppliedObject(CORE, plane.admin.call("GET", CORE)["metadata"]["uid"], "1")
    protected = {"Protected default": entry}  # the API server refuses to delete this namespace
    object_record.modify(plane.control_plane, lambda record: replace(record, entries={**record.entries, **protected}))
    apply(plane, 2)
    assert "HTTP 403" in carry_out(plane, plan(plane))["Protected default"]
    assert object_record.get(plane.admin).removed == ["Protected default"]


@pytest.mark.needs("age")
def test_the_plan_names_what_a_bundle_removes(plane: Stand, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run_controller(plane, 1, secret("planned"), secret("unchanged"), resource("v1", "Namespace", "planned"))
    cluster = replace(with_objects(plane, secret("unchanged")), has_helm=True)
    node = cluster.nodes[0]
    payload = NOT_BUILT
    beginning = nodes.pack_beginning(nodes.settings(cluster, node.role, IMAGES), mtime=0)
    packed = nodes.pack(
        nodes.own_files(cluster, node, plane.secrets, payload, image=IMAGES), mtime=0, beginning=beginning
    )
    update = Update(cluster, plane.secrets, Lineage(Generation(2)), {})
    update.add(node, packed, payload)
    update.write(tmp_path / "update.tar")
    plane.machine.path(paths.SIGNING_PUBLIC_KEY).write_bytes(plane.secrets.signing.public_pem)
    monkeypatch.setattr(paths, "PROGRAMS", Path(str(shutil.which("age"))).parent)
    credentials = Credentials(*(plane.machine.path(str(path)) for path in astuple(API_SERVER)))
    etcd = Etcd(credentials, f"https://{node.address}:2379")
    monkeypatch.setattr("nodebake.agent.install.generation_record.ask_etcd", lambda system: Mock(member=etcd))
    monkeypatch.setattr("nodebake.agent.kube.masters.connect", lambda system: nullcontext(plane.control_plane))
    monkeypatch.setattr(commit, "catch_up", Mock())
    monkeypatch.setattr("nodebake.agent.update.coordinator.removals._DELETION_S", 0)
    with (tmp_path / "update.tar").open("rb") as file:
        bundle = Bundle(System(plane.machine.root), file, tmp_path)
        inputs = INSTALLATION.target, bundle.node_files(bundle.manifest, node.name), removal.staying(bundle.manifest)
        earlier = removal_plan.create(System(), *inputs)
        etcd.call("cluster/member/add", {"peerURLs": ["https://127.0.0.99:2380"], "isLearner": True})
        later = removal_plan.create(System(), *inputs)
    uid = reference_to(plane, f"{CORE}/secrets/planned")["uid"]
    assert later.lines == [
        "removed at the end of the update: etcd member 127.0.0.99",
        "kept: Namespace planned: it may hold data",
        f"removed at the end of the update: Secret default/planned (UID {uid})",
    ]

    def finish(rollout: Rollout) -> str:
        warnings: list[str] = []
        list(commit.run(System(), store(plane, rollout, Trigger.DONE, Trigger.DONE), bundle.manifest, warnings.append))
        return "".join(warnings)

    apply(plane, 2, secret("unchanged"))
    warning = finish(replace(confirmed(later), consent_revision=later.revision - RESTORE_STEP))
    assert "not removed: Secret default/planned (etcd was restored" in warning and "member 127.0.0.99" in warning
    assert not finish(confirmed(earlier)) and removal.retired(etcd) == {}
    assert not finish(confirmed(later)) and removal.retired(etcd) == {"https://127.0.0.99:2380": 2}


@pytest.mark.parametrize("length", [8, 253])
def test_the_record_has_room_for_two_of_the_largest_builds(plane: Stand, length: int) -> None:
    """Random names are the hardest to compress."""
    letters = string.ascii_lowercase + string.digits
    names = ["".join(random.choices(letters, k=length)) for _ in range(15_000)]  # noqa: S311
    manifests = [
        Manifest(secret(name, namespace="a"), Location(Path("a.yaml"), line)) for line, name in enumerate(names)
    ]
    with pytest.raises(BakeError, match="is full after") as caught:
        operator_objects.check_size_of_record(manifests)
    count = 2 * int(str(caught.value).partition("full after ")[2].split()[0])
    assert count < len(names)
    entries = {
        f"Secret a/{name}": AppliedObject(f"/api/v1/namespaces/a/secrets/{name}", str(uuid.uuid4()), uuid.uuid4().hex)
        for name in names[:count]
    }
    record = ObjectRecord(entries, list(entries)[: count // 2])
    object_record.modify(plane.control_plane, lambda _: record)
    assert object_record.get(plane.admin) == record
