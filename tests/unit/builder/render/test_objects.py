"""Cluster objects: valid for Kubernetes, and what each choice of the cluster file makes of them."""

import base64
import re
import socket
import subprocess
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml

from nodebake.builder.model.cluster import Cluster, LocalVolume, ManifestFile
from nodebake.builder.render import objects, operator_objects
from nodebake.builder.util import compact_json
from nodebake.builder.util.errors import BakeErrors
from tests.support import samples
from tests.support.machines.layout import reserve_network

ADMINS = ("nodebake:admin:alice:0123456789ab",)
IMAGES = {"coredns": "registry.k8s.io/coredns/coredns:v1.14.6", "pause": "registry.k8s.io/pause:3.10.2"}
VOLUME = LocalVolume(name="data", path="/mnt/data", size="100Gi", storage_class="local")
STORED = samples.ha(
    nodes=(*samples.ha().nodes, samples.node("worker-4", "worker", 24, volumes=(VOLUME,))), storage_classes=("local",)
)
CLUSTERS = [
    samples.ha(),
    samples.external_etcd(),
    samples.balanced(),
    samples.single(),
    samples.ha(approval="group", pod_network="none", dns_upstream=("192.168.10.1",)),
    STORED,
]


def everything(cluster: Cluster) -> list[dict[str, Any]]:
    return [
        *objects.rbac_objects(cluster, ADMINS),
        *objects.kubelet_serving_ca(b"PEM"),
        *objects.other_objects(cluster, IMAGES),
    ]


def named(cluster: Cluster) -> dict[tuple[str, str], dict[str, Any]]:
    return {(item["kind"], item["metadata"]["name"]): item for item in everything(cluster)}


def test_every_object_is_labelled() -> None:
    distinct = {compact_json.canonical_json(item): item for cluster in CLUSTERS for item in everything(cluster)}
    for item in distinct.values():
        assert item["metadata"]["labels"]["app.kubernetes.io/managed-by"] == "nodebake"


@pytest.mark.parametrize("cluster", CLUSTERS)
def test_no_object_is_repeated(cluster: Cluster) -> None:
    keys = [(item["kind"], item["metadata"].get("namespace"), item["metadata"]["name"]) for item in everything(cluster)]
    assert len(keys) == len(set(keys))


def test_documents_are_reproducible_and_parse_to_the_same_objects() -> None:
    document = objects.other_objects(STORED, IMAGES)
    written = objects.document(document)
    assert written == objects.document(objects.other_objects(STORED, IMAGES))
    assert list(yaml.safe_load_all(written)) == document
    assert b"&id" not in written
    rights = objects.rbac_objects(STORED, ADMINS)
    assert yaml.safe_load(compact_json.json_list(rights)) == {"apiVersion": "v1", "kind": "List", "items": rights}


@pytest.mark.parametrize("cluster", CLUSTERS)
def test_rights_contain_only_roles_and_bindings(cluster: Cluster) -> None:
    """So nodebake-controller finds where each lies, and none waits for anything that is not yet there."""
    for item in objects.rbac_objects(cluster, ADMINS):
        assert item["apiVersion"] == "rbac.authorization.k8s.io/v1"
        assert item["kind"].removeprefix("Cluster") in ("Role", "RoleBinding")
        assert item["metadata"].get("namespace") in (None, "kube-system")


def bound(cluster: Cluster) -> set[tuple[str, str]]:
    return {
        (item["roleRef"]["name"], subject["name"])
        for item in everything(cluster)
        if item["kind"] == "ClusterRoleBinding"
        for subject in item["subjects"]
    }


def test_bindings_follow_the_approval_setting() -> None:
    signing = "system:certificates.k8s.io:certificatesigningrequests"
    always = {
        ("system:node-bootstrapper", "system:bootstrappers"),
        ("system:kubelet-api-admin", "kube-apiserver-kubelet-client"),
        ("cluster-admin", *ADMINS),
        ("system:node-proxier", "system:nodes"),
        ("nodebake:flannel", "system:nodes"),
        ("nodebake:cluster-identity", "system:nodes"),
        ("nodebake:coredns", "coredns"),
        ("nodebake:controller", "nodebake:controller"),
        ("nodebake:update", "nodebake:update"),
        ("nodebake:content", "nodebake:content"),
    }
    assert bound(samples.ha()) == always
    assert bound(samples.ha(approval="group")) == always | {
        (f"{signing}:nodeclient", "system:bootstrappers"),
        (f"{signing}:selfnodeclient", "system:nodes"),
    }
    assert set(named(samples.ha())) == set(named(samples.ha(approval="group"))), "what gave rights takes them back"
    assert bound(samples.ha(pod_network="none")) == always - {("nodebake:flannel", "system:nodes")}


