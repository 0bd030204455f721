"""Warnings about the operator's objects that have no effect in the cluster."""

import json
from pathlib import Path
from typing import Any

import pytest

from nodebake.builder.checks.objects import effect
from nodebake.builder.model.cluster import ManifestFile
from tests.support import samples

CONTAINER = {"name": "app", "image": "example.internal/app:1"}


def make_object(kind: str, api: str = "v1", name: str = "x", namespace: str = "shop", **fields: Any) -> dict[str, Any]:
    return {"apiVersion": api, "kind": kind, "metadata": {"name": name, "namespace": namespace}, **fields}


def workload(kind: str, namespace: str = "shop", account: str = "default", **pod: Any) -> dict[str, Any]:
    labels = {"matchLabels": {"app": "x"}}
    template = {
        "metadata": {"labels": {"app": "x"}},
        "spec": {"containers": [CONTAINER], "serviceAccountName": account, **pod},
    }
    return make_object(kind, "apps/v1", namespace=namespace, spec={"selector": labels, "template": template})


def controller(resource: str, verb: str) -> list[dict[str, Any]]:
    """Return the rights of the service account "agent", as manifests of controllers have them."""
    group = "rbac.authorization.k8s.io"
    return [
        {
            "apiVersion": f"{group}/v1",
            "kind": "ClusterRole",
            "metadata": {"name": "agent"},
            "rules": [{"apiGroups": ["*"], "resources": [resource], "verbs": [verb]}],
        },
        {
            "apiVersion": f"{group}/v1",
            "kind": "ClusterRoleBinding",
            "metadata": {"name": "agent"},
            "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": "agent"},
            "subjects": [{"kind": "ServiceAccount", "name": "agent", "namespace": "shop"}],
        },
    ]


def claim(**fields: str) -> dict[str, Any]:
    needed = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    return make_object("PersistentVolumeClaim", spec={**needed, **fields})


POLICY = make_object("NetworkPolicy", "networking.k8s.io/v1", spec={"podSelector": {}})
INGRESS = make_object("Ingress", "networking.k8s.io/v1", spec={"defaultBackend": {"service": {"name": "x"}}})
BALANCED = make_object("Service", spec={"type": "LoadBalancer", "ports": [{"port": 80}]})
CLASS = {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "fast"}, "provisioner": "x"}
DEFAULT = {"storageclass.kubernetes.io/is-default-class": "true"}
DEFAULT_CLASS = {**CLASS, "metadata": {"name": "fast", "annotations": DEFAULT}}
NFS = {"nfs": {"server": "192.0.2.1", "path": "/export"}}
ISCSI = {"iscsi": {"targetPortal": "192.0.2.1", "iqn": "iqn.2026-01.internal.example:a", "lun": 0}}


def administrator(kind: str, image: str) -> list[dict[str, Any]]:
    """Return a workload whose service account has the role cluster-admin."""
    binding = controller("*", "*")[1]
    binding["roleRef"]["name"] = "cluster-admin"
    return [workload(kind, account="agent", containers=[{**CONTAINER, "image": image}]), binding]


def warned(folder: Path, *listed: dict[str, Any], pod_network: str = "flannel", system: str = "debian") -> list[str]:
    """Return the warnings about objects, each in a line of its own, without the file's path."""
    file = folder / "extra.yaml"
    file.write_text("\n---\n".join(map(json.dumps, listed)))
    cluster = samples.ha(
        operating_system=system,
        pod_network=pod_network,
        storage_classes=("local",),
        extra_objects=(ManifestFile(file),),
    )
    return [line.text.replace(f"{file}:", "") for line in effect.warnings(cluster)]


