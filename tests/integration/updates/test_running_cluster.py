"""Apply the changes of a later build to a running cluster, with a real API server."""

import base64
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import yaml

from nodebake.agent.content import images
from nodebake.agent.content.client import Client, ContentError, client_context
from nodebake.agent.controller.apply.recorded_apply import RecordedApply
from nodebake.agent.controller.inventory import read_artifact
from nodebake.agent.controller.objects.server_side_apply import ServerSideApply
from nodebake.agent.host.files import write_atomic
from nodebake.agent.kube import client_certificates
from nodebake.agent.kube.client import APPLY, MERGE, ApiError
from nodebake.builder.checks import changes
from nodebake.builder.credentials import certificates, store
from nodebake.builder.credentials.profiles import CONTENT_CA, admin_owner
from nodebake.builder.model.cluster import Cluster, ManifestFile
from nodebake.builder.model.resources import ADDON_LABEL, resource
from nodebake.builder.render import kinds
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json
from tests.lab.harness.workload import write_image
from tests.support import samples
from tests.support.applications.removals import INSTALLATION, carry_out, plan_for
from tests.support.content_service.content import client, serving
from tests.support.kubernetes.plane import Stand, begun, eventually, is_ready
from tests.support.machines.layout import on_loopback

RBAC = "/apis/rbac.authorization.k8s.io/v1"


@pytest.fixture(scope="module")
def plane(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stand]:
    only = samples.node("control-1", "control-plane", 11, runs_etcd=True)
    cluster = on_loopback(samples.ha(nodes=(only,), admins=("alice", "bob")))
    with begun(tmp_path_factory.mktemp("plane"), binaries, cluster) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin), "ready")
        yield stand


def kubectl(plane: Stand, kubeconfig: Path, *words: str) -> subprocess.CompletedProcess[str]:
    command = [f"{plane.machine.binaries}/kubectl", f"--kubeconfig={kubeconfig}", "--cache-dir=/dev/null", *words]
    return subprocess.run(command, capture_output=True, text=True)


def kubeconfig(plane: Stand, secrets: store.Secrets, name: str) -> Path:
    """Write the kubeconfig that a build creates for an administrator."""
    file = plane.folder / f"{secrets.admin_user(name)}.conf"
    file.write_bytes(certificates.admin_conf(plane.cluster, secrets, name))
    return file


def certificate_of(plane: Stand, user: str, group: str | None) -> Path:
    """Write a kubeconfig for any user, with a certificate of the cluster's CA."""
    now = datetime.now(UTC)
    file = plane.folder / f"{user}.pem"
    pem = client_certificates.issue(plane.authority, user, group, now - timedelta(minutes=1), now + timedelta(hours=1))
    write_atomic(file, pem, mode=0o600)
    config = plane.folder / f"{user}.conf"
    words = ["config", "set-cluster", "it", f"--server={plane.server}"]
    kubectl(plane, config, *words, f"--certificate-authority={plane.authority.certificate}")
    kubectl(plane, config, "config", "set-credentials", "it", f"--client-certificate={file}", f"--client-key={file}")
    kubectl(plane, config, "config", "set-context", "it", "--cluster=it", "--user=it")
    kubectl(plane, config, "config", "use-context", "it")
    return config


def rights(plane: Stand, config: Path) -> str:
    """Return the permissions of a user, as the API server lists them."""
    done = kubectl(plane, config, f"--server={plane.server}", "auth", "can-i", "--list")
    assert done.returncode == 0, done.stderr
    return "\n".join(sorted(done.stdout.splitlines()))


