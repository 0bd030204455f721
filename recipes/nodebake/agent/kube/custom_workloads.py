"""Find the custom resources that are workloads, and their operators. The functions raise ApiError or OSError.

Such a resource owns pods or claims (workloads.custom_owner), or a Deployment, StatefulSet or DaemonSet. Only
Kubernetes' conventions are read from it: the subresource `scale`, and the condition Ready. Tenants write owner
references, so a reference is only compared with what the API server lists.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import reduce
from operator import getitem

from nodebake.protocol.kubernetes import workloads
from nodebake.protocol.types import Json

from .client import METADATA_LIST, Api, ApiError

_KEY = re.compile(r"\w{1,63}\.[a-z0-9.-]{1,253}/[a-z0-9-]+/[a-z0-9.-]{1,253}", re.ASCII)
_RBAC = "/apis/rbac.authorization.k8s.io/v1"
_DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
_FEW = 5  # resources of a kind. A definition can have a megabyte, so it saves time only for more of them


@dataclass
class CustomWorkload:
    """A custom resource, and what it owns in one namespace.

    Attributes:
        kind: KIND.GROUP.
        namespace: The namespace of what it owns.
        name: Its name.
        pods: Its own pods that should keep running. Other pods are like those of a Job.
        children: Its Deployments, StatefulSets and DaemonSets.
        has_data: Whether it owns or uses a claim.
        plural: The name of its kind in URL paths, or "" if the API server does not know the kind.
        written: The resource that an operator's role needs in order to write the status.
        item: The custom resource, or {} if it cannot be read.
        replicas: The number of pods that its subresource `scale` asks for, or None.
    """

    kind: str
    namespace: str
    name: str
    pods: list[Json] = field(default_factory=list)
    children: list[Json] = field(default_factory=list)
    has_data: bool = False
    plural: str = ""
    written: str = ""
    item: Json = field(default_factory=dict)
    replicas: int | None = None

    @property
    def summary(self) -> Json:
        """The resource in the form of a Deployment, for the module `workloads`. No selector finds its "pods"."""
        wanted = len(self.pods) if self.replicas is None else self.replicas
        available = sum(map(workloads.is_serving, self.pods))
        conditions = []
        if reason := workloads.objection(self.item):  # all pods are ready between two steps of a rolling update
            available = min(available, wanted - 1)
            conditions = [{"type": "Ready", "status": "False", "reason": reason}]
        metadata = {**self.item.get("metadata", {}), "namespace": self.namespace, "name": self.name, "generation": 0}
        status = {"availableReplicas": available, "conditions": conditions}
        identity = {"apiVersion": "", "kind": self.kind, "metadata": metadata}
        return {**identity, "spec": {"replicas": wanted}, "status": status, "pods": self.pods}


def key_of(item: Json) -> str:
    """Return KIND.GROUP/NAMESPACE/NAME of the custom resource that owns an object, or ""."""
    if not (owner := workloads.custom_owner(item)):
        return ""
    key = f"{owner['kind']}.{owner['apiVersion'].partition('/')[0]}/{item['metadata']['namespace']}/{owner['name']}"
    return key if _KEY.fullmatch(key) else ""


def uses_claims(spec: Json) -> bool:
    """Return whether a pod with this spec, or the pods of a workload with this spec, use a claim."""
    volumes = spec.get("template", {}).get("spec", spec).get("volumes", ())
    return bool(spec.get("volumeClaimTemplates")) or any("persistentVolumeClaim" in volume for volume in volumes)


def read(api: Api, namespace: str = "", pods: Iterable[Json] | None = None) -> dict[str, CustomWorkload]:
    """Return key_of() -> workload, for one namespace or for all. Pass `pods` if they are listed already."""
    scope = f"/namespaces/{namespace}" if namespace else ""
    owners: dict[str, CustomWorkload] = {}

    def owned(items: Iterable[Json]) -> Iterator[tuple[CustomWorkload, Json]]:
        for item in items:
            if key := key_of(item):
                kind, own_namespace, name = key.split("/")
                item["metadata"].pop("managedFields", None)
                yield owners.setdefault(key, CustomWorkload(kind, own_namespace, name)), item

    for owner, pod in owned(api.items(f"/api/v1{scope}/pods") if pods is None else pods):
        owner.has_data |= uses_claims(pod["spec"])
        if pod["spec"].get("restartPolicy") == "Always" and pod["status"].get("phase") not in ("Succeeded", "Failed"):
            owner.pods.append(pod)
    for owner, _ in owned(api.items(f"/api/v1{scope}/persistentvolumeclaims", accept=METADATA_LIST)):
        owner.has_data = True
    for kind in ("Deployment", "StatefulSet", "DaemonSet"):
        for owner, child in owned(api.items(f"/apis/apps/v1{scope}/{kind.lower()}s")):
            owner.has_data |= uses_claims(child["spec"])
            owner.children.append({**child, "apiVersion": "apps/v1", "kind": kind})
    _complete(api, owners.values(), namespace)
    return {key: owner for key, owner in owners.items() if "deletionTimestamp" not in owner.item.get("metadata", {})}


def _complete(api: Api, owners: Collection[CustomWorkload], namespace: str) -> None:
    """Add the resources. If their operator's webhook or API fails, the pods alone decide."""
    for kind, version, resource, names in _resources(api, {owner.kind for owner in owners}):
        plural = resource["name"]
        scope = f"/namespaces/{namespace}" if namespace and resource["namespaced"] else ""
        items = {}
        with suppress(ApiError, TimeoutError):
            listed = api.items(f"/apis/{version}{scope}/{plural}")
            items = {(item["metadata"].get("namespace"), item["metadata"]["name"]): item for item in listed}
        of_kind = [owner for owner in owners if owner.kind == kind]
        for owner in of_kind:
            owner.plural = plural
            owner.written = f"{plural}/status" if f"{plural}/status" in names else plural
            owner.item = items.get((owner.namespace, owner.name), {})
        if f"{plural}/scale" in names:  # children count their own replicas
            _add_replicas(api, version, plural, [owner for owner in of_kind if owner.item and not owner.children])


