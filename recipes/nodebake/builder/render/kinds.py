"""The kinds of Kubernetes objects: which ones have no namespace, and which ones other objects define."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from nodebake.builder.util.compact_json import Object

_DEFINITION: Final = ("apiextensions.k8s.io", "CustomResourceDefinition")
_WORKLOADS: Final = ("CronJob", "DaemonSet", "Deployment", "Job", "ReplicaSet", "ReplicationController", "StatefulSet")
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


def namespace(item: Mapping[str, Any]) -> str:
    """Return the namespace of an object whose kind has namespaces."""
    return str(item["metadata"].get("namespace") or "default")


def values_at(part: Any, path: Sequence[str]) -> Iterator[Any]:
    """Yield the values of a field, in all items of the lists on its path."""
    if isinstance(part, list):
        for item in part:
            yield from values_at(item, path)
    elif part is not None and not path:
        yield part
    elif isinstance(part, dict):
        yield from values_at(part.get(path[0]), path[1:])


def texts_at(part: Any, *path: str) -> set[str]:
    """Return the results of values_at() as text."""
    return set(map(str, values_at(part, path)))


def pod_template(item: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return metadata and spec of the pods that a valid object stands for. It is empty for other objects."""
    if item["kind"] == "Pod":
        return item
    path = ("spec", "jobTemplate", "spec", "template") if item["kind"] == "CronJob" else ("spec", "template")
    return next(values_at(item, path), {}) if item["kind"] in _WORKLOADS else {}


def title(item: Object) -> str:
    """Return the name of an object as `nodebake status` writes it, such as "Deployment.apps kube-system/coredns"."""
    group, kind = group_kind(item)
    metadata = item["metadata"]
    suffix = f".{group}" if group else ""
    namespace = f"{metadata['namespace']}/" if metadata.get("namespace") else ""
    return f"{kind}{suffix} {namespace}{metadata['name']}"


def stored_title(item: Object) -> str:
    """Return a title that is the same for all copies of an object, even if one has a needless namespace."""
    group, kind = group_kind(item)
    if namespace(item) == "default" or kind in _CLUSTER_SCOPED.get(group, "").split():
        return title({**item, "metadata": {"name": item["metadata"]["name"]}})
    return title(item)


def is_definition(item: Object) -> bool:
    """Return whether an object is a CustomResourceDefinition."""
    return group_kind(item) == _DEFINITION


def cluster_scoped(objects: Iterable[Object]) -> set[tuple[str, str]]:
    """Return API group and kind of the kinds without a namespace, including those that these objects define."""
    built_in = {(group, kind) for group, names in _CLUSTER_SCOPED.items() for kind in names.split()}
    return built_in | {(spec["group"], spec["names"]["kind"]) for spec in _specs(objects) if spec["scope"] == "Cluster"}


def defined_by(objects: Iterable[Object]) -> set[tuple[str, str]]:
    """Return API version and kind of everything that the CustomResourceDefinitions among objects serve."""
    return {
        (f"{spec['group']}/{version.get('name')}", spec["names"]["kind"])
        for spec in _specs(objects)
        for version in values_at(spec, ["versions"])
        if isinstance(version, dict) and version.get("served")
    }


def _specs(objects: Iterable[Object]) -> Iterator[Object]:
    """Yield the specs of the definitions, except incomplete ones, which the API server refuses."""
    for item in objects:
        match item.get("spec"):
            case {"group": str(), "names": {"kind": str()}, "scope": str()} if is_definition(item):
                yield item["spec"]