def test_apply_on_one_control_plane_revokes_a_stolen_kubeconfig(plane: Stand) -> None:
    """The administrator has new keys or was removed, or somebody has added a group to the binding."""
    group = {
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "ClusterRoleBinding",
        "metadata": {"name": "nodebake:cluster-admins"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "Group", "name": "nodebake:cluster-admins"}],
    }
    path = f"{RBAC}/clusterrolebindings/nodebake:cluster-admins"
    plane.admin.call("PATCH", path, group, query={"fieldManager": "nodebake", "force": "true"}, kind=APPLY)
    member = certificate_of(plane, "kubernetes-admin", "nodebake:cluster-admins")
    nobody = rights(plane, certificate_of(plane, "stranger", None))
    alice, bob = (kubeconfig(plane, plane.secrets, name) for name in ("alice", "bob"))
    assert rights(plane, member) != nobody
    assert rights(plane, alice) == rights(plane, bob) == nobody

    def apply(generation: int, cluster: Cluster, secrets: store.Secrets) -> None:
        with plane.daemon(plane.artifact(generation, cluster, secrets)):
            plane.applied(generation)

    apply(1, plane.cluster, plane.secrets)
    secrets = (f"--server={plane.server}", "get", "secrets", "-A")
    assert kubectl(plane, alice, *secrets).returncode == 0
    assert rights(plane, alice) == rights(plane, bob) != nobody
    assert rights(plane, member) == nobody

    folder = plane.folder / "secrets"
    now = datetime.now(UTC)
    rekeyed = store.rekey(folder, plane.cluster, [admin_owner("alice")], now=now)
    apply(2, plane.cluster, rekeyed)
    assert rights(plane, alice) == nobody
    assert "Forbidden" in kubectl(plane, alice, *secrets).stderr
    assert rights(plane, kubeconfig(plane, rekeyed, "alice")) == rights(plane, bob) != nobody

    without_bob = replace(plane.cluster, admins=("alice",))
    apply(3, without_bob, store.open(folder, without_bob, now=now))
    assert rights(plane, bob) == nobody
    again = store.open(folder, plane.cluster, now=now)
    apply(4, plane.cluster, again)
    assert rights(plane, bob) == nobody, "the name came back, the old key did not"
    assert rights(plane, kubeconfig(plane, again, "bob")) == rights(plane, kubeconfig(plane, again, "alice")) != nobody


def registry_client(plane: Stand, config: Path) -> Client:
    """Return a client for the content service with the certificate and key of a kubeconfig."""
    user = yaml.safe_load(config.read_text())["users"][0]["user"]
    file = config.with_suffix(".pem")
    file.write_bytes(base64.b64decode(user["client-certificate-data"]) + base64.b64decode(user["client-key-data"]))
    return Client(str(plane.machine.node.address), client_context(file, authority=plane.machine.path(CONTENT_CA)), 60)


def test_a_stale_control_plane_takes_no_image_from_a_revoked_kubeconfig(binaries: Path, tmp_path: Path) -> None:
    """The files of the API server and of the content service stay those of generation 1."""
    only = samples.node("control-1", "control-plane", 11, runs_etcd=True)
    cluster = on_loopback(samples.ha(nodes=(only,)))
    (tmp_path / "data").write_text("data")
    archive = write_image(tmp_path / "app.tar", "ghcr.io/team/app:1", {"data": tmp_path / "data"})
    with begun(tmp_path, binaries, cluster) as (plane, _), serving(plane.machine):
        stolen = kubeconfig(plane, plane.secrets, "admin")
        thief = registry_client(plane, stolen)
        stale_artifact = plane.artifact(1)
        with plane.daemon(stale_artifact):
            plane.applied(1)
        images.add(thief, archive)

        rekeyed = store.rekey(tmp_path / "secrets", cluster, [admin_owner("admin")], now=datetime.now(UTC))
        with plane.daemon(plane.artifact(2, cluster, rekeyed), node="control-2"):
            plane.applied(2)
        with plane.daemon(stale_artifact) as controller:
            controller.until("the cluster already has generation 2")
        assert "Forbidden" in kubectl(plane, stolen, f"--server={plane.server}", "get", "secrets").stderr
        for method in ("PUT", "DELETE", "GET"):
            with pytest.raises(ContentError, match="is not a current administrator"):
                thief.send(method, "/v2/ghcr.io/team/app/manifests/1")
        administrator = registry_client(plane, kubeconfig(plane, rekeyed, "admin"))
        images.add(administrator, archive)

        # Without etcd, the API server cannot know of later revocations.
        os.kill(int(plane.machine.path(f"{paths.ETCD_DATA}/process").read_text()), signal.SIGSTOP)
        with pytest.raises(ContentError, match="cannot check whether"):
            images.remove(administrator, "ghcr.io/team/app:1")
        images.remove(client(plane.machine), "ghcr.io/team/app:1")


