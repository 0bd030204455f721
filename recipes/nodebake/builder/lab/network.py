"""The lab's network switch: a bridge in the lab's network namespace, without an uplink.

The lab itself has an address in each of the machines' networks, which kubectl uses. If the machines are in several
networks, the lab also routes between them and owns their gateways' addresses.
"""

from ipaddress import IPv4Address, IPv4Network

from nodebake.builder.lab.host import LabError
from nodebake.builder.lab.namespaces import Namespaces
from nodebake.builder.model.cluster import Cluster, Link, Node

BRIDGE = "lab"


class Switch:
    def __init__(self, cluster: Cluster, namespaces: Namespaces) -> None:
        self._cluster = cluster
        self._namespaces = namespaces
        self._numbers = {node.name: number for number, node in enumerate(cluster.nodes)}
        self._mtu = str(max(1500, *(node.network.mtu or 0 for node in cluster.nodes)))
        self._networks = sorted({interface.network for node in cluster.nodes for interface in node.interface_addresses})
        is_router = len({node.network.addresses[0].network for node in cluster.nodes}) > 1
        self.addresses = {network: self._address_in(network, is_router) for network in self._networks}
        self._batch(
            f"link add {BRIDGE} type bridge mcast_snooping 0",
            *(f"address add {address}/{network.prefixlen} dev {BRIDGE}" for network, address in self.addresses.items()),
            f"link set {BRIDGE} mtu {self._mtu} up",
        )
        if is_router:
            namespaces.run(["sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward"])
        self._route_ipv6()

    def _route_ipv6(self) -> None:
        """Act as the IPv6 gateways if the nodes are in several networks. Otherwise the lab itself needs no IPv6."""
        networks = [node.ipv6 for node in self._cluster.nodes if node.ipv6]
        if len({network.subnet for network in networks}) > 1:
            script = f"cd /proc/sys/net/ipv6/conf && echo 0 >{BRIDGE}/disable_ipv6 && echo 1 >all/forwarding"
            self._namespaces.run(["sh", "-c", script])
            self._batch(
                *{f"address add {network.gateway} dev {BRIDGE} nodad" for network in networks if network.gateway},
                *{f"route add {network.subnet} dev {BRIDGE}" for network in networks},
            )

    def add(self, node: Node) -> None:
        """Give a machine its ports, even if the cluster file has got it later. Raise LabError if it does not fit."""
        for interface in node.interface_addresses:
            if interface.network not in self.addresses or interface.ip == self.addresses[interface.network]:
                reason = "uses it itself" if interface.network in self.addresses else "does not have its network"
                raise LabError(
                    f"cannot connect the address {interface.ip}: the running lab {reason}",
                    where=node.name,
                    remedy="choose another address, or start a new lab: doit lab:down, and then doit lab",
                )
        self._numbers.setdefault(node.name, len(self._numbers))
        self._cards(node)

    def create_cards(self, node: Node) -> str:
        """Create a container's network cards in a new network namespace, and return the namespace's name."""
        self.remove_cards(node)
        namespace = f"m{self._numbers[node.name]}"
        lines = [f"netns add {namespace}"]
        for link, port, mac in self._cards(node):
            peer = f"peer name {card_name(link)} address {mac} mtu {self._mtu} netns {namespace}"
            lines += [f"link add {port} mtu {self._mtu} type veth {peer}", f"link set {port} master {BRIDGE} up"]
        self._batch(*lines)
        return namespace

    def remove_cards(self, node: Node) -> None:
        """Remove a machine's cards and network namespace, with all addresses, routes and firewall rules in it."""
        for port in self._ports(node):
            # Delete each port by name. The kernel deletes the ports of a removed namespace only after some time.
            self._namespaces.run(["ip", "link", "delete", port], check=False)
        namespace = f"m{self._numbers[node.name]}"
        if self._namespaces.path(f"/run/netns/{namespace}").exists():
            self._batch(f"netns del {namespace}")

    def _ports(self, node: Node) -> list[str]:
        return [f"p{self._numbers[node.name]}n{number}" for number in range(len(node.network.links))]

    def _cards(self, node: Node) -> list[tuple[Link, str, str]]:
        """Return each card with its port on the switch and its MAC address. Raises LabError for other devices."""
        network = node.network
        if network.virtual_devices:
            raise LabError(
                "cannot connect this machine: the lab does not support bonds, bridges and VLANs",
                where=node.name,
                remedy="use a cluster file with a physical interface",
            )
        cards = []
        for number, (port, link) in enumerate(zip(self._ports(node), network.links, strict=True)):
            generated_mac = (b"\2\0" + (256 * self._numbers[node.name] + number).to_bytes(4, "big")).hex(":")
            cards.append((link, port, link.mac or generated_mac))
        return cards

    def _gateways(self) -> set[IPv4Address]:
        return {node.network.gateway for node in self._cluster.nodes if node.network.gateway is not None}

    def _address_in(self, network: IPv4Network, is_router: bool) -> IPv4Address:
        """Return the lab's own address in a network.

        This is the gateway's address if the lab routes between networks and this network has a gateway. Otherwise it is
        the highest address that the cluster file does not use. Raises LabError if there is no such address.
        """
        if is_router and (gateways := [gateway for gateway in self._gateways() if gateway in network]):
            return gateways[0]
        used = {str(address) for address in self._gateways()}
        used |= {str(address.ip) for node in self._cluster.nodes for address in node.interface_addresses}
        used |= {str(address) for node in self._cluster.nodes for address in node.network.nameservers}
        used |= {str(self._cluster.vip), *self._cluster.ntp, *self._cluster.dns_upstream}
        for number in range(network.num_addresses - 2, 0, -1):
            is_for_services = any(addresses.includes(network[number]) for addresses in self._cluster.service_addresses)
            if str(network[number]) not in used and not is_for_services:
                return network[number]
        raise LabError(
            f"cannot connect the lab to {network}: the cluster uses every address", remedy="use a larger network"
        )

    def _batch(self, *lines: str) -> None:
        self._namespaces.run(["ip", "-batch", "-"], stdin="".join(f"{line}\n" for line in lines))


def card_name(link: Link) -> str:
    """Return the name of a card on the machine.

    If the cluster file has a pattern (`e*`), this is "nic0", the card's identifier in the seed's network-config.
    cloud-init passes patterns on to netplan, but not to systemd-networkd.
    """
    return "nic0" if set("*?[") & set(link.name) else link.name
