"""Warnings about the claims that no backup covers."""

from typing import Any

import pytest

from nodebake.builder.checks.objects import unprotected
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.model.cluster import BackupTarget
from nodebake.builder.model.resources import resource
from nodebake.protocol.backups import claims
from nodebake.protocol.types import Json
from tests.support import samples
from tests.support.builder.progress import by_name

TARGET = BackupTarget("/mnt/backups")
OWN_COPY = {claims.COMMAND: "pg_basebackup -Ft -D -", claims.PATH: "/data/postgresql"}
DEFAULT_CLASS = resource("storage.k8s.io/v1", "StorageClass", "ceph")
DEFAULT_CLASS["metadata"]["annotations"] = {"storageclass.kubernetes.io/is-default-class": "true"}


def claim(annotations: Json | None = None, **spec: Any) -> Json:
    metadata = {"name": "data", "annotations": annotations}
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec}


def workload(kind: str, annotations: Json | None, namespace: str = "default") -> Json:
    container = {"name": "main", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}
    volumes = None if kind == "StatefulSet" else [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]
    template = {"metadata": {"annotations": annotations}, "spec": {"containers": [container], "volumes": volumes}}
    spec = {"template": template, "volumeClaimTemplates": [claim(storageClassName="ceph")]}
    return resource("apps/v1", kind, "db", namespace=namespace, spec=spec)


def volume(**spec: Any) -> Json:
    return resource("v1", "PersistentVolume", "disk", spec=spec)


def warned(objects: list[Json], target: BackupTarget | None = TARGET) -> dict[str, str]:
    cluster = samples.ha(backup_target=target, storage_classes=("nvme",), local_storage=True)
    return by_name(unprotected.warnings(cluster, [Manifest(item, "the chart") for item in objects]))


def test_without_a_target_each_claim_has_a_warning() -> None:
    objects = [claim(), workload("StatefulSet", OWN_COPY, "shop")]
    warnings = warned(objects, None)
    assert list(warnings) == ["no-backup-target:default/data", "no-backup-target:shop/data-db-N"]
    assert all("no backup target. Set kubernetes.etcd.backupTarget" in text for text in warnings.values())
    assert warned([workload("Deployment", None), claim({claims.ENABLED: "false"})], None) == {}


@pytest.mark.parametrize(
    "objects",
    [
        [claim()],
        [claim(storageClassName="nvme")],
        [claim(storageClassName="ceph"), workload("Deployment", OWN_COPY)],
        [claim({claims.ENABLED: "false"}, storageClassName="ceph")],
        [claim(storageClassName="", volumeName="disk"), volume(local={"path": "/srv"})],
        [claim(storageClassName="own"), volume(local={"path": "/srv"}, storageClassName="own")],
        [workload("StatefulSet", OWN_COPY)],
    ],
)
def test_a_covered_claim_causes_no_warning(objects: list[Json]) -> None:
    assert warned(objects) == {}


@pytest.mark.parametrize(
    ("objects", "name"),
    [
        ([claim(storageClassName="ceph")], "default/data"),
        ([claim(), DEFAULT_CLASS], "default/data"),
        ([claim(storageClassName="nvme", volumeMode="Block")], "default/data"),
        ([claim(storageClassName="", volumeName="disk"), volume(nfs={"path": "/srv"})], "default/data"),
        ([claim(storageClassName="ceph"), workload("Deployment", OWN_COPY, "other")], "default/data"),
        ([claim(storageClassName="ceph"), workload("Job", OWN_COPY)], "default/data"),
        ([workload("StatefulSet", None, "shop")], "shop/data-db-N"),
        ([workload("StatefulSet", {**OWN_COPY, claims.PATH: "/elsewhere"})], "default/data-db-N"),
    ],
)
def test_an_uncovered_claim_is_named(objects: list[Json], name: str) -> None:
    warnings = warned(objects)
    assert list(warnings) == [f"unprotected-claim:{name}"]
    assert warnings[f"unprotected-claim:{name}"].startswith(f"the chart: no backup covers the claim {name}: the volume")


def controller(group: str, plural: str, verb: str = "create") -> list[Json]:
    rbac = "rbac.authorization.k8s.io/v1"
    rules = [{"apiGroups": [group], "resources": [plural], "verbs": [verb]}]
    subjects = [{"kind": "ServiceAccount", "name": "default", "namespace": "default"}]
    binding = resource(rbac, "ClusterRoleBinding", "operator", roleRef={"name": "operator"}, subjects=subjects)
    return [resource(rbac, "ClusterRole", "operator", rules=rules), binding, workload("Deployment", None)]


@pytest.mark.parametrize("right", [("", "persistentvolumeclaims"), ("apps", "statefulsets"), ("*", "*", "*")])
def test_a_controller_that_may_create_claims_counts_as_a_claim(right: tuple[str, ...]) -> None:
    objects = controller(*right)
    assert list(warned(objects, None)) == ["no-backup-target:Deployment/default/db"]
    assert warned(objects) == {}
    assert "ceph is not local" in warned([*objects, DEFAULT_CLASS])["unprotected-claim:Deployment/default/db"]
    without_storage = samples.ha(backup_target=TARGET, local_storage=None)
    [warning] = unprotected.warnings(without_storage, [Manifest(item, "the chart") for item in objects])
    assert warning.stops and "no local storage class" in warning.text


@pytest.mark.parametrize("right", [("", "persistentvolumeclaims", "update"), ("apps", "deployments")])
def test_other_controllers_need_no_backup(right: tuple[str, ...]) -> None:
    assert warned(controller(*right), None) == {}
