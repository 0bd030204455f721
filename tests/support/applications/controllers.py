"""The objects of a controller, which is called operator and runs in the namespace shop."""

from nodebake.builder.model.resources import resource
from nodebake.protocol.types import Json

_RBAC = "rbac.authorization.k8s.io"


def deployment(name: str = "operator", image: str = "team/operator:1.0") -> Json:
    """Return a Deployment with a service account of the same name."""
    pod = {"serviceAccountName": name, "containers": [{"name": "main", "image": image}]}
    spec = {
        "selector": {"matchLabels": {"app": name}},
        "template": {"metadata": {"labels": {"app": name}}, "spec": pod},
    }
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name, "namespace": "shop"},
        "spec": spec,
    }


def rights(target: str, verb: str, account: str = "operator") -> list[Json]:
    """Return a ClusterRole and its binding. `target` is RESOURCE.GROUP."""
    plural, _, group = target.partition(".")
    name = f"{account}-{verb}"
    rule = {"apiGroups": [group], "resources": [plural], "verbs": [verb]}
    reference = {"apiGroup": _RBAC, "kind": "ClusterRole", "name": name}
    subject = {"kind": "ServiceAccount", "name": account, "namespace": "shop"}
    return [
        resource(f"{_RBAC}/v1", "ClusterRole", name, rules=[rule]),
        resource(f"{_RBAC}/v1", "ClusterRoleBinding", name, roleRef=reference, subjects=[subject]),
    ]


def injector(target: str) -> list[Json]:
    """Return a mutating webhook for a resource, and the Service that leads to the operator."""
    address = {"name": "webhook", "namespace": "shop"}
    webhook = {"rules": [{"resources": [target]}], "clientConfig": {"service": address}}
    return [
        resource("admissionregistration.k8s.io/v1", "MutatingWebhookConfiguration", "a", webhooks=[webhook]),
        {"apiVersion": "v1", "kind": "Service", "metadata": address, "spec": {"selector": {"app": "operator"}}},
    ]


def definition(kind: str) -> Json:
    """Return the definition of a kind in the group a.example, for which `kubectl get` shows the column Ready."""
    plural = f"{kind.lower()}s"
    version = {
        "name": "v1",
        "served": True,
        "storage": True,
        "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}},
        "additionalPrinterColumns": [{"name": "Ready", "type": "string", "jsonPath": ".status.conditions[0].status"}],
    }
    spec = {
        "group": "a.example",
        "scope": "Namespaced",
        "names": {"kind": kind, "plural": plural},
        "versions": [version],
    }
    return resource("apiextensions.k8s.io/v1", "CustomResourceDefinition", f"{plural}.a.example", spec=spec)
