"""The kinds of Kubernetes objects: which ones have no namespace, and which ones other objects define."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from nodebake.builder.util.compact_json import Object

_DEFINITION: Final = ("apiextensions.k8s.io", "CustomResourceDefinition")
# API group -> its kinds without a namespace, in Kubernetes 1.37 (api/openapi-spec/swagger.json) and in the add-ons.
# Kinds that the API server does not store, such as TokenReview, are left out.
_CLUSTER_SCOPED: Final = {
    "": "Namespace Node PersistentVolume",
    "admissionregistration.k8s.io": (
        "MutatingAdmissionPolicy MutatingAdmissionPolicyBinding MutatingWebhookConfiguration"
        " ValidatingAdmissionPolicy ValidatingAdmissionPolicyBinding ValidatingWebhookConfiguration"
    ),
    "apiextensions.k8s.io": "CustomResourceDefinition",
    "apiregistration.k8s.io": "APIService",
    "certificates.k8s.io": "CertificateSigningRequest ClusterTrustBundle",
    "flowcontrol.apiserver.k8s.io": "FlowSchema PriorityLevelConfiguration",
    "gateway.networking.k8s.io": "GatewayClass",
    "internal.apiserver.k8s.io": "StorageVersion",
    "networking.k8s.io": "IPAddress IngressClass ServiceCIDR",
    "node.k8s.io": "RuntimeClass",
    "rbac.authorization.k8s.io": "ClusterRole ClusterRoleBinding",
    "resource.k8s.io": "DeviceClass DeviceTaintRule ResourcePoolStatusRequest ResourceSlice",
    "scheduling.k8s.io": "PriorityClass",
    "storage.k8s.io": "CSIDriver CSINode StorageClass VolumeAttachment VolumeAttributesClass",
    "storagemigration.k8s.io": "StorageVersionMigration",
}


def group_kind(item: Object) -> tuple[str, str]:
    """Return the API group and the kind of an object. The core group is ""."""
    return item["apiVersion"].rpartition("/")[0], item["kind"]


def title(item: Object) -> str:
    """Return the name of an object as `nodebake status` writes it, such as "Deployment.apps kube-system/coredns"."""
    group, kind = group_kind(item)
    metadata = item["metadata"]
    suffix = f".{group}" if group else ""
    namespace = f"{metadata['namespace']}/" if metadata.get("namespace") else ""
    return f"{kind}{suffix} {namespace}{metadata['name']}"


def cluster_scoped(objects: Iterable[Object]) -> set[tuple[str, str]]:
    """Return API group and kind of the kinds without a namespace, including those that these valid objects define."""
    built_in = {(group, kind) for group, names in _CLUSTER_SCOPED.items() for kind in names.split()}
    return built_in | {(spec["group"], spec["names"]["kind"]) for spec in _specs(objects) if spec["scope"] == "Cluster"}


def defined_by(objects: Iterable[Object]) -> set[tuple[str, str]]:
    """Return API version and kind of everything that the CustomResourceDefinitions among valid objects serve."""
    return {
        (f"{spec['group']}/{version['name']}", spec["names"]["kind"])
        for spec in _specs(objects)
        for version in spec["versions"]
        if version["served"]
    }


def definition_error(item: Object) -> str | None:
    """Return why a CustomResourceDefinition defines nothing, or None. Kubernetes' schemas accept null in any field."""
    if group_kind(item) != _DEFINITION:
        return None
    match item.get("spec"):
        case {"group": str(), "names": {"kind": str()}, "scope": str(), "versions": [*versions]} if all(versions):
            return None
    return "spec needs values for group, names.kind, scope and versions"


def _specs(objects: Iterable[Object]) -> list[Object]:
    return [item["spec"] for item in objects if group_kind(item) == _DEFINITION]
