"""Building blocks for the Kubernetes objects that Nodebake generates."""

from collections.abc import Mapping
from typing import Any

from nodebake.builder.util.compact_json import Object

RBAC = "rbac.authorization.k8s.io"
LABELS = {"app.kubernetes.io/managed-by": "nodebake"}
ADDON_LABEL = "nodebake.local/addon"  # nodebake-controller records such an object, to delete it with its add-on
LOW_PORTS = {"name": "net.ipv4.ip_unprivileged_port_start", "value": "0"}  # a pod's sysctl that replaces a capability


def resource(
    api: str, kind: str, name: str, *, namespace: str | None = None, labels: Mapping[str, str] = {}, **fields: Any
) -> Object:
    """Return an object with Nodebake's labels. Further keyword arguments become top-level fields, such as spec."""
    metadata: Object = {"name": name, "labels": {**LABELS, **labels}}
    if namespace is not None:
        metadata["namespace"] = namespace
    return {"apiVersion": api, "kind": kind, "metadata": metadata, **fields}


def labelled(item: Object, labels: Mapping[str, str]) -> Object:
    """Return a result of resource() with more labels."""
    return item | {"metadata": item["metadata"] | {"labels": {**item["metadata"]["labels"], **labels}}}


def rule(group: str, resources: str, verbs: str, **names: list[str]) -> Object:
    """Return a rule of a role.

    Args:
        group: The API group. "" is the core group.
        resources: Names of resources, separated by spaces.
        verbs: Verbs, separated by spaces.
        **names: Further fields of the rule, such as resourceNames.
    """
    return {"apiGroups": [group], "resources": resources.split(), "verbs": verbs.split(), **names}


def grant(name: str, subject: Object, rules: list[Object], namespace: str | None = None) -> list[Object]:
    """Return a role and its binding, in a namespace or, without one, for the whole cluster."""
    kind = "Role" if namespace else "ClusterRole"
    name = f"nodebake:{name}"
    role = {"apiGroup": RBAC, "kind": kind, "name": name}
    return [
        resource(f"{RBAC}/v1", kind, name, namespace=namespace, rules=rules),
        resource(f"{RBAC}/v1", f"{kind}Binding", name, namespace=namespace, roleRef=role, subjects=[subject]),
    ]