def apply_policy_addon(plane: Stand, generation: int, cluster: Cluster) -> None:
    """Apply and prune as an update does, but only objects with "polic" in their names."""
    artifact = plane.artifact(generation, cluster)
    desired = read_artifact(artifact)
    client = RecordedApply(plane.control_plane, desired, INSTALLATION)
    for title, item in desired.objects.items():
        if "polic" in item["metadata"]["name"]:
            client.apply(title)
    client.save(is_complete=True)
    carry_out(plane, plan_for(plane, artifact))


def test_the_build_host_knows_which_kinds_have_a_namespace(plane: Stand) -> None:
    paths = [
        f"/apis/{group['preferredVersion']['groupVersion']}" for group in plane.admin.call("GET", "/apis")["groups"]
    ]
    is_namespaced = {
        (listing["groupVersion"].rpartition("/")[0], entry["kind"]): entry["namespaced"]
        for listing in (plane.admin.call("GET", path) for path in ("/api/v1", *paths))
        for entry in listing["resources"]
        if "/" not in entry["name"] and "patch" in entry["verbs"]
    }
    assert is_namespaced["apps", "Deployment"] and not is_namespaced["", "Namespace"]
    assert is_namespaced == {kind: kind not in kinds.cluster_scoped([]) for kind in is_namespaced}


def test_removing_an_addon_deletes_no_copies_of_its_objects(plane: Stand, tmp_path: Path) -> None:
    """A copy has another name, is in extraObjects, or was created again after the original was deleted."""
    namespaces = "/api/v1/namespaces"
    role = f"{RBAC}/clusterroles/nodebake:network-policies"

    def exported(path: str, name: str) -> Json:
        item = plane.admin.call("GET", path)
        return {**item, "metadata": {**item["metadata"], "name": name, "resourceVersion": ""}}

    def is_deleted(path: str) -> bool:
        item = plane.found(path)
        return item is None or "deletionTimestamp" in item["metadata"]

    plane.clean()
    enabled = replace(plane.cluster, network_policy=True)
    apply_policy_addon(plane, 1, enabled)
    original = f"{namespaces}/nodebake-policies"
    plane.admin.call("POST", namespaces, exported(original, "copied"))
    manifest = exported(original, "baked-policies")
    manifest["metadata"] = {field: manifest["metadata"][field] for field in ("name", "labels", "annotations")}
    (tmp_path / "copy.json").write_text(json.dumps(manifest))
    apply_policy_addon(plane, 2, replace(enabled, extra_objects=(ManifestFile(tmp_path / "copy.json"),)))
    saved_role = exported(role, "nodebake:network-policies")

    apply_policy_addon(plane, 3, plane.cluster)
    assert is_deleted(role) and not is_deleted(original)
    plane.admin.call("PATCH", role, {"metadata": {"finalizers": None}}, kind=MERGE)  # as the garbage collector does
    plane.admin.call("POST", f"{RBAC}/clusterroles", saved_role)
    apply_policy_addon(plane, 4, plane.cluster)
    assert [path for path in (f"{namespaces}/copied", f"{namespaces}/baked-policies", role) if is_deleted(path)] == []


def test_an_addon_that_returns_waits_until_its_old_namespace_is_gone(plane: Stand) -> None:
    """Otherwise the namespace would count as applied, and nothing would create it again after its deletion."""
    path = "/api/v1/namespaces/returning"
    item = resource("v1", "Namespace", "returning", labels={ADDON_LABEL: "metrics"})
    client = ServerSideApply(plane.admin)
    client.apply_once(item, "1", must_stay=True)
    terminating = plane.admin.call("DELETE", path)
    with pytest.raises(AgentError, match="is still being deleted"):
        client.apply_once(item, "3", must_stay=True)
    plane.admin.call("PUT", f"{path}/finalize", {**terminating, "spec": {"finalizers": []}})
    plane.remove(path)
    client.apply_once(item, "3", must_stay=True)
    assert plane.admin.call("GET", path)["status"]["phase"] == "Active"


def pods(**more: Any) -> Json:
    """Return a pod template with two labels, so that a selector can use either."""
    spec = {"restartPolicy": "Never", "containers": [{"name": "a", "image": "registry.example.internal/a", **more}]}
    return {"metadata": {"labels": {"a": "1", "b": "2"}}, "spec": spec}


def claim(size: str) -> Json:
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}}
    return {"metadata": {"name": "data"}, "spec": spec}