@pytest.mark.parametrize(
    ("listed", "expected"),
    {
        "policy": ([POLICY], "1: NetworkPolicy shop/x has no effect: flannel does not enforce"),
        "policy, with metrics of it": (
            [POLICY, *controller("networkpolicies", "watch"), workload("Deployment", account="agent")],
            "NetworkPolicy shop/x has no effect",
        ),
        "ingress": ([INGRESS], "Ingress shop/x has no effect: there is no ingress controller"),
        "no storage class": ([claim(), CLASS], "gets no volume: it names no storage class, and there is no default"),
        "load balancer": ([BALANCED], "Service shop/x gets no address"),
        "storage class": (
            [claim(storageClassName="fast")],
            "PersistentVolumeClaim shop/x gets no volume: there is no storage class fast",
        ),
        "NFS": (
            [{"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "x"}, "spec": NFS}],
            "1: PersistentVolume x needs mount.nfs on the machines",
        ),
        "iSCSI": ([workload("Deployment", "kube-system", volumes=[{"name": "v", **ISCSI}])], "needs iscsiadm"),
    }.values(),
)
def test_an_object_without_effect_gives_one_warning(
    listed: list[dict[str, Any]], expected: str, tmp_path: Path
) -> None:
    (line,) = warned(tmp_path, *listed, system="none")
    assert expected in line


@pytest.mark.parametrize(
    "listed",
    {
        "harmless": [workload("Deployment"), make_object("Service", spec={"ports": [{"port": 80}]})],
        "policy engine": [
            POLICY,
            *controller("networkpolicies", "watch"),
            workload("DaemonSet", account="agent"),
        ],
        "ingress": [INGRESS, *controller("ingresses/status", "update")],
        "default storage class": [claim(), DEFAULT_CLASS],
        "custom resource of the same kind": [
            make_object("NetworkPolicy", "crd.projectcalico.org/v1"),
            make_object("RoleBinding", "example.internal/v1"),
        ],
        "volume by name": [claim(volumeName="data")],
        "load balancer": [BALANCED, *controller("services/status", "patch")],
        "storage class of the cluster file": [claim(storageClassName="local")],
        "storage class of a manifest": [claim(storageClassName="fast"), CLASS],
        "storage class of a controller": [claim(storageClassName="fast"), *controller("storageclasses", "create")],
    }.values(),
)
def test_objects_with_effect_give_no_warning(listed: list[dict[str, Any]], tmp_path: Path) -> None:
    assert warned(tmp_path, *listed, system="none") == []


def test_the_operating_system_image_has_the_storage_clients(tmp_path: Path) -> None:
    user = workload("Deployment", "kube-system", volumes=[{"name": "a", **ISCSI}, {"name": "b", **NFS}])
    assert warned(tmp_path, user) == []


def test_privileged_node_agents_get_no_advice(tmp_path: Path) -> None:
    """Velero's agent may watch network policies, and Falco mounts what a storage driver mounts."""
    volumes = [{"name": name, "hostPath": {"path": f"/{name}"}} for name in ("dev", "proc")]
    containers = [{**CONTAINER, "securityContext": {"privileged": True}}]
    falco = workload("DaemonSet", "kube-system", containers=containers, volumes=volumes)
    file = tmp_path / "agents.json"
    file.write_text("\n".join(map(json.dumps, [falco, *administrator("DaemonSet", "velero/velero:v1")])))
    cluster = samples.ha(operating_system="none", network_policy=True, extra_objects=(ManifestFile(file),))
    assert effect.warnings(cluster) == []


@pytest.mark.parametrize(
    ("value", "renews"),
    [
        ("", True),
        ("=true", True),
        ("=false", False),
        (" --multus-conf-file=/a", False),
        (" --skip-config-watch", False),
    ],
)
def test_multus_is_accepted_beside_flannel_if_it_renews_its_token(tmp_path: Path, value: str, renews: bool) -> None:
    multus = workload("DaemonSet", "kube-system", volumes=[{"name": "cni", "hostPath": {"path": "/etc/cni/net.d"}}])
    pod = multus["spec"]["template"]["spec"]
    arguments = f"--cleanup-config-on-exit{value}".split()
    pod["containers"] = [{**pod["containers"][0], "command": ["/thin_entrypoint"], "args": arguments}]
    assert ["never renews its token" in warning for warning in warned(tmp_path, multus)] == ([] if renews else [True])


def test_a_second_pod_network_is_noticed_by_its_configuration(tmp_path: Path) -> None:
    """kube-router mounts all of /opt, and not /opt/cni/bin."""
    volumes = [{"name": "opt", "hostPath": {"path": "/opt"}}, {"name": "cni", "hostPath": {"path": "/etc/cni/net.d"}}]
    network = workload("DaemonSet", "kube-system", volumes=volumes)
    [warning] = warned(tmp_path, network)
    assert "mounts /etc/cni/net.d" in warning and "networking.podNetwork: none" in warning
    assert warned(tmp_path, network, pod_network="none") == []


def test_another_pod_network_may_enforce_policies(tmp_path: Path) -> None:
    assert warned(tmp_path, POLICY, pod_network="none") == []


def test_many_warnings_of_one_kind_are_abbreviated(tmp_path: Path) -> None:
    policies = [{**POLICY, "metadata": {"name": f"x{i}", "namespace": "shop"}} for i in range(40)]
    lines = warned(tmp_path, BALANCED, *policies)
    assert len(lines) == 7
    assert lines[-1].startswith("35 more objects have this kind of problem")


@pytest.mark.parametrize("is_enabled", [True, False])
def test_objects_that_end_the_retention_of_deleted_claims_stop_the_build(tmp_path: Path, is_enabled: bool) -> None:
    listed = [
        make_object("Deployment", "apps/v1", "local-path-provisioner", "local-path-storage"),
        make_object("ConfigMap", name="local-path-config", namespace="nodebake-storage", data={"teardown": "rm -rf"}),
    ]
    file = tmp_path / "extra.yaml"
    file.write_text("\n---\n".join(map(json.dumps, listed)))
    cluster = samples.ha(extra_objects=(ManifestFile(file),), local_storage="/var/lib/data" if is_enabled else None)
    stops = [warning.kind for warning in effect.warnings(cluster) if warning.stops]
    assert stops == ["replaced-storage"] * 2 * is_enabled
