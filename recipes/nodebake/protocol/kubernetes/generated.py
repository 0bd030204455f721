"""Remove what a cluster has generated from one of its objects, so that another cluster accepts the object. No I/O.

The objects come from an API server, or from an operator's file. So any field may be malformed.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from ..types import Json

_Path = tuple[str | int, ...]  # the keys and list indexes that lead to a field

_LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"
_BOUND_BY_CONTROLLER = "pv.kubernetes.io/bound-by-controller"
# Only an export has these. The garbage collector deletes an object whose owners have the UIDs of another cluster.
_MARKS = ("uid", "resourceVersion", "creationTimestamp", "managedFields", "selfLink", "ownerReferences")
_METADATA = (*_MARKS, "generation", "generateName", "deletionTimestamp", "deletionGracePeriodSeconds")
_ANNOTATIONS = re.compile(
    r"deployment\.kubernetes\.io/.*|deprecated\.daemonset\.template\.generation|batch\.kubernetes\.io/job-tracking"
    r"|pv\.kubernetes\.io/(bind-completed|bound-by-controller|migrated-to)"
    r"|volume\.(beta\.)?kubernetes\.io/(selected-node|storage-provisioner|storage-resizer)"
    r"|kubernetes\.io/service-account\.uid"
    r"|cni\.projectcalico\.org/(containerID|podIPs?)|k8s\.v1\.cni\.cncf\.io/networks?-status"
    r"|metallb\.(io|universe\.tf)/ip-allocated-from-pool"
)
_LABELS = re.compile(r"kubernetes\.io/(metadata\.name|legacy-token-.*)")
_JOB_LABELS = ("controller-uid", "job-name", "batch.kubernetes.io/controller-uid", "batch.kubernetes.io/job-name")
_TOKEN_VOLUME = re.compile(r"kube-api-access-[a-z0-9]{5}")
# API group and kind of the objects that only describe the state of one cluster
_STATE = {
    ("", "ComponentStatus"),
    ("", "Event"),
    ("", "Node"),
    ("certificates.k8s.io", "CertificateSigningRequest"),
    ("coordination.k8s.io", "Lease"),
    ("events.k8s.io", "Event"),
    ("metrics.k8s.io", "NodeMetrics"),
    ("metrics.k8s.io", "PodMetrics"),
    ("networking.k8s.io", "IPAddress"),
    ("storage.k8s.io", "CSINode"),
    ("storage.k8s.io", "VolumeAttachment"),
}
# KIND NAMESPACE/NAME. Some of these would make the cluster trust the CAs or the join tokens of another.
_BUILT_IN = re.compile(
    r"(Service|Endpoints|EndpointSlice) default/kubernetes|ServiceCIDR /kubernetes"
    r"|Namespace /kube-(system|public|node-lease)|PriorityClass /system-(cluster|node)-critical"
    r"|ConfigMap .*/kube-root-ca\.crt|ConfigMap kube-public/cluster-info|Secret kube-system/bootstrap-token-.*"
    r"|ConfigMap kube-system/(extension-apiserver-authentication|kube-apiserver-legacy-service-account-token-tracking)"
)
# KEY=VALUE of a label or an annotation
_MAINTAINED = re.compile(
    r"endpoints\.kubernetes\.io/(managed-by|last-change-trigger-time)=.*|kubernetes\.io/config\.mirror=.*"
    r"|endpointslice\.kubernetes\.io/managed-by=.*-controller\.k8s\.io|kube-aggregator\.kubernetes\.io/automanaged=.*"
    r"|kubernetes\.io/bootstrapping=rbac-defaults|apf\.kubernetes\.io/autoupdate-spec=true"
)


def is_exported(item: Json) -> bool:
    """Return whether an object has been read from an API server. Generators write `creationTimestamp: null`."""
    return any(_get(item, "metadata", key) for key in _MARKS)


def is_made_by_cluster(item: Json) -> bool:
    """Return whether an exported object is one that Kubernetes itself creates and maintains in every cluster."""
    metadata = _mapping(item, "metadata")
    kind = _group_kind(item)
    title = f"{kind[1]} {metadata.get('namespace') or ''}/{metadata.get('name')}"
    marks = _mapping(metadata, "labels") | _mapping(metadata, "annotations")
    is_marked = any(_MAINTAINED.fullmatch(f"{key}={value}") for key, value in marks.items())
    return is_exported(item) and (kind in _STATE or is_marked or bool(_BUILT_IN.fullmatch(title)))


def without_generated(item: Json) -> Json:
    """Return an object without the fields that a cluster has generated. The argument is not changed.

    A manifest that a person has written stays as it is, so its addresses and volume names count. An export keeps
    those that its managedFields or kubectl's annotation show to be the author's choice.
    """
    paths = list(_bindings(item))
    if is_exported(item):
        paths += _metadata(item)
        if of_kind := _OF_KIND.get(_group_kind(item)):
            paths += of_kind(item)
    result: Json = _without(item, paths)
    return result


def _bindings(item: Json) -> Iterator[_Path]:
    """Yield the fields that are certainly generated, even if someone has removed the UID from the export."""
    kind = _group_kind(item)
    annotations = _mapping(item, "metadata", "annotations")
    if kind == ("", "PersistentVolumeClaim") and "pv.kubernetes.io/bind-completed" in annotations:
        yield from _matching(item, "annotations", _ANNOTATIONS)
        if _BOUND_BY_CONTROLLER in annotations:  # otherwise the author has named the volume
            yield "spec", "volumeName"
    if kind == ("", "PersistentVolume") and (is_exported(item) or _BOUND_BY_CONTROLLER in annotations):
        yield "spec", "claimRef", "uid"  # the claim's name stays, so that no other claim gets the data
        yield "spec", "claimRef", "resourceVersion"
    selects_by_uid = _mapping(item, "spec", "selector", "matchLabels").keys() & _JOB_LABELS
    if kind == ("batch", "Job") and selects_by_uid and not _get(item, "spec", "manualSelector"):
        yield "spec", "selector"
        yield from (("metadata", "labels", label) for label in _JOB_LABELS)
        yield from (("spec", "template", "metadata", "labels", label) for label in _JOB_LABELS)


def _metadata(item: Json) -> Iterator[_Path]:
    yield ("status",)
    yield from (("metadata", key) for key in _METADATA)
    yield "metadata", "annotations", _LAST_APPLIED
    yield from _matching(item, "annotations", _ANNOTATIONS)
    yield from _matching(item, "labels", _LABELS)
    # A controller adds its finalizer again. Without that controller, nobody could delete the object.
    written = _sequence(_last_applied(item), "metadata", "finalizers")
    for index, finalizer in enumerate(_sequence(item, "metadata", "finalizers")):
        if finalizer not in written:
            yield "metadata", "finalizers", index


def _service(item: Json) -> Iterator[_Path]:
    is_dns = (_get(item, "metadata", "namespace"), _get(item, "metadata", "name")) == ("kube-system", "kube-dns")
    has_known_address = is_dns or _is_chosen(item, "clusterIP")  # the kubelets have the DNS server's address
    if _get(item, "spec", "clusterIP") != "None" and not has_known_address:
        yield "spec", "clusterIP"
    yield from (("spec", key) for key in ("clusterIPs", "ipFamilies") if not _is_chosen(item, key))
    # Clients outside the cluster know the node ports. They stay unless managedFields prove that they were random.
    if field_sets := _managed_specs(item):
        if not _is_chosen(item, "healthCheckNodePort"):
            yield "spec", "healthCheckNodePort"
        for index, port in enumerate(_sequence(item, "spec", "ports")):
            key = f'k:{{"port":{_get(port, "port")},"protocol":"{_get(port, "protocol")}"}}'
            if not any("f:nodePort" in _mapping(fields, "f:ports", key) for fields in field_sets):
                yield "spec", "ports", index, "nodePort"


def _pod(item: Json) -> Iterator[_Path]:
    yield from (("spec", key) for key in ("priority", "preemptionPolicy", "overhead", "ephemeralContainers"))
    if not _is_chosen(item, "nodeName"):
        yield "spec", "nodeName"
    yield from _named(item, _TOKEN_VOLUME, "spec", "volumes")
    for key in ("initContainers", "containers"):
        for index in range(len(_sequence(item, "spec", key))):
            yield from _named(item, _TOKEN_VOLUME, "spec", key, index, "volumeMounts")


def _service_account(item: Json) -> Iterator[_Path]:
    token = re.compile(re.escape(str(_get(item, "metadata", "name"))) + "-token-[a-z0-9]{5}")
    yield from _named(item, token, "secrets")


def _secret(item: Json) -> Iterator[_Path]:
    if item.get("type") == "kubernetes.io/service-account-token":  # only the cluster that has signed a token accepts it
        yield from (("data", key) for key in ("token", "ca.crt", "namespace"))


def _namespace(_: Json) -> Iterator[_Path]:
    yield "spec", "finalizers"


def _cluster_role(item: Json) -> Iterator[_Path]:
    if item.get("aggregationRule"):
        yield ("rules",)


_OF_KIND: Mapping[tuple[str, str], Callable[[Json], Iterator[_Path]]] = {
    ("", "Namespace"): _namespace,
    ("", "Pod"): _pod,
    ("", "Secret"): _secret,
    ("", "Service"): _service,
    ("", "ServiceAccount"): _service_account,
    ("rbac.authorization.k8s.io", "ClusterRole"): _cluster_role,
}


def _group_kind(item: Json) -> tuple[str, str]:
    return str(item.get("apiVersion")).rpartition("/")[0], str(item.get("kind"))


def _is_chosen(item: Json, key: str) -> bool:
    """Return whether a client has set a field of the spec. What the API server allocates has no manager."""
    is_managed = any(f"f:{key}" in fields for fields in _managed_specs(item))
    return is_managed or bool(_get(_last_applied(item), "spec", key))


def _managed_specs(item: Json) -> list[Json]:
    return [_mapping(entry, "fieldsV1", "f:spec") for entry in _sequence(item, "metadata", "managedFields")]


def _last_applied(item: Json) -> Any:
    try:
        return json.loads(_get(item, "metadata", "annotations", _LAST_APPLIED))
    except (TypeError, ValueError, RecursionError):
        return None


def _matching(item: Json, field: str, pattern: re.Pattern[str]) -> Iterator[_Path]:
    return (("metadata", field, key) for key in _mapping(item, "metadata", field) if pattern.fullmatch(key))


def _named(item: Json, pattern: re.Pattern[str], *path: str | int) -> Iterator[_Path]:
    for index, element in enumerate(_sequence(item, *path)):
        if pattern.fullmatch(str(_get(element, "name"))):
            yield *path, index


def _get(value: Any, *path: str | int) -> Any:
    """Return a field, or None if it is missing."""
    try:
        for step in path:
            value = value[step]
    except (LookupError, TypeError):
        return None
    return value


def _mapping(value: Any, *path: str | int) -> Json:
    field = _get(value, *path)
    return field if isinstance(field, dict) else {}


def _sequence(value: Any, *path: str | int) -> list[Any]:
    field = _get(value, *path)
    return field if isinstance(field, list) else []


def _without(value: Any, paths: Sequence[_Path]) -> Any:
    """Return a copy without some fields, and without the mappings and lists that only held those fields."""
    if not paths or not isinstance(value, dict | list):
        return value
    below: dict[str | int, list[_Path]] = {}
    for path in paths:
        below.setdefault(path[0], []).append(path[1:])
    kept = {}
    for step, child in value.items() if isinstance(value, dict) else enumerate(value):
        rest = below.get(step, [])
        if () not in rest:
            remainder = _without(child, rest)
            if remainder or not child:
                kept[step] = remainder
    return kept if isinstance(value, dict) else list(kept.values())
