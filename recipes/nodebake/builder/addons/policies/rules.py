"""Check that the nodes can enforce network policies."""

import json
from collections.abc import Iterator

from nodebake.builder.addons.addon import Declaration
from nodebake.builder.model import sizing
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.findings import Finding
from nodebake.builder.util.warning_kinds import Kind
from nodebake.protocol.kubernetes.quantities import to_bytes

_MANY_NODES = 1_000


def findings(cluster: Cluster, declaration: Declaration) -> Iterator[Finding]:
    explicit = declaration.explicit.get("network_policy")
    if explicit and cluster.pod_network != "flannel":
        remedy = "Remove it: your own pod network has to enforce the policies."
        yield Finding("networkPolicy needs networking.podNetwork: flannel", remedy, ("addons", "networkPolicy"))
    elif explicit is None and cluster.network_policy and len(cluster.nodes) > _MANY_NODES:
        problem = "every node watches every pod to enforce network policies, which is a high load at this size"
        remedy = "Write addons.networkPolicy: false, or true to accept the load."
        yield Finding(problem, remedy, ("addons", "networkPolicy"), Kind.CLUSTER_SIZE, "network-policy-load")
    if cluster.network_policy:
        yield from _check_memory(cluster)


def _check_memory(cluster: Cluster) -> Iterator[Finding]:
    """Warn if a node reserves too little memory for the pods for which the cluster has room."""
    nodes = (*cluster.control_planes, *cluster.workers)
    pods = min(len(nodes) * cluster.max_pods, sizing.TESTED_PODS)
    needed_mib = sizing.reserved_memory_for(pods)
    if needed_mib == sizing.reserved_memory_for(0):
        return
    default = f"{sizing.reserved_memory(cluster)}Mi"
    for config, name in {node.kubelet_config: node.name for node in reversed(nodes)}.items():
        match json.loads(config or "{}"):
            case {"kubeReserved": {"memory": str(quantity)}}:
                reserved = quantity
            case _:  # the kubelet itself refuses values of other types, later in the build
                reserved = default
        if to_bytes(reserved) < needed_mib << 20:
            problem = (
                f"every node keeps all pods in memory to enforce network policies, and there is room for {pods:,} pods."
                f" That needs a reservation of {needed_mib}Mi, but {name} reserves {reserved}"
            )
            remedy = f"Add kubeReserved: {{memory: {needed_mib}Mi}} to kubelet.config, or lower kubelet.maxPods."
            yield Finding(problem, remedy, ("kubelet",), Kind.CLUSTER_SIZE, "network-policy-memory")
            return
