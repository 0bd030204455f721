"""Check that the machines of a cluster file can reach each other, and the servers that the file names."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network
from itertools import groupby
from operator import attrgetter
from typing import Final, NamedTuple

from nodebake.builder.clusterfile import free_ranges
from nodebake.builder.clusterfile.locations import Document
from nodebake.builder.clusterfile.schema import ClusterFile, NodeEntry, Pool
from nodebake.builder.model import servers
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.model.findings import Finding, Loc
from nodebake.builder.model.servers import Server
from nodebake.builder.util.warning_kinds import Kind
from nodebake.protocol.machine import netplan, ports

Host = IPv4Address | str
LOCALHOST: Final = "localhost"  # resolved without a name server
_ENDPOINT: Final = "controlPlaneEndpoint"


class Machine(NamedTuple):
    """A machine, the entry of the cluster file that describes it, and the place of that entry."""

    node: Node
    loc: Loc
    entry: NodeEntry | Pool


def first_of_each_entry(machines: Iterable[Machine]) -> list[Machine]:
    """Return one machine of each entry: the machines of a pool have the same networks."""
    return [next(group) for _, group in groupby(machines, key=attrgetter("loc"))]


def findings(spec: ClusterFile, document: Document, cluster: Cluster, machines: Sequence[Machine]) -> Iterator[Finding]:
    """Yield everything that cannot be reached. The cluster file must have no other errors."""
    samples = first_of_each_entry(machines)
    yield from _find_unreachable_machines(spec, samples)
    names = {address.ip: machine.node.name for machine in machines for address in machine.node.interface_addresses}
    entries = {machine.node.name: machine.loc for machine in samples}
    for server in (*_api_addresses(cluster), *servers.of_cluster(cluster)):
        hosts = [_host(address) for address in server.addresses]
        if server.may_be_inside and any(_cluster_network(spec, host) for host in hosts):
            continue
        clients: dict[Loc, list[Node]] = {} if server.clients else {server.loc: []}  # by the place of their setting
        for node in (node for node in server.clients if node.name in entries):
            own = (*entries[node.name], *server.loc)
            clients.setdefault(own if document.contains(*own) else server.loc, []).append(node)
        for loc, nodes in clients.items():
            placed = server._replace(loc=loc, clients=nodes)
            if finding := _find_misplaced(spec, names, placed, hosts[-1]) or _find_unreachable(placed, hosts):
                yield finding


def _find_unreachable_machines(spec: ClusterFile, machines: Sequence[Machine]) -> Iterator[Finding]:
    """Find machines that need each other but cannot reach each other."""
    networks = Counter(_network(machine) for machine in machines)
    if len(networks) < 2:
        return
    if spec.networking.flannel_backend == "host-gw" and spec.networking.pod_network == "flannel":
        problem = f"host-gw needs all machines in one network, but they are in {len(networks)}"
        yield Finding(problem, "Write flannelBackend: vxlan.", ("networking", "flannelBackend"))
    # Machines with the same role, network and gateway are equally reachable. Comparing all pairs would take minutes.
    peers: dict[object, Node] = {}
    for machine in sorted(machines, key=lambda machine: machine.node.role != "control-plane"):
        peers.setdefault((machine.node.role, _network(machine), machine.node.network.gateway), machine.node)
    # Report the machines in the smallest networks first, and not the other machines that cannot reach them.
    isolated: set[str] = set()
    by_network = sorted(machines, key=lambda machine: networks[_network(machine)])
    for machine in sorted(by_network, key=lambda machine: machine.node.role == "control-plane"):
        node = machine.node
        if node.network.gateway:
            continue
        for peer in peers.values():
            if peer.name not in isolated and _must_connect(spec, node, peer) and not _reaches(node, peer.address):
                isolated.add(node.name)
                problem = f"{node.name} cannot reach {peer.name} at {peer.address}: {node.name} has no gateway"
                remedy = f"Give {node.name} a gateway in its own subnet, or an extra network in {peer.name}'s."
                yield Finding(problem, remedy, machine.loc)
                break


def _network(machine: Machine) -> IPv4Network:
    return machine.node.network.addresses[0].network


def _must_connect(spec: ClusterFile, node: Node, peer: Node) -> bool:
    roles = {node.role, peer.role}
    return (
        "control-plane" in roles
        or roles == {"worker", "load-balancer"}
        or (node.runs_etcd and peer.runs_etcd)
        or (node.runs_kubelet and peer.runs_kubelet and spec.networking.pod_network == "flannel")
    )


def _api_addresses(cluster: Cluster) -> Iterator[Server]:
    workers = cluster.with_role("worker")
    if endpoint := cluster.control_plane_endpoint:
        # With Nodebake's load balancers, only clients outside the cluster use the endpoint.
        clients = workers if cluster.load_balancer == "external" else ()
        yield Server(_ENDPOINT, ports.API, [endpoint.host], ("kubernetes", _ENDPOINT), clients)
    if cluster.load_balancer == "nodes" and cluster.vip:
        yield Server("virtualIP", ports.API, [str(cluster.vip)], ("kubernetes", "virtualIP"), workers)


def _host(address: str) -> Host:
    name, _ = servers.host_and_port(address)
    with suppress(ValueError):
        return IPv4Address(name)
    return name


def _cluster_network(spec: ClusterFile, host: Host) -> str | None:
    """Return the key of the network inside the cluster that contains an address."""
    networks = free_ranges.inside(spec)
    return next((key for key in networks if isinstance(host, IPv4Address) and host in networks[key]), None)


def _find_misplaced(spec: ClusterFile, names: Mapping[IPv4Address, str], server: Server, host: Host) -> Finding | None:
    """Return why the server cannot have this address, wherever the machines are.

    Args:
        names: Address -> name of the machine that has it.
    """
    if isinstance(host, str):
        return None
    loc = server.loc
    title = f"the {server.kind} {host}"
    if key := _cluster_network(spec, host):
        loop = ". CoreDNS would forward to itself" if server.kind == "dnsUpstream" else ""
        problem = f"{title} is in {key} {free_ranges.inside(spec)[key]}, which the cluster routes itself{loop}"
        return Finding(problem, f"{free_ranges.remedy(spec, key, host)} Or use a server outside that range.", loc)
    for network in {address.network for node in server.clients for address in node.interface_addresses}:
        if host in (network[0], network[-1]):
            problem = f"{title} is the network or broadcast address of {network}"
            return Finding(problem, f"Use one of {network[1]} to {network[-2]}.", loc)
    if host in names and not server.may_be_inside and server.kind != _ENDPOINT:
        problem = f"{title} is {names[host]} of this cluster, where Nodebake installs no such server"
        return Finding(
            problem, "Use a server outside the cluster, or install one there.", loc, Kind.UNREACHABLE_SERVER, str(host)
        )
    return None


def _find_unreachable(server: Server, hosts: Sequence[Host]) -> Finding | None:
    """Return the first machine that can reach none of the server's hosts."""
    cut_off = [node for node in server.clients if not any(_reaches(node, host) for host in hosts)]
    if not cut_off:
        return None
    name = cut_off[0].name
    host = hosts[-1]
    missing = "gateway"
    remedy = f"Add a gateway, or use an address in {cut_off[0].network.addresses[0].network}."
    if isinstance(host, str):
        missing = "nameservers"
        remedy = "Add nameservers: to machineNetwork, or use an address instead of the name."
    problem = f"{name} cannot reach the {server.kind} {host}: {name} has no {missing}"
    fatal = server.fatal == "one" or (server.fatal == "all" and len(cut_off) == len(server.clients))
    return Finding(problem, remedy, server.loc, None if fatal else Kind.UNREACHABLE_SERVER, str(host))


def _reaches(node: Node, host: Host) -> bool:
    """Return whether a machine can reach an address, or resolve a name."""
    devices = netplan.devices(node.network.netplan).values()
    if any(netplan.is_on(device, "dhcp4") for device in devices):
        return True  # only the DHCP server knows
    if isinstance(host, str):
        needs_no_dns = host == LOCALHOST or ":" in host  # an IPv6 address
        return needs_no_dns or bool(node.network.nameservers) or any("nameservers" in device for device in devices)
    if host.is_loopback or node.address_near(host):
        return True
    destinations = [route.to for route in node.network.routes]
    for device in devices:
        for text in (*device.get("addresses", ()), *(route.get("to") for route in device.get("routes", ()))):
            with suppress(ValueError):  # IPv6, or a mistake that netplan reports
                destinations.append(IPv4Network("0.0.0.0/0" if text == "default" else str(text), strict=False))
    return node.network.gateway is not None or any(host in destination for destination in destinations)
