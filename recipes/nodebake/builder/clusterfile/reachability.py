"""Check that the machines of a cluster file can reach each other, and the servers that the file names."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network
from itertools import groupby
from operator import attrgetter
from typing import Final, Literal, NamedTuple
from urllib.parse import urlsplit

from nodebake.builder.clusterfile.schema import ClusterFile, NodeEntry, Pool
from nodebake.builder.model.cluster import Node
from nodebake.builder.model.findings import Finding, Loc
from nodebake.builder.util.warning_kinds import Kind
from nodebake.protocol.machine import netplan

Host = IPv4Address | str
LOCALHOST: Final = "localhost"  # resolved without a name server


class Machine(NamedTuple):
    """A machine, the entry of the cluster file that describes it, and the place of that entry."""

    node: Node
    loc: Loc
    entry: NodeEntry | Pool


class _Server(NamedTuple):
    """A server that machines need.

    Attributes:
        hosts: One of them is enough.
        fatal: How many of the machines must be unable to reach the server for an error instead of a warning.
    """

    kind: str
    hosts: Sequence[Host]
    loc: Loc
    machines: Sequence[Machine]
    fatal: Literal["one", "all", "never"] = "one"


def first_of_each_entry(machines: Iterable[Machine]) -> list[Machine]:
    """Return one machine of each entry: the machines of a pool have the same networks."""
    return [next(group) for _, group in groupby(machines, key=attrgetter("loc"))]


def findings(spec: ClusterFile, machines: Sequence[Machine]) -> Iterator[Finding]:
    """Yield everything that cannot be reached. The cluster file must have no other errors."""
    samples = first_of_each_entry(machines)
    yield from _find_unreachable_machines(spec, samples)
    names = {address.ip: machine.node.name for machine in machines for address in machine.node.interface_addresses}
    for server in _servers(spec, samples):
        if finding := _find_misplaced(spec, names, server) or _find_unreachable(server):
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


def _servers(spec: ClusterFile, machines: Sequence[Machine]) -> Iterator[_Server]:
    workers = [machine for machine in machines if machine.node.role == "worker"]
    kubelets = [machine for machine in machines if machine.node.runs_kubelet]
    if endpoint := spec.kubernetes.control_plane_endpoint:
        # With Nodebake's load balancers, only clients outside the cluster use the endpoint.
        clients = workers if spec.kubernetes.load_balancer == "external" else []
        yield _Server("controlPlaneEndpoint", [_host(endpoint.host)], ("kubernetes", "controlPlaneEndpoint"), clients)
    if spec.kubernetes.load_balancer == "nodes" and spec.kubernetes.virtual_ip:
        yield _Server("virtualIP", [spec.kubernetes.virtual_ip], ("kubernetes", "virtualIP"), workers)
    for at, host in enumerate(spec.machine_network.ntp):
        yield _Server("time server", [_host(host)], ("machineNetwork", "ntp", at), machines)
    if spec.media.payload_server:
        thin = [machine for machine in machines if machine.node.media == "thin"]
        yield _Server("payload server", [_host(spec.media.payload_server)], ("media", "payloadServer"), thin)
    if (target := spec.kubernetes.etcd.backup_target) and (location := target.url or target.nfs):
        uploaders = [machine for machine in machines if machine.node.role in ("control-plane", "etcd")]
        place = ("kubernetes", "etcd", "backupTarget", "url" if target.url else "nfs")
        yield _Server("backup target", [_host(location)], place, uploaders)
    users: dict[Loc, list[Machine]] = {}  # machines by the place of their name servers
    for machine in machines:
        owner: Loc = () if machine.entry.machine_network.nameservers is None else machine.loc
        users.setdefault((*owner, "machineNetwork", "nameservers"), []).append(machine)
    for loc, group in users.items():
        for at, address in enumerate(group[0].node.network.nameservers):
            yield _Server("DNS server", [address], (*loc, at), group)
    if syslog := spec.monitoring.syslog:
        yield _Server("log collector", [_host(syslog.server.host)], ("monitoring", "syslog", "server"), machines)
    for at, upstream in enumerate(spec.networking.dns_upstream):
        yield _Server("dnsUpstream", [_host(upstream)], ("networking", "dnsUpstream", at), kubelets, "all")
    for at, registry in enumerate(spec.registries):
        hosts = [_host(url) for url in (registry.host, *registry.mirrors)]
        if not any(_cluster_network(spec, host) for host in hosts):  # a registry may run in the cluster itself
            yield _Server("registry", hosts, ("registries", at, "host"), kubelets, "never")


def _host(text: str) -> Host:
    """Return the host of a URL, of host:port or of a host."""
    name = urlsplit(text if "://" in text else f"//{text}").hostname or ""
    return IPv4Address(name) if re.fullmatch("[0-9.]+", name) else name


def _cluster_network(spec: ClusterFile, host: Host) -> str | None:
    """Return the network inside the cluster that contains an address."""
    for key, network in (("podSubnet", spec.networking.pod_subnet), ("serviceSubnet", spec.networking.service_subnet)):
        if isinstance(host, IPv4Address) and host in network:
            return f"{key} {network}"
    return None


def _find_misplaced(spec: ClusterFile, names: Mapping[IPv4Address, str], server: _Server) -> Finding | None:
    """Return why the server cannot have this address, wherever the machines are.

    Args:
        names: Address -> name of the machine that has it.
    """
    host = server.hosts[0]
    loc = server.loc
    title = f"the {server.kind} {host}"
    if network_name := _cluster_network(spec, host):
        loop = ". CoreDNS would forward to itself" if server.kind == "dnsUpstream" else ""
        problem = f"{title} is in {network_name}, which exists only inside the running cluster{loop}"
        return Finding(problem, "Use a server outside the cluster.", loc)
    for network in {address.network for machine in server.machines for address in machine.node.interface_addresses}:
        if host in (network[0], network[-1]):
            problem = f"{title} is the network or broadcast address of {network}"
            return Finding(problem, f"Use one of {network[1]} to {network[-2]}.", loc)
    if isinstance(host, str) or server.kind in ("controlPlaneEndpoint", "registry"):  # these may be in the cluster
        return None
    if host in names:
        problem = f"{title} is {names[host]} of this cluster, where Nodebake installs no such server"
        return Finding(
            problem, "Use a server outside the cluster, or install one there.", loc, Kind.UNREACHABLE_SERVER, str(host)
        )
    return None


def _find_unreachable(server: _Server) -> Finding | None:
    """Return the first machine that can reach none of the server's hosts."""
    cut_off = [machine for machine in server.machines if not any(_reaches(machine.node, host) for host in server.hosts)]
    if not cut_off:
        return None
    name = cut_off[0].node.name
    host = server.hosts[0]
    missing = "gateway"
    remedy = f"Add a gateway, or use an address in {_network(cut_off[0])}."
    if isinstance(host, str):
        missing = "nameservers"
        remedy = "Add nameservers: to machineNetwork, or use an address instead of the name."
    problem = f"{name} cannot reach the {server.kind} {host}: {name} has no {missing}"
    fatal = server.fatal == "one" or (server.fatal == "all" and len(cut_off) == len(server.machines))
    return Finding(problem, remedy, server.loc, None if fatal else Kind.UNREACHABLE_SERVER, str(host))


def _reaches(node: Node, host: Host) -> bool:
    """Return whether a machine can reach an address, or resolve a name."""
    devices = netplan.devices(node.network.netplan).values()
    if any(netplan.is_on(device, "dhcp4") for device in devices):
        return True  # only the DHCP server knows
    if isinstance(host, str):
        return host == LOCALHOST or bool(node.network.nameservers) or any("nameservers" in device for device in devices)
    if node.address_near(host):
        return True
    destinations = [route.to for route in node.network.routes]
    for device in devices:
        for text in (*device.get("addresses", ()), *(route.get("to") for route in device.get("routes", ()))):
            with suppress(ValueError):  # IPv6, or a mistake that netplan reports
                destinations.append(IPv4Network("0.0.0.0/0" if text == "default" else str(text), strict=False))
    return node.network.gateway is not None or any(host in destination for destination in destinations)
