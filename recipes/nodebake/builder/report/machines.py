"""Arrange the machines for the drawing, and work out which failures the cluster survives."""

import math
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import NamedTuple

from nodebake.builder.model.cluster import Cluster, Network, Node, Role

ROLES: Mapping[Role, str] = {
    "load-balancer": "load balancer",
    "control-plane": "control plane",
    "etcd": "etcd machine",
    "worker": "worker",
}
_ZONE_LABEL = "topology.kubernetes.io/zone"
_MAX_WORKER_AREAS = 3  # networks, or zones of one network, that have only workers and are drawn separately


class Redundancy(NamedTuple):
    """The machines of one role that are not denied, and how many machines the Kubernetes API needs."""

    noun: str
    nodes: Sequence[Node]
    needed: int

    @property
    def spare(self) -> int:
        return max(len(self.nodes) - self.needed, 0)


class Outage(NamedTuple):
    """The loss of a zone or network. `remaining` has the number of machines for each result of redundancy()."""

    area: str
    remaining: Sequence[int]
    is_survived: bool


def grouped[Item, Key: Hashable](items: Iterable[Item], key: Callable[[Item], Key]) -> dict[Key, list[Item]]:
    """Return the items by key, in the order of their first appearance."""
    groups: dict[Key, list[Item]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return groups


def by_role(nodes: Iterable[Node]) -> dict[Role, list[Node]]:
    """Return the machines of each role that has any, in the order of ROLES."""
    groups = grouped(nodes, lambda node: node.role)
    return {role: groups[role] for role in ROLES if role in groups}


def without_denied(nodes: Iterable[Node]) -> list[Node]:
    return [node for node in nodes if not node.denied]


def zone_of(node: Node) -> str:
    """Return a title such as "Zone hall-1", or "" for a machine without the label."""
    zone = dict(node.labels).get(_ZONE_LABEL)
    return f"Zone {zone}" if zone else ""


def _network_of(node: Node) -> str:
    return f"Network {node.network.addresses[0].network}"


def drawing(cluster: Cluster) -> dict[str, dict[str, dict[Role, list[Node]]]]:
    """Return title of a network -> title of a zone -> role -> machines. Each machine appears once."""
    return {
        network: {zone: by_role(in_zone) for zone, in_zone in _areas(nodes, zone_of, "zones").items()}
        for network, nodes in _areas(cluster.nodes, _network_of, "networks").items()
    }


def _areas(nodes: Sequence[Node], title_of: Callable[[Node], str], noun: str) -> dict[str, list[Node]]:
    """Group machines by area. Many areas that have only workers are merged, because nobody reads a hundred boxes."""
    areas = grouped(nodes, title_of)
    of_workers = [title for title, members in areas.items() if title and set(by_role(members)) == {"worker"}]
    if len(of_workers) > _MAX_WORKER_AREAS:
        areas[f"{len(of_workers):,} {noun} with only workers"] = [
            node for title in of_workers for node in areas.pop(title)
        ]
    return areas


def attachments(nodes: Sequence[Node]) -> list[str]:
    """Describe the VLANs, bonds and further networks of these machines. Say how many have one, unless all do."""
    counts = Counter[str]()
    for node in nodes:
        texts = _link_texts(node.network)
        texts += [f"also {address.network}" for address in node.interface_addresses[1:]]
        if node.ipv6:
            texts.append(f"also {node.ipv6.subnet}")
        for network in node.extra_networks:
            subnets = [str(address.network) for address in network.addresses]
            texts.append(" ".join(["also", *subnets, *_link_texts(network)]))
        counts.update(set(texts))
    return [text if count == len(nodes) else f"{text} ({count:,})" for text, count in sorted(counts.items())]


def _link_texts(network: Network) -> list[str]:
    return [f"on {name}" for name in network.virtual_devices]


def dot_rows(count: int) -> list[int]:
    """Return the lengths of the rows of a wide rectangle with one dot for each machine."""
    width = 10 * math.ceil(math.sqrt(count) / 4)
    return [min(width, count - first) for first in range(0, count, width)]


def address_runs(nodes: Iterable[Node]) -> list[list[Node]]:
    """Sort machines by address, and split them where an address does not follow the previous one."""
    ordered = enumerate(sorted(nodes, key=lambda node: int(node.address)))
    runs = grouped(ordered, lambda pair: int(pair[1].address) - pair[0])
    return [[node for _, node in run] for run in runs.values()]


def inventory(cluster: Cluster) -> list[list[Node]]:
    """Return all machines as rows of a table. The machines of a pool share a row."""
    groups = grouped(cluster.nodes, lambda node: (node.pool or node.name, node.role, node.denied))
    return [run for nodes in groups.values() for run in address_runs(nodes)]


def redundancy(cluster: Cluster) -> list[Redundancy]:
    """Return what the API needs: first a majority of etcd's members, then one machine of each other role."""
    members = cluster.etcd_members
    others = by_role(node for node in cluster.nodes if node.role != "worker" and not node.runs_etcd)
    majority = len(members) // 2 + 1  # a denied machine is still a member of etcd
    quorum = Redundancy(ROLES[members[0].role], without_denied(members), majority)
    return [quorum, *(Redundancy(ROLES[role], without_denied(nodes), 1) for role, nodes in others.items())]


def outages(cluster: Cluster) -> list[Outage]:
    """Return the loss of each zone and network that has other machines than workers.

    Zones are left out unless all these machines have a zone: a machine without the label may stand in any zone.
    """
    tiers = redundancy(cluster)
    essential = [node for tier in tiers for node in tier.nodes]
    results = []
    for title_of in (zone_of, _network_of):
        areas = grouped(essential, title_of)
        if "" in areas:
            continue
        for area, lost in areas.items():
            remaining = [sum(node not in lost for node in tier.nodes) for tier in tiers]
            is_survived = all(count >= tier.needed for count, tier in zip(remaining, tiers, strict=True))
            results.append(Outage(area, remaining, is_survived))
    return results