def test_the_controller_has_only_the_permissions_that_it_needs() -> None:
    items = named(samples.ha())
    rules = items["ClusterRole", "nodebake:controller"]["rules"] + items["Role", "nodebake:controller"]["rules"]
    may = {
        (rule["apiGroups"][0], *rule["resources"], *rule.get("resourceNames", ())): " ".join(rule["verbs"])
        for rule in rules
    }
    signers = ("kubernetes.io/kube-apiserver-client-kubelet", "kubernetes.io/kubelet-serving")
    quotas = ("nodebake-too-many-csrs", "nodebake-too-many-events")
    assert {"apiGroups": [""], "resources": ["events"], "verbs": ["list", "watch"]} in rules
    assert may == {
        ("certificates.k8s.io", "certificatesigningrequests", "podcertificaterequests"): "list watch",
        ("certificates.k8s.io", "certificatesigningrequests/approval"): "patch update",
        ("certificates.k8s.io", "signers", *signers): "approve",
        ("", "nodes"): "get list watch patch",
        ("", "persistentvolumeclaims"): "list watch",
        ("", "persistentvolumeclaims/status"): "patch",
        ("", "persistentvolumes"): "get patch",
        ("", "secrets"): "get list watch create patch delete",
        ("", "configmaps", "nodebake-inventory"): "get list watch",
        ("", "configmaps", "nodebake-objects", "nodebake-charts"): "get",
        ("", "configmaps", "nodebake-update"): "list",
        ("admissionregistration.k8s.io", "validatingadmissionpolicies", *quotas): "get patch",
        ("", "events"): "create patch",  # in kube-system
    }
    assert items["Role", "nodebake:controller"]["metadata"]["namespace"] == "kube-system"
    (subject,) = items["RoleBinding", "nodebake:controller"]["subjects"]
    assert (subject["kind"], subject["name"]) == ("User", "nodebake:controller")


@pytest.mark.parametrize("cluster", CLUSTERS)
def test_admission_policies_need_nothing_from_aggregated_api_servers(cluster: Cluster) -> None:
    """These servers load every policy in the API, and wait until they may list all objects of its paramKind."""
    policies = [item["spec"] for item in everything(cluster) if item["kind"].endswith("AdmissionPolicy")]
    assert policies
    for policy in policies:
        assert "paramKind" not in policy
        groups = {group for rule in policy["matchConstraints"]["resourceRules"] for group in rule["apiGroups"]}
        assert groups <= operator_objects.OWN_GROUPS


def test_flannel_s_role_only_allows_reading_nodes() -> None:
    (rule,) = named(samples.ha())["ClusterRole", "nodebake:flannel"]["rules"]
    assert rule == {"apiGroups": [""], "resources": ["nodes"], "verbs": ["get", "list", "watch"]}


def test_coredns() -> None:
    ha = named(samples.ha())
    pod = ha["Deployment", "coredns"]["spec"]["template"]["spec"]
    assert ha["Deployment", "coredns"]["spec"]["replicas"] == 2
    assert pod["containers"][0]["image"] == IMAGES["coredns"]
    assert pod["containers"][0]["securityContext"]["capabilities"] == {"drop": ["ALL"]}, "it listens above 1024"
    assert ha["Service", "kube-dns"]["spec"]["clusterIP"] == "10.96.0.10"
    assert ("PodDisruptionBudget", "coredns") in ha
    alone = named(samples.single())
    assert alone["Deployment", "coredns"]["spec"]["replicas"] == 1
    assert ("PodDisruptionBudget", "coredns") not in alone


def test_coredns_has_no_replica_that_only_a_tainted_node_could_run() -> None:
    """Such a replica stays Pending, and uses up the disruption budget."""
    worker = samples.node("worker-1", "worker", 21, taints=("dedicated=gpu:NoSchedule",))
    items = named(samples.ha(nodes=(samples.ha().control_planes[0], worker)))
    assert items["Deployment", "coredns"]["spec"]["replicas"] == 1
    assert ("PodDisruptionBudget", "coredns") not in items


