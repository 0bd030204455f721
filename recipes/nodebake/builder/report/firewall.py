"""List the connections that a cluster needs, as rules for a firewall request.

A role has a daemon if the role gets the daemon's tree of overlays/. Answers need no rules of their own.
"""

from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple

from nodebake.builder import addons
from nodebake.builder.model import servers
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.render.overlays import trees_of
from nodebake.builder.report.machines import ROLES, address_runs, by_role, grouped, without_denied
from nodebake.protocol.images.image_names import server_of
from nodebake.protocol.machine import ports
from nodebake.protocol.machine.ports import Port

_SSH = Port("TCP", 22, "SSH")
_PODS = "pods"
_VIRTUAL_IP = "virtual IP"
_ADMINISTRATORS = "administrators"


class Rule(NamedTuple):
    """Connections to one port. The ends are names of address_groups(), addresses, host names or people."""

    port: Port
    sources: Sequence[str]
    destinations: Sequence[str]


def address_groups(cluster: Cluster) -> dict[str, list[str]]:
    """Return name -> addresses, except of denied machines. Consecutive addresses are written as FIRST-LAST."""
    groups = {
        f"{ROLES[role]}s": [*map(address_range, address_runs(without_denied(nodes))), *_further_ranges(nodes)]
        for role, nodes in by_role(cluster.nodes).items()
    }
    if cluster.vip:
        groups[_VIRTUAL_IP] = [str(cluster.vip)]
    return {**groups, _PODS: cluster.pod_cidrs.split(",")}


def address_range(run: Sequence[Node]) -> str:
    """Return the addresses of one result of address_runs()."""
    return f"{run[0].address}-{run[-1].address}" if len(run) > 1 else str(run[0].address)


def inside(cluster: Cluster) -> Iterator[Rule]:
    """Yield the connections between the machines and pods of the cluster."""
    everybody, kubelets, planes, members, holders = (
        _with_tree(cluster, tree) for tree in ("common", "kubelet", "control-plane", "etcd", "virtual-address")
    )
    balancers = _groups_of(cluster.with_role("load-balancer"))
    yield Rule(ports.API, [*balancers, *kubelets, _PODS], planes)
    if balancers:
        yield Rule(ports.API, kubelets, [_VIRTUAL_IP])
    yield Rule(ports.CONTENT, [*everybody, _PODS] if cluster.public_images else everybody, planes)
    yield Rule(ports.KUBELET, planes, kubelets)
    if cluster.monitoring_namespace:
        yield Rule(ports.METRICS, [*kubelets, _PODS], everybody)
        if cluster.etcd == "external":
            yield Rule(ports.API._replace(purpose="checking Prometheus' token"), members, planes)
    yield Rule(ports.ETCD_CLIENTS, sorted({*planes, *members}), members)
    yield Rule(ports.ETCD_PEERS, members, members)
    yield Rule(ports.ETCD_STATE, members, members)
    if cluster.pod_network == "flannel" and cluster.flannel_backend == "vxlan":
        yield Rule(ports.VXLAN, kubelets, kubelets)
    elif cluster.pod_network == "flannel":
        yield Rule(Port("any", None, ports.VXLAN.purpose), [*kubelets, _PODS], [_PODS])
    if not cluster.ntp:
        yield Rule(ports.NTP, everybody, planes)
    if holders:
        yield Rule(ports.VRRP, holders, holders)
    for addon in addons.enabled(cluster):
        yield from (Rule(port, kubelets, kubelets) for port in addon.node_ports)
        yield from (Rule(port, [*kubelets, _PODS], kubelets) for port in addon.pod_ports)


def inbound(cluster: Cluster) -> Iterator[Rule]:
    """Yield the connections from outside."""
    planes = _groups_of(cluster.control_planes)
    yield Rule(ports.API, [_ADMINISTRATORS], [*planes, _VIRTUAL_IP] if cluster.vip else planes)
    if endpoint := cluster.control_plane_endpoint:
        yield Rule(ports.API._replace(number=endpoint.port), [_ADMINISTRATORS], [endpoint.host])
    if cluster.load_balancer == "external":
        yield Rule(ports.API, ["your load balancer"], planes)
    yield Rule(ports.CONTENT._replace(purpose="pushing images (optional)"), [_ADMINISTRATORS], planes)
    if any(user.ssh_authorized_keys for user in cluster.users):
        yield Rule(_SSH, [_ADMINISTRATORS], _groups_of(cluster.nodes))
    if addresses := list(map(str, cluster.service_addresses)):
        for addon in addons.enabled(cluster):
            yield from (Rule(port, ["clients"], addresses) for port in addon.service_ports)


def outbound(cluster: Cluster) -> Iterator[Rule]:
    """Yield the connections to the servers that the cluster file names."""
    if cluster.load_balancer == "external":
        yield _to_server(str(cluster.balancer_endpoint), ports.API, cluster.kubelets)
    for server in servers.of_cluster(cluster):
        if server.clients:
            yield from (_to_server(address, server.port, server.clients) for address in server.addresses)


def _further_ranges(nodes: Sequence[Node]) -> list[str]:
    """Return the machines' site addresses and IPv6 addresses."""
    site = sorted(node.site_address.ip for node in without_denied(nodes) if node.site_address)
    ipv6 = sorted(node.ipv6.address for node in without_denied(nodes) if node.ipv6)
    return _ranges(site) + _ranges(ipv6)


def _ranges(addresses: Sequence[IPv4Address | IPv6Address]) -> list[str]:
    offsets = {address: int(address) - index for index, address in enumerate(addresses)}
    runs = grouped(addresses, offsets.get).values()
    return [f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs]


def _groups_of(nodes: Sequence[Node]) -> list[str]:
    return [f"{ROLES[role]}s" for role in by_role(nodes)]


def _with_tree(cluster: Cluster, tree: str) -> list[str]:
    return [f"{ROLES[role]}s" for role in by_role(cluster.nodes) if tree in trees_of(cluster, role)]


def _to_server(address: str, default: Port, clients: Sequence[Node]) -> Rule:
    host, number = servers.host_and_port(address)
    return Rule(default._replace(number=number or default.number), _groups_of(clients), [server_of(host)])
