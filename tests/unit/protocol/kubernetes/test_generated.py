"""Exported objects lose what their cluster has generated, and keep what their authors have chosen."""

import copy
import json

import pytest
import yaml

from nodebake.protocol.kubernetes import generated

LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"
API_VERSIONS = {"Job": "batch/v1", "Deployment": "apps/v1", "ClusterRole": "rbac.authorization.k8s.io/v1"}
BOUND = "pv.kubernetes.io/bind-completed: 'yes'"
JOB = """
metadata: {labels: {controller-uid: u, job-name: a}}
spec:
  selector: {matchLabels: {batch.kubernetes.io/controller-uid: u}}
  template: {metadata: {labels: {app: a, batch.kubernetes.io/controller-uid: u, batch.kubernetes.io/job-name: a}}}
"""
CLAIM = f"""
metadata:
  annotations: {{{BOUND}, pv.kubernetes.io/bound-by-controller: 'yes', volume.kubernetes.io/selected-node: old}}
spec: {{volumeName: pvc-1, storageClassName: local}}
"""
SERVICE = "spec: {clusterIP: 10.0.0.9, ports: [{port: 1, protocol: TCP, nodePort: 30001}, {port: 2, nodePort: 30002}]}"
# Kind, the export's fields, and those that remain
CASES = [
    (
        "Deployment",
        """
        metadata:
          resourceVersion: "227"
          generation: 2
          deletionTimestamp: "2020-01-01T00:00:00Z"
          finalizers: [example.com/cleanup]
          ownerReferences: [{uid: u}]
          annotations: {deployment.kubernetes.io/revision: "2", note: kept}
        status: {replicas: 1}
        """,
        "metadata: {annotations: {note: kept}}",
    ),
    ("Job", JOB, "spec: {template: {metadata: {labels: {app: a}}}}"),
    ("Job", JOB + "  manualSelector: true", JOB + "  manualSelector: true"),
    ("PersistentVolumeClaim", CLAIM, "spec: {storageClassName: local}"),
    (
        "PersistentVolumeClaim",
        f"{{metadata: {{annotations: {{{BOUND}}}}}, spec: {{volumeName: nfs}}}}",
        "spec: {volumeName: nfs}",
    ),
    ("PersistentVolume", "spec: {claimRef: {name: a, uid: u, resourceVersion: '1'}}", "spec: {claimRef: {name: a}}"),
    ("Service", "spec: {clusterIP: None, clusterIPs: [None], ipFamilies: [IPv6]}", "spec: {clusterIP: None}"),
    ("Service", SERVICE, SERVICE.replace("clusterIP: 10.0.0.9, ", "")),
    (
        "Service",
        SERVICE
        + """\nmetadata: {managedFields: [{fieldsV1: {"f:spec": {
          "f:clusterIP": {}, "f:ports": {'k:{"port":1,"protocol":"TCP"}': {"f:nodePort": {}}}}}}]}""",
        SERVICE.replace(", nodePort: 30002", ""),
    ),
    (
        "Pod",
        """
        spec:
          nodeName: old
          priority: 0
          volumes: [{name: data, emptyDir: {}}, {name: kube-api-access-x2v9z}]
          containers: [{name: a, volumeMounts: [{name: kube-api-access-x2v9z}]}]
        """,
        "spec: {volumes: [{name: data, emptyDir: {}}], containers: [{name: a}]}",
    ),
    ("ServiceAccount", "secrets: [{name: a-token-x2v9z}, {name: login}]", "secrets: [{name: login}]"),
    (
        "Secret",
        """
        metadata: {annotations: {kubernetes.io/service-account.uid: u}}
        type: kubernetes.io/service-account-token
        data: {token: YQ==, ca.crt: YQ==}
        """,
        "type: kubernetes.io/service-account-token",
    ),
    ("Secret", "data: {token: YQ==}", "data: {token: YQ==}"),
    ("Namespace", "{metadata: {labels: {kubernetes.io/metadata.name: a}}, spec: {finalizers: [kubernetes]}}", "{}"),
    ("ClusterRole", "{aggregationRule: {a: b}, rules: [{verbs: [get]}]}", "aggregationRule: {a: b}"),
]


def item(kind, fields, **metadata):
    content = {"apiVersion": API_VERSIONS.get(kind, "v1"), "kind": kind, **yaml.safe_load(fields)}
    return content | {"metadata": {"name": "a", **content.get("metadata", {}), **metadata}}


@pytest.mark.parametrize(("kind", "exported", "clean"), CASES, ids=[case[0] for case in CASES])
def test_an_export_loses_the_generated_fields(kind, exported, clean):
    original = item(kind, exported, uid="u")
    assert generated.without_generated(original) == item(kind, clean)
    assert original == item(kind, exported, uid="u")


def test_a_written_manifest_stays_as_it_is():
    written = item("Service", f"{SERVICE}\nstatus: {{}}", creationTimestamp=None, finalizers=["example.com/a"])
    assert generated.without_generated(written) == written


def test_the_dns_server_keeps_the_address_that_the_kubelets_have():
    exported = item("Service", SERVICE, name="kube-dns", namespace="kube-system", uid="u")
    assert generated.without_generated(exported)["spec"]["clusterIP"] == "10.0.0.9"


def test_bindings_go_even_if_someone_has_removed_the_uid():
    assert "selector" not in generated.without_generated(item("Job", JOB))["spec"]
    claim = generated.without_generated(item("PersistentVolumeClaim", CLAIM))
    assert claim == item("PersistentVolumeClaim", "spec: {storageClassName: local}")


def test_kubectls_annotation_shows_the_authors_choices():
    written = item("Service", SERVICE, finalizers=["example.com/a"])
    annotations = {LAST_APPLIED: json.dumps(written)}
    exported = item("Service", SERVICE, uid="u", finalizers=["added", "example.com/a"], annotations=annotations)
    assert generated.without_generated(exported) == written


def test_only_exports_are_taken_for_the_clusters_own_objects():
    assert generated.is_made_by_cluster(item("ConfigMap", "{}", name="kube-root-ca.crt", uid="u"))
    assert generated.is_made_by_cluster(item("Service", "{}", name="kubernetes", namespace="default", uid="u"))
    assert not generated.is_made_by_cluster(item("Service", "{}", name="kubernetes", namespace="shop", uid="u"))
    assert generated.is_made_by_cluster(item("Namespace", "{}", name="kube-system", uid="u"))
    assert generated.is_made_by_cluster(item("Pod", "{}", annotations={"kubernetes.io/config.mirror": "1"}, uid="u"))
    assert not generated.is_made_by_cluster(item("Node", "{}"))


def damaged(value):
    """Yield copies in which one field has a wrong type."""
    yield from (None, 1, "text", [[]], {"a": []})
    if isinstance(value, dict | list):
        for step in value if isinstance(value, dict) else range(len(value)):
            for child in damaged(value[step]):
                changed = copy.copy(value)
                changed[step] = child
                yield changed


def test_no_malformed_field_raises_an_error():
    for kind, exported, _ in CASES:
        for candidate in damaged(item(kind, exported, uid="u")):
            if isinstance(candidate, dict):
                generated.without_generated(candidate)
                generated.is_made_by_cluster(candidate)