def test_dns_forwards_only_to_the_configured_upstream() -> None:
    assert "forward" not in objects.corefile(samples.ha())
    assert "forward . 192.168.10.1 192.168.10.2 {" in objects.corefile(
        samples.ha(dns_upstream=("192.168.10.1", "192.168.10.2"))
    )


def test_storage() -> None:
    items = named(STORED)
    assert items["StorageClass", "local"]["volumeBindingMode"] == "WaitForFirstConsumer"
    spec = items["PersistentVolume", "worker-4-data"]["spec"]
    assert (spec["capacity"], spec["local"], spec["storageClassName"]) == (
        {"storage": "100Gi"},
        {"path": "/mnt/data"},
        "local",
    )
    (term,) = spec["nodeAffinity"]["required"]["nodeSelectorTerms"]
    assert term["matchExpressions"] == [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["worker-4"]}]


def test_encryption_at_rest() -> None:
    first = bytes(range(32))
    second = bytes(range(32, 64))
    configuration = objects.encryption_configuration({2: second, 1: first})
    secretbox, identity = configuration["resources"][0]["providers"]
    keys = [(key["name"], base64.b64decode(key["secret"])) for key in secretbox["secretbox"]["keys"]]
    assert keys == [("baked-2-72dbb733", second), ("baked-1-630dcd29", first)], "the first one writes"
    assert identity == {"identity": {}}
    with pytest.raises(ValueError, match="32 bytes"):
        objects.encryption_configuration({1: b"short"})


# ---- extraObjects


def extra(tmp_path: Path, text: str) -> list[dict[str, Any]]:
    file = tmp_path / "extra.yaml"
    file.write_text(text)
    cluster = samples.ha(extra_objects=(ManifestFile(file),))
    return objects.other_objects(cluster, IMAGES)[
        len(objects.other_objects(replace(cluster, extra_objects=()), IMAGES)) :
    ]


def test_extra_objects_come_last_in_their_order(tmp_path: Path) -> None:
    text = """
---
apiVersion: example.com/v1
kind: Widget
metadata: {name: one}
spec: {anything: goes}
---
# nothing here
---
apiVersion: v1
kind: List
items:
  - {apiVersion: v1, kind: ConfigMap, metadata: {name: two}, data: {a: b}}
  - {apiVersion: v1, kind: ConfigMap, metadata: {name: three}}
"""
    assert [item["metadata"]["name"] for item in extra(tmp_path, text)] == ["one", "two", "three"]


def test_typed_lists_dates_and_octal_numbers_are_accepted(tmp_path: Path) -> None:
    """As upstream's manifests have them (kube-prometheus: RoleBindingList). test_kubeyaml.py has the details."""
    text = """
apiVersion: v1
kind: ConfigMapList
items:
  - {metadata: {name: one, annotations: {built: 2026-12-17}}, data: {day: 2026-12-17}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: two}
spec:
  selector: {matchLabels: {app: two}}
  template:
    metadata: {labels: {app: two}}
    spec:
      containers: [{name: app, image: "example.com/app:1"}]
      volumes: [{name: keys, secret: {secretName: keys, defaultMode: 0o400}}]
"""
    config, deployment = extra(tmp_path, text)
    assert (config["kind"], config["data"]) == ("ConfigMap", {"day": "2026-12-17"})
    assert deployment["spec"]["template"]["spec"]["volumes"][0]["secret"]["defaultMode"] == 0o400


@pytest.mark.parametrize(
    ("text", "line", "why"),
    [
        ("a: [", 1, "cannot read this YAML"),
        ("just text", 1, "it must be a mapping"),
        ("kind: ConfigMap\nmetadata: {name: x}", 1, "apiVersion is missing"),
        ("apiVersion: v1\nkind: ConfigMap\nmetadata: {}", 1, "metadata.name is missing"),
        ("apiVersion: v1\nkind: Pod\nmetadata: {generateName: x-}", 1, "needs metadata.name instead of generateName"),
        ("apiVersion: a.example/v1\nkind: A\nmetadata: {name: shop/web}", 1, "metadata.name must not contain"),
        ("\n\napiVersion: v1\nkind: Config-Map\nmetadata: {name: x}", 3, "kind has an invalid format"),
    ],
)
def test_errors_in_extra_objects_have_their_location(text: str, line: int, why: str, tmp_path: Path) -> None:
    with pytest.raises(BakeErrors) as caught:
        extra(tmp_path, text)
    (mistake,) = caught.value.errors
    assert re.match(rf"{re.escape(str(tmp_path))}/extra.yaml:{line}(:|$)", str(mistake.where))
    assert why in mistake.problem


