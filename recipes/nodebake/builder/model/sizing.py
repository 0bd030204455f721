"""Calculate settings and loads from the number of nodes.

The templates in overlays/ take their values from this module.

Settings of daemons change only at the steps of cluster.SCALES, so that adding one worker restarts no daemon. Other
values, such as loads, follow the exact number of nodes.

Sources are cited by these short names:

- kube-up: kubernetes/kubernetes, cluster/gce (config-common.sh and gci/configure-kubeapiserver.sh). Kubernetes' own
  scalability tests created their clusters with it.
- KEP-589: Kubernetes' "Efficient Node Heartbeats"
"""

from dataclasses import dataclass
from math import ceil

from nodebake.builder.model.cluster import SCALES, Cluster

TESTED_PODS = 150_000  # kubernetes.io/docs/setup/best-practices/cluster-large
NODE_OBJECT = 15_000  # bytes of a Node object with many images and volumes (KEP-589); most are smaller


@dataclass(frozen=True, slots=True)
class Sizing:
    """Settings of daemons for clusters with up to `workers` workers. Times are in seconds unless noted."""

    workers: int
    max_requests_inflight: int  # this limit and the next hold for each API server, so that one can carry the full load
    max_mutating_requests_inflight: int
    probes: tuple[int, int]  # interval of a worker's balancer for probing an API server: while up, while down

    # These are the same for every size. Those without a reason here are upstream's defaults.
    balancer_probes: tuple[int, int] = (2, 1)  # like probes, on the few machines with the role load-balancer
    client_qps: int = 200  # controller-manager and scheduler. Like the burst, above the tests with 5,000 nodes
    client_burst: int = 400
    etcd_quota: int = 8 << 30  # bytes; etcd's recommended maximum
    etcd_compaction: int = 300  # interval at which the API servers compact etcd
    etcd_retention: int = 8  # hours; etcd compacts itself while no API server runs
    lease_duration: int = 40  # the kubelet renews its lease four times in this period
    status_report: int = 300  # interval at which an unchanged Node status is written
    conntrack_per_core: int = 32_768
    conntrack_min: int = 131_072


SIZES = {
    size.workers: size
    for size in (
        Sizing(100, max_requests_inflight=400, max_mutating_requests_inflight=200, probes=(2, 1)),
        Sizing(1_000, max_requests_inflight=1_500, max_mutating_requests_inflight=500, probes=(10, 5)),
        Sizing(5_000, max_requests_inflight=3_000, max_mutating_requests_inflight=1_000, probes=(30, 5)),
    )
}
_LARGEST = SIZES[SCALES[-1]]


def for_cluster(cluster: Cluster) -> Sizing:
    return SIZES[cluster.scale]


# ---- memory that the kubelet reserves


_TYPICAL_PODS_PER_NODE = TESTED_PODS // SCALES[-1]


def reserved_memory(cluster: Cluster) -> int:
    """Return the default of kubeReserved.memory in MiB.

    It assumes the typical number of pods per node. With full nodes, 101 workers would reserve memory for 100,000 pods.
    """
    pods = cluster.scale * min(cluster.max_pods, _TYPICAL_PODS_PER_NODE)
    return reserved_memory_for(pods if cluster.network_policy else 0)


def reserved_memory_for(pods: int) -> int:
    """Return kubeReserved.memory in MiB for a node that enforces network policies in a cluster with this many pods.

    kube-network-policies v0.8 keeps all pods in memory, and took 1,805 MiB for 150,000 pods. The result is rounded down
    to a step, so that small clusters reserve nothing extra.
    """
    return 256 + 192 * (pods // 15_000)


# ---- loads, calculated


def watch_events(nodes: int) -> float:
    """Return the watch events per second that all API servers send together in an idle cluster.

    This assumes that every node watches all Node objects, as flanneld does.
    """
    return nodes * nodes / _LARGEST.status_report


def watch_bytes(nodes: int) -> float:
    """Return watch_events() in bytes per second, for Node objects of NODE_OBJECT bytes."""
    return watch_events(nodes) * NODE_OBJECT


def pod_prefix(nodes: int, mask: int) -> int:
    """Return the longest prefix length of a podSubnet that has room for one subnet per node.

    Args:
        nodes: Number of machines with a kubelet.
        mask: Prefix length of one node's subnet.
    """
    return mask - (nodes - 1).bit_length()


# ---- CoreDNS: a cluster object and not part of a payload, so the values follow the exact number of nodes


def dns_replicas(nodes: int) -> int:
    """Return one replica per 16 nodes (kube-up, addons/dns-horizontal-autoscaler), and at least two if possible."""
    return max(min(nodes, 2), ceil(nodes / 16))


def dns_memory(pods: int) -> int:
    """Return the memory limit of each replica in MiB: dns_estimate() plus a third, and at least 170."""
    return max(170, ceil(dns_estimate(pods) * 4 / 3 / 10) * 10)


def dns_estimate(pods: int) -> int:
    """Return the estimated memory of each replica in MiB, including its cache.

    The formula is from coredns/deployment, Scaling_CoreDNS.md. The result changes only every 10,000 pods, because each
    change restarts CoreDNS.

    Args:
        pods: Number of Pods and Services.
    """
    return max(70, 54 + 10 * ceil(pods / 10_000))


# ---- payloads, which machines with thin media download from one server


BANDWIDTH = 117_500_000  # bytes of payload per second at 1 Gbit/s; Ethernet, IP and TCP headers take the other 6 %
AT_ONCE = 100  # up to this number, all machines begin to download at once
_LONGEST_SPREAD = 900  # seconds; limited because a machine that is replaced later waits just as long


def spread_count(machines: int) -> int:
    """Return the number of machines for which the start of downloads is spread, or 0 if all can begin at once.

    The result is rounded up to AT_ONCE times a power of two. Adding a machine therefore seldom changes the artifacts of
    the others.
    """
    return 0 if machines <= AT_ONCE else AT_ONCE << ((machines - 1) // AT_ONCE).bit_length()


def fetch_window_s(machines: int, size: int) -> int:
    """Return the period in seconds over which the start of downloads is spread.

    This is the time that a server needs to send the payload to all machines at 1 Gbit/s, but at most 15 minutes.

    Args:
        machines: Number of machines that download the payload.
        size: Bytes of the payload.
    """
    return min(round(spread_count(machines) * size / BANDWIDTH), _LONGEST_SPREAD)
