"""The lab's switch, with ports for virtual machines and counters for packets that leave the cluster."""

from ipaddress import IPv4Address, summarize_address_range

from nodebake.builder.lab import network
from nodebake.builder.lab.namespaces import Namespaces
from nodebake.builder.lab.network import BRIDGE
from nodebake.builder.model.cluster import Cluster, Node
from tests.lab.harness import packet_filter
from tests.lab.harness.packet_filter import Stray


class Switch(network.Switch):
    def __init__(self, cluster: Cluster, namespaces: Namespaces) -> None:
        super().__init__(cluster, namespaces)
        namespaces.run(["nft", "-f", "-"], stdin=self._rules())

    def create_taps(self, node: Node) -> list[tuple[str, str]]:
        """Create the tap devices for a virtual machine's cards. Return the device's name and MAC address for each."""
        self.remove_cards(node)
        cards = [(port, mac) for _, port, mac in self._cards(node)]
        for port, _ in cards:
            self._batch(f"tuntap add {port} mode tap", f"link set {port} mtu {self._mtu} master {BRIDGE} up")
        return cards

    def strays(self) -> list[Stray]:
        """Return the packets that the machines have sent to addresses outside of the cluster."""
        names = {port: node.name for node in self._cluster.nodes for port in self._ports(node)}
        return packet_filter.strays(self._namespaces.run(packet_filter.LISTING).stdout, names, self._gateways())

    def _rules(self) -> str:
        addresses = [address.ip for node in self._cluster.nodes for address in node.interface_addresses]
        addresses += [*self.addresses.values(), *([self._cluster.vip] if self._cluster.vip else [])]
        addresses += [IPv4Address(server) for server in self._cluster.ntp if server.replace(".", "").isdecimal()]
        subnets = [self._cluster.pod_subnet, self._cluster.service_subnet]
        ranges = [part for pair in self._cluster.service_addresses for part in summarize_address_range(*pair)]
        rules = packet_filter.rules([*self._networks, *subnets], addresses, [*subnets, *ranges])
        if self._cluster.ipv6:
            machines = [node.ipv6.subnet for node in self._cluster.nodes if node.ipv6]
            rules += packet_filter.dual_stack_rules([*self._cluster.ipv6, *machines])
        return rules
