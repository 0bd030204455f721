"""Generate the ConfigMap with which Prometheus finds the machines, and verifies their certificates."""

import json
from collections.abc import Iterable, Sequence
from typing import get_args

from nodebake.builder.model.cluster import Cluster, Node, Role
from nodebake.builder.model.resources import ADDON_LABEL, resource
from nodebake.builder.util.compact_json import Object
from nodebake.protocol.artifacts.parts import KUBELET_CA
from nodebake.protocol.machine.daemons import METRICS_PORT


def objects(cluster: Cluster, authority: bytes, others: Sequence[Object]) -> list[Object]:
    """Return the objects for monitoring.namespace, or none without that key.

    Args:
        cluster: The cluster that the objects are for.
        authority: The CA certificate of the machines' metrics, in PEM.
        others: The remaining objects of the cluster. They may include the Namespace.
    """
    namespace = cluster.monitoring_namespace
    if namespace is None:
        return []
    data = {f"role-{role}.json": _targets(cluster.with_role(role)) for role in get_args(Role)}
    data["etcd-members.json"] = _targets(cluster.etcd_members)
    data["ca.crt"] = authority.decode()
    labels = {ADDON_LABEL: "monitoring.namespace", **KUBELET_CA}
    config_map = resource("v1", "ConfigMap", "nodebake-metrics", namespace=namespace, labels=labels, data=data)
    if any((item["kind"], item["metadata"]["name"]) == ("Namespace", namespace) for item in others):
        return [config_map]
    return [resource("v1", "Namespace", namespace), config_map]  # without the label, the Namespace is never deleted


def _targets(nodes: Iterable[Node]) -> str:
    """Return a file for Prometheus' file_sd_configs.

    Only `instance` may differ between machines. With a second such label, the rules of kube-prometheus-stack would
    take each etcd member for a cluster of its own.
    """
    groups = [
        {"targets": [f"{node.address}:{METRICS_PORT}"], "labels": {"instance": node.name}}
        for node in nodes
        if not node.denied
    ]
    return json.dumps(groups, separators=(",", ":"))