def _add_replicas(api: Api, version: str, plural: str, owners: Collection[CustomWorkload]) -> None:
    """Ask the subresource `scale` of each resource, or read the field that their definition names for it."""
    group, _, version_name = version.partition("/")
    path = ""
    if len(owners) > _FEW:
        with suppress(ApiError, TimeoutError, LookupError):  # an aggregated API has no definition
            versions = api.call("GET", f"{_DEFINITIONS}/{plural}.{group}")["spec"]["versions"]
            path = {item["name"]: item for item in versions}[version_name]["subresources"]["scale"]["specReplicasPath"]
    for owner in owners:
        with suppress(ApiError, TimeoutError, LookupError, TypeError):  # the resource may lack the field
            if path:
                replicas: object = reduce(getitem, path.split(".")[1:], owner.item)
            else:
                scale = api.call("GET", f"/apis/{version}/namespaces/{owner.namespace}/{plural}/{owner.name}/scale")
                replicas = scale["spec"].get("replicas", 0)
            owner.replicas = replicas if type(replicas) is int else None


def _resources(api: Api, kinds: set[str]) -> Iterator[tuple[str, str, Json, Collection[str]]]:
    """Yield each KIND.GROUP that exists, its preferred version, its APIResource, and all resources of that version."""
    for group in api.call("GET", "/apis")["groups"] if kinds else ():
        for version in (entry["groupVersion"] for entry in group["versions"]):
            resources = {}
            if any(kind.partition(".")[2] == group["name"] for kind in kinds):
                with suppress(ApiError, TimeoutError):
                    resources = {entry["name"]: entry for entry in api.call("GET", f"/apis/{version}")["resources"]}
            for plural, resource in resources.items():
                if "/" not in plural and (kind := f"{resource['kind']}.{group['name']}") in kinds:
                    kinds.remove(kind)
                    yield kind, version, resource, resources.keys()


def operators(api: Api, owners: Collection[CustomWorkload]) -> Iterator[tuple[CustomWorkload, str, str]]:
    """Yield each workload with the namespace and the name of each service account that may be its operator's.

    An operator's role names the API group, and allows writing the status. A role for all groups proves nothing.
    """
    if not owners:
        return
    rules = {
        (role["metadata"].get("namespace"), role["metadata"]["name"]): role.get("rules") or ()
        for collection in ("clusterroles", "roles")
        for role in api.items(f"{_RBAC}/{collection}")
    }
    for binding in (*api.items(f"{_RBAC}/clusterrolebindings"), *api.items(f"{_RBAC}/rolebindings")):
        namespace = binding["metadata"].get("namespace")
        role = binding["roleRef"]
        granted = rules.get((namespace if role["kind"] == "Role" else None, role["name"]), ())
        accounts = [entry for entry in binding.get("subjects") or () if entry["kind"] == "ServiceAccount"]
        for owner in owners:
            if namespace in (None, owner.namespace) and any(_allows_change(rule, owner) for rule in granted):
                yield from ((owner, entry.get("namespace") or owner.namespace, entry["name"]) for entry in accounts)


def _allows_change(rule: Json, owner: CustomWorkload) -> bool:
    return (
        owner.kind.partition(".")[2] in rule.get("apiGroups", ())
        and not {"*", "*/status", owner.written}.isdisjoint(rule.get("resources", ()))
        and not {"*", "update", "patch"}.isdisjoint(rule["verbs"])
    )
