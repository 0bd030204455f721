"""Find this machine's place in the network: its address, its peers and its part of the pod network."""

from __future__ import annotations

import re
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Interface, IPv4Network

from nodebake.protocol import paths
from nodebake.protocol.machine.daemons import ETCD_PEER_PORT

from ...host import identity
from ...host.system import System
from ...kube import api_servers
from . import kernel
from .kernel import KernelRoute

BRIDGE = "cni0"  # connects this machine's pods
TUNNEL = "flannel.1"  # exists with flannel's backend vxlan


@dataclass(frozen=True)
class PodNetwork:
    """The pod network, as flanneld has set it up.

    Attributes:
        network: The addresses of all pods.
        gateway: The address of BRIDGE, with the subnet of this machine's pods.
        remote: The routes to the pods of other machines.
        has_tunnel: True if packets to other machines' pods travel through TUNNEL.
    """

    network: IPv4Network
    gateway: IPv4Interface
    remote: list[KernelRoute]
    has_tunnel: bool


@dataclass(frozen=True)
class Topology:
    """This machine's place in the network.

    Attributes:
        node: The machine's name.
        role: The machine's role.
        link: The route to the subnet of this machine's address, or None.
        control_planes: The addresses of the other control planes.
        etcd_members: The addresses of the other etcd members, if this machine is a member.
        routes: All routes of the main table.
        pods: None without flannel, and before flanneld's first start.
    """

    node: str
    role: str
    link: KernelRoute | None
    control_planes: list[IPv4Address]
    etcd_members: list[IPv4Address]
    routes: list[KernelRoute]
    pods: PodNetwork | None


def read(system: System) -> Topology | None:
    """Return the topology. None if the node files name no address that a network card of this machine has."""
    variables = identity.environment(system)
    try:
        address = IPv4Address(variables.get("NODE_IP", ""))
        if address.is_loopback or kernel.interface_to(address) != kernel.LOOPBACK:
            return None
        servers = [IPv4Address(server.host) for server in api_servers.listed(system.text(paths.API_SERVERS) or "")]
        hosts = re.findall(rf"https://([\d.]+):{ETCD_PEER_PORT}", system.text(paths.ETCD_ROSTER) or "")
        members = list(map(IPv4Address, hosts))
        routes = kernel.main_routes(system)
        pods = _pod_network(system, routes)
    except (OSError, ValueError):
        return None
    links = [route for route in routes if address in route.network and not route.has_gateway]
    return Topology(
        node=variables.get("NODE_NAME", ""),
        role=variables.get("ROLE", ""),
        link=max(links, key=lambda route: route.network.prefixlen, default=None),
        control_planes=[server for server in servers if server != address],
        etcd_members=[member for member in members if member != address],
        routes=routes,
        pods=pods,
    )


def _pod_network(system: System, routes: list[KernelRoute]) -> PodNetwork | None:
    variables = dict(re.findall(r"^FLANNEL_(\w+)=(.*)$", system.text(paths.FLANNEL_SUBNET) or "", re.MULTILINE))
    if not {"NETWORK", "SUBNET"} <= variables.keys():
        return None
    network = IPv4Network(variables["NETWORK"])
    gateway = IPv4Interface(variables["SUBNET"])
    remote = []
    for route in routes:
        is_pod_subnet = route.network.prefixlen == gateway.network.prefixlen and route.network.subnet_of(network)
        if is_pod_subnet and route.has_gateway and route.network != gateway.network:
            remote.append(route)
    return PodNetwork(network, gateway, remote, has_tunnel=bool(system.exists(f"/sys/class/net/{TUNNEL}")))
