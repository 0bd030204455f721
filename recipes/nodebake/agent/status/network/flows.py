"""List the connections that the cluster needs at this machine. The runbook has the same list for operators."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator
from ipaddress import IPv4Address, IPv4Network
from typing import NamedTuple

from nodebake.protocol import daemons, paths, ports

from ...host.system import System
from . import kernel
from .rules import Hook, IpProtocol, Packet
from .topology import BRIDGE, TUNNEL, PodNetwork, Topology

DNS_PORT = 53
_READINESS_PORT = 8181  # of CoreDNS; stands for the ports of all pods
_EVERYWHERE = IPv4Network("0.0.0.0/0")


class Permission(NamedTuple):
    """The packets that a firewall rule should accept. None stands for any value."""

    source: IPv4Network | None = None
    destination: IPv4Network | None = None
    protocol: IpProtocol | None = None
    port: int | None = None


class Flow(NamedTuple):
    """A connection that the cluster needs.

    Attributes:
        title: The connection's name for operators.
        packet: The first packet of such a connection, or its answer.
        permission: The rule that allows all such connections.
    """

    title: str
    packet: Packet
    permission: Permission


def required(system: System, topology: Topology, unit_names: Collection[str]) -> list[Flow]:
    """Return the connections that the units of this machine need. Their number does not grow with the cluster."""
    flows = list(_between_machines(system, topology, unit_names))
    if topology.pods:
        flows += _between_pods(topology.pods)
        flows += _between_pods_and_machines(topology, topology.pods)
    return flows


def _between_machines(system: System, topology: Topology, unit_names: Collection[str]) -> Iterator[Flow]:
    # Without a known sender, a port counts as closed only if the firewall closes it for all senders.
    anybody: list[IPv4Address | None] = [None] if _has_other_machines(system, topology) else []
    peers = topology.control_planes or anybody
    has_tunnel = topology.pods is not None and topology.pods.has_tunnel
    is_balancer = topology.role == "load-balancer"
    is_control_plane = topology.role == "control-plane"
    has_etcd = "etcd.service" in unit_names
    members = _other_members(system, topology)
    own_address = None if is_balancer else topology.address  # clients of a load balancer use the virtual IP
    for is_needed, port, senders in (
        ("kubelet.service" in unit_names, ports.KUBELET, topology.control_planes),
        (has_tunnel, ports.VXLAN, peers),
        (is_control_plane, ports.API, peers),
        (is_control_plane, ports.CONTENT, peers),
        (is_balancer, ports.API, anybody),
        (has_etcd, ports.ETCD_CLIENTS, topology.control_planes),
        (has_etcd, ports.ETCD_PEERS, members),
        (has_etcd, ports.ETCD_STATE, members),
        ("nodebake-time.service" in unit_names, ports.NTP, anybody),
        ("api-vip.service" in unit_names, ports.VRRP, _other_holders(system)),
    ):
        protocol = IpProtocol[port.protocol]
        for sender in senders if is_needed else ():
            packet = Packet(Hook.INPUT, protocol, port.number, sender, own_address, _interface_to(topology, sender))
            permission = Permission(source=_subnet_of(topology, sender), protocol=protocol, port=port.number)
            yield Flow(f"{port} from other machines (for {port.purpose})", packet, permission)
    for is_needed, port, receivers in (
        (is_control_plane, ports.KUBELET, peers),
        (has_tunnel, ports.VXLAN, peers),
        (True, ports.CONTENT, topology.control_planes),
        (has_etcd, ports.ETCD_PEERS, members),
        (has_etcd, ports.ETCD_STATE, members),
    ):
        protocol = IpProtocol[port.protocol]
        for peer in receivers if is_needed else ():
            interface = _interface_to(topology, peer)
            packet = Packet(Hook.OUTPUT, protocol, port.number, topology.address, peer, outgoing=interface)
            permission = Permission(destination=_subnet_of(topology, peer), protocol=protocol, port=port.number)
            yield Flow(f"{port} to other machines (for {port.purpose})", packet, permission)


def _between_pods(pods: PodNetwork) -> Iterator[Flow]:
    title = "packets between pods (for DNS and Services)"
    local = pods.gateway.ip + 1
    query = Packet(Hook.FORWARD, IpProtocol.UDP, DNS_PORT, local, local + 1, BRIDGE, BRIDGE)
    yield Flow(title, query, Permission(source=pods.network))
    for route in pods.remote[:1]:
        remote = route.network[2]
        outgoing = Packet(Hook.FORWARD, IpProtocol.UDP, DNS_PORT, local, remote, BRIDGE, route.interface)
        incoming = Packet(Hook.FORWARD, IpProtocol.UDP, DNS_PORT, remote, local, route.interface, BRIDGE)
        yield Flow(title, outgoing, Permission(source=pods.network))
        yield Flow(title, incoming, Permission(destination=pods.network))


def _between_pods_and_machines(topology: Topology, pods: PodNetwork) -> Iterator[Flow]:
    tcp = IpProtocol.TCP
    pod = pods.gateway.ip + 1
    probe = Packet(Hook.OUTPUT, tcp, _READINESS_PORT, pods.gateway.ip, pod, outgoing=BRIDGE)
    yield Flow("packets to this machine's pods (for their probes)", probe, Permission(destination=pods.network))
    for server in topology.control_planes:
        interface = kernel.interface_to(server)
        request = Packet(Hook.FORWARD, tcp, daemons.API_PORT, pod, server, BRIDGE, interface, is_translated=True)
        yield Flow("packets from pods to the API servers", request, Permission(source=pods.network))
        answer = Packet(Hook.FORWARD, tcp, None, server, pod, interface, BRIDGE, is_translated=True, is_answer=True)
        yield Flow("answers of the API servers to pods", answer, Permission(destination=pods.network))
    if topology.role != "control-plane":
        return
    request = Packet(Hook.INPUT, tcp, daemons.API_PORT, pod, topology.address, BRIDGE, is_translated=True)
    permission = Permission(source=pods.network, protocol=tcp, port=daemons.API_PORT)
    yield Flow(f"TCP port {daemons.API_PORT} from pods (for the API server)", request, permission)


def _interface_to(topology: Topology, peer: IPv4Address | None) -> str | None:
    if peer is not None:
        return kernel.interface_to(peer)
    # A machine with several network cards may reach an unknown peer through any of them.
    cards = {route.interface for route in topology.routes} - {BRIDGE, TUNNEL}
    return cards.pop() if len(cards) == 1 else None


def _subnet_of(topology: Topology, peer: IPv4Address | None) -> IPv4Network:
    if topology.link and (peer is None or peer in topology.link.network):
        return topology.link.network
    return _EVERYWHERE if peer is None else IPv4Network(peer)


def _has_other_machines(system: System, topology: Topology) -> bool:
    if topology.control_planes:
        return True
    try:  # a closed port keeps the other machines from joining, so the routes to their pods do not exist
        return len(json.loads(system.text(paths.CONTENT_USERS) or "")["nodes"]) > 1
    except (ValueError, LookupError, TypeError):
        return False


def _other_members(system: System, topology: Topology) -> list[IPv4Address]:
    hosts = re.findall(rf"https://([\d.]+):{daemons.ETCD_PEER_PORT}", system.text(paths.ETCD_ROSTER) or "")
    return [member for member in map(IPv4Address, hosts) if member != topology.address]


def _other_holders(system: System) -> list[IPv4Address]:
    """Return the other machines that can hold the virtual IP."""
    peers = re.search(r"unicast_peer \{([^}]*)\}", system.text(paths.KEEPALIVED_CONFIG) or "")
    return list(map(IPv4Address, peers[1].split())) if peers else []
