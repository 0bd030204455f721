"""Recognize controllers by the rights of their service accounts. No I/O.

A controller is a workload that keeps running, and that may create or change other objects.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.render import kinds, operator_objects

# resource -> API group, for that_may_create()
PODS: Final = {
    "cronjobs": "batch",
    "daemonsets": "apps",
    "deployments": "apps",
    "jobs": "batch",
    "pods": "",
    "replicasets": "apps",
    "statefulsets": "apps",
}
_KINDS: Final = ("DaemonSet", "Deployment", "StatefulSet")
# Some resources that Kubernetes' own roles admin and edit may write
_EDITABLE: Final = ("configmaps", "persistentvolumeclaims", "secrets", "services", *PODS)


def that_may_create(manifests: Sequence[Manifest], resources: Mapping[str, str]) -> list[Manifest]:
    """Return the controllers among valid objects that may create one of the resources (plural name -> API group)."""
    contents = [manifest.content for manifest in _built_in(manifests)]
    accounts = {
        account
        for resource, group in resources.items()
        for account in accounts_that_may(contents, resource, "create", group=group)
    }
    return [item for item in _built_in(manifests, *_KINDS) if account_of(item.content) in accounts]


def injectors(manifests: Sequence[Manifest]) -> list[Manifest]:
    """Return the workloads among valid objects that serve a webhook which may add containers to pods."""
    addresses = {
        (service["namespace"], service["name"])
        for configuration in _built_in(manifests, "MutatingWebhookConfiguration")
        for webhook in kinds.values_at(configuration.content, ["webhooks"])
        if "pods" in kinds.texts_at(webhook, "rules", "resources")
        for service in kinds.values_at(webhook, ("clientConfig", "service"))
    }
    services = [manifest.content for manifest in _built_in(manifests, "Service")]
    return [
        workload
        for service in services
        if (kinds.namespace(service), service["metadata"]["name"]) in addresses
        for workload in _built_in(manifests, *_KINDS)
        if kinds.namespace(workload.content) == kinds.namespace(service)
        if _selects(service, ("spec", "selector"), kinds.pod_template(workload.content))
    ]


def _built_in(manifests: Sequence[Manifest], *names: str) -> list[Manifest]:
    """Return the objects of Kubernetes' own API groups: all, or those of these kinds."""
    selected = (item for item in manifests if not names or item.content["kind"] in names)
    return [item for item in selected if kinds.group_kind(item.content)[0] in operator_objects.OWN_GROUPS]


def account_of(workload: Mapping[str, Any]) -> tuple[str, str]:
    """Return namespace and name of a workload's service account."""
    pod = kinds.pod_template(workload).get("spec") or {}
    return kinds.namespace(workload), pod.get("serviceAccountName") or pod.get("serviceAccount") or "default"


def accounts_that_may(
    contents: Sequence[Mapping[str, Any]], resource: str, *verbs: str, group: str | None = None
) -> set[tuple[str, str]]:
    """Return namespace and name of the service accounts that have one of the verbs on a resource.

    Args:
        contents: Objects of Kubernetes' own API groups, which may be invalid.
        resource: The plural name, as the rules of roles have it.
        *verbs: Verbs of the API, such as create.
        group: The resource's API group. None accepts rules for any group.
    """
    names = {"cluster-admin", *(("admin", "edit") if resource in _EDITABLE else ())}
    roles = [item for item in contents if item["kind"] in ("ClusterRole", "Role")]
    aggregating = [role for role in roles if "aggregationRule" in role]
    for role in roles:
        for rule in kinds.values_at(role, ["rules"]):
            if group is not None and not {"*", group} & kinds.texts_at(rule, "apiGroups"):
                continue
            if {"*", resource} & kinds.texts_at(rule, "resources") and {"*", *verbs} & kinds.texts_at(rule, "verbs"):
                names.add(role["metadata"]["name"])
                names.update(other["metadata"]["name"] for other in aggregating if _aggregates(other, role))
    return {
        (str(subject.get("namespace") or kinds.namespace(binding)), str(subject.get("name")))
        for binding in contents
        if binding["kind"] in ("ClusterRoleBinding", "RoleBinding")
        if kinds.texts_at(binding, "roleRef", "name") & names
        for subject in kinds.values_at(binding, ["subjects"])
        if "ServiceAccount" in kinds.texts_at(subject, "kind")
    }


def _aggregates(role: Mapping[str, Any], part: Mapping[str, Any]) -> bool:
    """Return whether a ClusterRole gets the rules of another one."""
    return _selects(role, ("aggregationRule", "clusterRoleSelectors", "matchLabels"), part)


def _selects(item: Mapping[str, Any], path: Sequence[str], other: Mapping[str, Any]) -> bool:
    """Return whether another object or template has all labels of a selector on this path."""
    selectors = [value for value in kinds.values_at(item, path) if value and isinstance(value, dict)]
    return any(
        all(str(value) in kinds.texts_at(other, "metadata", "labels", key) for key, value in selector.items())
        for selector in selectors
    )