def test_all_errors_in_extra_objects_are_reported_together(tmp_path: Path) -> None:
    bad = tmp_path / "bad.yaml"
    bad.write_text("a: [\n")
    missing = tmp_path / "missing.yaml"
    wrong = tmp_path / "wrong.yaml"
    wrong.write_text("kind: X\n---\n- 1\n")
    with pytest.raises(BakeErrors) as caught:
        operator_objects.load(map(ManifestFile, [bad, missing, wrong]))
    assert [Path(str(error.where).split(":")[0]).name for error in caught.value.errors] == [
        "bad.yaml",
        "missing.yaml",
        "wrong.yaml",
        "wrong.yaml",
    ]


# ---- the real CoreDNS


@pytest.mark.parametrize("upstream", [(), ("127.0.0.1:5399",)])
def test_coredns_starts_with_its_configuration(upstream: tuple[str, ...], binaries: Path, tmp_path: Path) -> None:
    """Started without an API server: it answers once its plugins are set up, SERVFAIL or NXDOMAIN, but it answers."""
    address = f"{reserve_network()}.1"
    text = objects.corefile(samples.ha(dns_upstream=upstream))
    for port in ("8080", "8181", "9153"):
        text = text.replace(f":{port}", f"{address}:{port}")
    text = text.replace("    errors\n", f"    errors\n    bind {address}\n")
    text = text.replace("    pods insecure\n", "    endpoint http://127.0.0.1:1\n    pods insecure\n").replace(
        "    loop\n", ""
    )
    corefile = tmp_path / "Corefile"
    corefile.write_text(text.replace(":53 ", ":1053 "))  # an ordinary user cannot listen on port 53
    log = tmp_path / "log"
    with log.open("wb") as out:
        process = subprocess.Popen([binaries / "coredns", "-conf", corefile], stdout=out, stderr=subprocess.STDOUT)
    try:
        answer = _ask(address, process, "example.com")
        assert answer is not None, log.read_text()
        if not upstream:
            assert answer == 3, f"NXDOMAIN, not {answer}"
        # Whatever answers for the world must not answer for the cluster: without an API server that is SERVFAIL.
        assert _ask(address, process, "kubernetes.default.svc.cluster.local") == 2
    finally:
        process.kill()
        process.wait()


def _ask(address: str, process: subprocess.Popen[bytes], name: str) -> int | None:
    """The answer's code for an A record, or None."""
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    question = bytes.fromhex("000101000001000000000000") + labels + b"\x00\x00\x01\x00\x01"
    deadline = time.monotonic() + 90
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.settimeout(1)
        while time.monotonic() < deadline and process.poll() is None:
            try:
                client.sendto(question, (address, 1053))
                return client.recv(512)[3] & 15
            except OSError:
                time.sleep(0.2)
    return None


def _labels(item: Mapping[str, Any]) -> Mapping[str, str]:
    labels: Mapping[str, str] = item["metadata"]["labels"]
    return labels


def test_kube_system_allows_privileged_pods() -> None:
    items = named(samples.ha())
    assert _labels(items["Namespace", "kube-system"])["pod-security.kubernetes.io/enforce"] == "privileged"
    assert "pod-security" not in str(items["Namespace", "default"]), "a label would override podSecurity.defaults"
    for quiet in ("kube-public", "kube-node-lease"):
        assert _labels(items["Namespace", quiet])["pod-security.kubernetes.io/enforce"] == "restricted"


def test_pods_read_no_chart_from_a_denied_control_plane() -> None:
    stolen, *others = samples.ha().control_planes
    cluster = replace(samples.ha(), nodes=(stolen._replace(denied=True), *others), public_images=("r.example/a:1",))
    endpoints = objects.public_registry(cluster, b"")[-1]["endpoints"]
    assert endpoints == [{"addresses": [str(node.address)]} for node in others]
