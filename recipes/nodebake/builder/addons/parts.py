"""Parts that several add-ons have: namespace, permissions, and pods with few privileges."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import ceil
from typing import Any

from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.resources import RBAC, grant, resource
from nodebake.builder.util.compact_json import Object

READ = "get list watch"
NODES = {"apiGroup": RBAC, "kind": "Group", "name": "system:nodes"}
AS_ROOT = {"runAsNonRoot": False, "runAsUser": 0}  # still without capabilities


@dataclass(frozen=True, slots=True)
class Inputs:
    """The values that the objects of add-ons contain.

    Attributes:
        cluster: The cluster that the objects are for.
        image: Name -> reference of the images in the payload.
        definitions: Component name -> its CustomResourceDefinitions.
        kubelet_ca: Certificate (PEM) of the CA that signs the kubelets' serving certificates.
        front_proxy_ca: Certificate (PEM) of the CA that signs the API servers' front proxy certificates.
    """

    cluster: Cluster
    image: Mapping[str, str]
    definitions: Mapping[str, Sequence[Object]]
    kubelet_ca: bytes
    front_proxy_ca: bytes


def namespace(name: str, level: str) -> Object:
    """Return a Namespace with a level of Pod Security."""
    labels = {f"pod-security.kubernetes.io/{mode}": level for mode in ("audit", "enforce", "warn")}
    return resource("v1", "Namespace", name, labels=labels)


def account(
    name: str, namespace: str, cluster_rules: list[Object], namespace_rules: Sequence[Object] = ()
) -> list[Object]:
    """Return a ServiceAccount, with rules for the whole cluster and for its own namespace."""
    subject = {"kind": "ServiceAccount", "name": name, "namespace": namespace}
    objects = [resource("v1", "ServiceAccount", name, namespace=namespace)]
    objects += grant(name, subject, cluster_rules)
    if namespace_rules:
        objects += grant(name, subject, list(namespace_rules), namespace)
    return objects


def default_annotation(item: Object) -> str:
    """Return the annotation that makes a StorageClass or IngressClass the default."""
    return f"{item['kind'].lower()}.kubernetes.io/is-default-class"


def as_default(item: Object, **annotations: str) -> Object:
    return {**item, "metadata": {**item["metadata"], "annotations": {default_annotation(item): "true", **annotations}}}


def selector(name: str) -> dict[str, str]:
    return {"app.kubernetes.io/name": name}


def container(name: str, inputs: Inputs, health: Object, *, security: Mapping[str, Any] = {}, **fields: Any) -> Object:
    """Return a container without privileges that runs the image of the same name.

    Args:
        name: Name of the container and of its image.
        inputs: Provides the image's reference and the size of the cluster.
        health: The httpGet of its probes.
        security: Changes to its securityContext.
        **fields: Further fields of the container, which replace the defaults.
    """
    memory = _memory(len(inputs.cluster.kubelets))
    return {
        "name": name,
        "image": inputs.image[name],
        "imagePullPolicy": "IfNotPresent",
        "resources": {"requests": {"cpu": "10m", "memory": f"{memory}Mi"}},
        "readinessProbe": {"httpGet": health, "periodSeconds": 5, "timeoutSeconds": 5},
        "livenessProbe": {"httpGet": health, "initialDelaySeconds": 120, "timeoutSeconds": 10, "failureThreshold": 6},
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
            "readOnlyRootFilesystem": True,
            "runAsNonRoot": True,
            "seccompProfile": {"type": "RuntimeDefault"},
            **security,
        },
        **fields,
    }


def on_control_planes(cluster: Cluster) -> Object:
    """Return the fields of a pod that runs only on control planes. Kubelets cannot set this label on their Nodes."""
    keys = sorted({taint.partition("=")[0] for node in cluster.control_planes for taint in node.taints})
    return {
        "nodeSelector": {"node-role.kubernetes.io/control-plane": ""},
        "tolerations": [{"key": key, "operator": "Exists"} for key in keys],
    }


def daemon_set(namespace: str, main: Object, **pod: Any) -> Object:
    """Return a DaemonSet with the name and the service account of its container.

    Args:
        namespace: The namespace of the DaemonSet.
        main: Its only container, from container().
        **pod: Further fields of the pod's spec.
    """
    return resource("apps/v1", "DaemonSet", main["name"], namespace=namespace, spec=_workload(main, pod))


def deployment(namespace: str, main: Object, replicas: int, **pod: Any) -> list[Object]:
    """Return a Deployment like daemon_set(). Several replicas run on different nodes, with a disruption budget."""
    name = main["name"]
    pods = {"matchLabels": selector(name)}
    node_failures = [
        {"key": f"node.kubernetes.io/{state}", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 30}
        for state in ("not-ready", "unreachable")
    ]
    anti_affinity = {"topologyKey": "kubernetes.io/hostname", "labelSelector": pods}
    pod["tolerations"] = [*pod.get("tolerations", ()), *node_failures]
    pod["affinity"] = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [anti_affinity]}}
    # No surge: there may be no further node, and single replicas have no leader election.
    strategy = {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}
    spec = {**_workload(main, pod), "replicas": replicas, "strategy": strategy}
    items = [resource("apps/v1", "Deployment", name, namespace=namespace, spec=spec)]
    if replicas > 1:
        budget = {"maxUnavailable": 1, "selector": pods, "unhealthyPodEvictionPolicy": "AlwaysAllow"}
        items.append(resource("policy/v1", "PodDisruptionBudget", name, namespace=namespace, spec=budget))
    return items


def _workload(main: Object, pod: Object) -> Object:
    labels = selector(main["name"])
    spec = {"serviceAccountName": main["name"], "priorityClassName": "system-cluster-critical", "containers": [main]}
    return {
        "revisionHistoryLimit": 3,
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": {**spec, **pod}},
    }


def _memory(nodes: int) -> int:
    """Return the requested MiB of an add-on that keeps all Nodes or Services in memory. This is an estimate."""
    return 24 + 8 * ceil(nodes / 100)
