"""Check that the nodes can enforce network policies."""

from __future__ import annotations

from collections.abc import Iterator

from nodebake.builder.addons.addon import Declaration
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.findings import Finding

_MANY_NODES = 1_000


def findings(cluster: Cluster, declaration: Declaration) -> Iterator[Finding]:
    explicit = declaration.explicit.get("network_policy")
    if explicit and cluster.pod_network != "flannel":
        remedy = "Remove it: your own pod network has to enforce the policies."
        yield Finding("networkPolicy needs networking.podNetwork: flannel", remedy, ("addons", "networkPolicy"))
    elif explicit is None and cluster.network_policy and len(cluster.nodes) > _MANY_NODES:
        problem = "every node watches every pod to enforce network policies, which is a high load at this size"
        remedy = "Write addons.networkPolicy: false, or true to accept the load."
        yield Finding(problem, remedy, ("addons", "networkPolicy"), warning="network-policy-load")