def affinity(node: str) -> Json:
    term = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]}
    return {"required": {"nodeSelectorTerms": [term]}}


ONE = {"matchLabels": {"a": "1"}}
OTHER = {"matchLabels": {"b": "2"}}
ALWAYS = {"restartPolicy": "Always"}
RUNNING = {"selector": ONE, "template": {**pods(), "spec": {**pods()["spec"], **ALWAYS}}}
ROLE = {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole"}
BOUND = {"roleRef": {**ROLE, "name": "view"}}, {"roleRef": {**ROLE, "name": "edit"}}
INDEXED = {"completionMode": "Indexed", "completions": 2, "parallelism": 1, "template": pods()}
FAILURE = {"rules": [{"action": "FailJob", "onExitCodes": {"operator": "In", "values": [42]}}]}
CRD = {
    "group": "example.internal",
    "names": {"kind": "Thing", "plural": "things"},
    "versions": [
        {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": {"type": "object"}}},
    ],
}
VOLUME = {
    "accessModes": ["ReadWriteOnce"],
    "capacity": {"storage": "1Gi"},
    "storageClassName": "none",
    "nodeAffinity": affinity("a"),
    "local": {"path": "/srv/a"},
}
CLAIM = {**claim("1Gi")["spec"], "storageClassName": "none"}
BATCH = "batch/v1"
APPS = "apps/v1"
STORAGE = "storage.k8s.io/v1"
RBAC_V1 = "rbac.authorization.k8s.io/v1"
CLASS = {"provisioner": "example.internal/a"}

# apiVersion, kind, fields of the first build, and changes of immutable fields in the second build
UPDATES: list[tuple[str, str, Json, Json]] = [
    (RBAC_V1, "ClusterRoleBinding", *BOUND),
    (RBAC_V1, "RoleBinding", *BOUND),
    (STORAGE, "CSIDriver", {"spec": {}}, {"spec.attachRequired": False, "spec.volumeLifecycleModes": ["Ephemeral"]}),
    (
        "apiextensions.k8s.io/v1",
        "CustomResourceDefinition",
        {"spec": {**CRD, "scope": "Cluster"}},
        {"spec.scope": "Namespaced"},
    ),
    (APPS, "DaemonSet", {"spec": RUNNING}, {"spec.selector": OTHER}),
    (APPS, "Deployment", {"spec": RUNNING}, {"spec.selector": OTHER}),
    (APPS, "ReplicaSet", {"spec": RUNNING}, {"spec.selector": OTHER}),
    ("discovery.k8s.io/v1", "EndpointSlice", {"addressType": "IPv4", "endpoints": []}, {"addressType": "IPv6"}),
    (
        "networking.k8s.io/v1",
        "IngressClass",
        {"spec": {"controller": "a.internal/a"}},
        {"spec.controller": "b.internal/b"},
    ),
    (BATCH, "Job", {"spec": {"template": pods()}}, {"spec.template": pods(args=["b"]), "spec.completions": 2}),
    (BATCH, "Job", {"spec": {"template": pods(), "completions": 2}}, {"spec.completionMode": "Indexed"}),
    (BATCH, "Job", {"spec": {"template": pods(), "manualSelector": True, "selector": ONE}}, {"spec.selector": OTHER}),
    (
        BATCH,
        "Job",
        {"spec": INDEXED},
        {
            "spec.backoffLimitPerIndex": 1,
            "spec.managedBy": "example.internal/other",
            "spec.podFailurePolicy": FAILURE,
            "spec.successPolicy": {"rules": [{"succeededCount": 1}]},
        },
    ),
    (
        "v1",
        "PersistentVolume",
        {"spec": VOLUME},
        {"spec.local": {"path": "/srv/b"}, "spec.nodeAffinity": affinity("b"), "spec.volumeMode": "Block"},
    ),
    (
        "v1",
        "PersistentVolumeClaim",
        {"spec": CLAIM},
        {
            "spec.accessModes": ["ReadWriteMany"],
            "spec.selector": ONE,
            "spec.storageClassName": "other",
            "spec.volumeMode": "Block",
        },
    ),
    ("v1", "Pod", {"spec": pods()["spec"]}, {"spec": pods(args=["b"])["spec"]}),
    ("scheduling.k8s.io/v1", "PriorityClass", {"value": 1}, {"value": 2, "preemptionPolicy": "Never"}),
    (
        "v1",
        "ResourceQuota",
        {"spec": {"scopes": ["BestEffort"], "hard": {"pods": "1"}}},
        {"spec.scopes": ["Terminating"]},
    ),
    ("node.k8s.io/v1", "RuntimeClass", {"handler": "a"}, {"handler": "b"}),
    ("v1", "Secret", {"stringData": {"a": "b"}}, {"type": "example.internal/other"}),
    ("v1", "Secret", {"stringData": {"a": "b"}, "immutable": True}, {"stringData": {"a": "c"}, "immutable": False}),
    ("v1", "ConfigMap", {"data": {"a": "b"}, "immutable": True}, {"data": {"a": "c"}}),
    ("v1", "Service", {"spec": {"ports": [{"port": 80}]}}, {"spec.clusterIP": "10.96.0.77"}),
    (
        "v1",
        "Service",
        {"spec": {"type": "LoadBalancer", "loadBalancerClass": "a.internal/a", "ports": [{"port": 80}]}},
        {"spec.loadBalancerClass": "b.internal/b"},
    ),
    (
        APPS,
        "StatefulSet",
        {"spec": {**RUNNING, "serviceName": "a"}},
        {
            "spec.podManagementPolicy": "Parallel",
            "spec.selector": OTHER,
            "spec.serviceName": "b",
            "spec.volumeClaimTemplates": [claim("1Gi")],
        },
    ),
    (
        STORAGE,
        "StorageClass",
        CLASS,
        {
            "parameters": {"a": "b"},
            "provisioner": "example.internal/b",
            "reclaimPolicy": "Retain",
            "volumeBindingMode": "WaitForFirstConsumer",
        },
    ),
]


def put(item: Json, field: str, value: Any) -> Json:
    """Return a copy of the object with another value in this field.

    field: names, separated by dots
    """
    first, _, rest = field.partition(".")
    return {**item, first: put(item.get(first, {}), rest, value) if rest else value}


def is_established(plane: Stand, path: str) -> bool:
    conditions = (plane.found(path) or {}).get("status", {}).get("conditions") or ()
    return any(condition["type"] == "Established" and condition["status"] == "True" for condition in conditions)


def test_the_api_server_refuses_the_same_changes_as_the_build_host(plane: Stand) -> None:
    """The test changes each immutable field. The build host must also know the API server's default values."""
    account = {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}}  # pods need it
    plane.admin.call("POST", "/api/v1/namespaces/default/serviceaccounts", account)
    tried: set[tuple[str, str]] = set()
    for number, (version, kind, fields, others) in enumerate(UPDATES):
        name = "things.example.internal" if kind == "CustomResourceDefinition" else f"tried-{number}"
        first = {"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields}
        plural = f"{kind.lower()}{'es' if kind.endswith('s') else 's'}"
        spaces = "" if kind.startswith("Cluster") or kind in CLUSTER_WIDE else "/namespaces/default"
        path = f"/{'api' if version == 'v1' else 'apis'}/{version}{spaces}/{plural}/{name}"

        def apply(item: Json, path: str = path) -> None:
            plane.admin.call("PATCH", path, item, query={"fieldManager": "nodebake", "force": "true"}, kind=APPLY)

        apply(first)
        if kind == "CustomResourceDefinition":  # its fields are immutable after its names are accepted
            eventually(partial(is_established, plane, path), "the definition is established")
        before = dict(changes.immutable(first))
        for field, value in others.items():
            changed = put(first, field, value)
            assert dict(changes.immutable(changed)) != before, (kind, field)
            with pytest.raises(ApiError) as caught:
                apply(changed)
            assert caught.value.status == 422, (kind, field, str(caught.value))
            tried.add((kind, field))
        for field, default in changes.IMMUTABLE.get(kind, {}).items():
            if default is not None and before[field] == default:
                apply(put(first, field, default))
    assert tried >= {(kind, field) for kind, fields in changes.IMMUTABLE.items() for field in fields}


CLUSTER_WIDE = (
    "CSIDriver",
    "CustomResourceDefinition",
    "IngressClass",
    "PersistentVolume",
    "PriorityClass",
    "RuntimeClass",
    "StorageClass",
)
