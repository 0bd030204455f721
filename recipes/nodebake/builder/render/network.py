"""Write a machine's network configuration in netplan's format, which is also version 2 of cloud-init's."""

import json
from collections.abc import Sequence
from itertools import chain
from typing import Any

from nodebake.builder.model.cluster import Cluster, Link, Network, Node
from nodebake.builder.model.files import FROM_CLUSTER_FILE, File
from nodebake.protocol import paths
from nodebake.protocol.machine import netplan


def configuration(cluster: Cluster, node: Node) -> dict[str, Any]:
    """Return the operator's netplan settings, completed with the machine's cards, addresses and routes."""
    return _configuration(cluster, node, cluster.control_planes)


def _configuration(cluster: Cluster, node: Node, neighbours: Sequence[Node]) -> dict[str, Any]:
    network = node.network
    config: dict[str, Any] = {"version": 2, "ethernets": {}} | network.netplan
    device = _add_network(config, network)
    if node.site_address:  # with dhcp4 too, because the lease has the node's address
        device.setdefault("addresses", []).append(str(node.site_address))
    if routes := [*device.get("routes", ()), *_default_routes(cluster, node, neighbours), *_routes(network)]:
        device["routes"] = routes
    _add_ipv6(device, cluster, node)
    if names := _nameservers(network):
        device["nameservers"] = names | device.get("nameservers", {})
    for extra in node.extra_networks:
        device = _add_network(config, extra)
        if node.address_near(network.gateway) in extra.addresses:
            device["routes"] = [*device.get("routes", ()), _default_route(network)]
    for device in netplan.devices(config).values():
        if mac := device.get("match", {}).get("macaddress"):
            device["match"]["macaddress"] = mac.lower()  # cloud-init compares the text
        # Otherwise the machine would be reachable through IPv6 in a VLAN that is meant to have no address.
        if not netplan.is_on(device, "dhcp6") and not netplan.is_on(device, "accept-ra"):
            device |= {"dhcp4": False, "dhcp6": False, "accept-ra": False, "link-local": []} | device
    return config


def node_file(cluster: Cluster, node: Node) -> File:
    """Return the file from which an update changes the network. netplan reads JSON too."""
    # Without neighbours, because adding or removing a control plane must not change the network of other machines.
    text = json.dumps({"network": _configuration(cluster, node, ())})
    return File(paths.NETWORK, data=f"{text}\n".encode(), origin=FROM_CLUSTER_FILE)


def _add_network(config: dict[str, Any], network: Network) -> dict[str, Any]:
    """Add the cards and addresses of a network. Return the device that has the addresses."""
    if network.device not in netplan.devices(config):
        config["ethernets"][network.device] = {}
    stack = netplan.stack(config, network.device)
    cards = [name for name in stack if name in config["ethernets"]]
    for name, link in zip(cards, network.links, strict=False):
        if "match" not in stack[name]:
            stack[name] |= _match(name, link)
    if network.mtu:
        for device in stack.values():
            device.setdefault("mtu", network.mtu)
    device = stack[network.device]
    addresses = [str(address) for address in network.addresses]
    if netplan.is_on(device, "dhcp4"):
        del addresses[0]
        # Servers reserve addresses by MAC address. systemd's default identifier, and the MAC address of a bond or a
        # bridge, are derived from the machine ID, which each installation generates.
        device.setdefault("dhcp-identifier", "mac")
        groups = [stack[name] for name in stack if name in netplan.devices(config, netplan.GROUPS)]
        if groups and (macs := [link.mac for link in network.links if link.mac]):
            groups[0].setdefault("macaddress", macs[0])
    if addresses:
        device["addresses"] = [*addresses, *device.get("addresses", ())]
    return device


def _add_ipv6(device: dict[str, Any], cluster: Cluster, node: Node) -> None:
    if cluster.ipv6 is None or node.ipv6 is None:
        return
    address, subnet, gateway = node.ipv6
    device.setdefault("addresses", []).append(f"{address}/{subnet.prefixlen}")
    # Without a link-local address, the kernel sends no neighbour solicitations for the packets that it forwards.
    device.setdefault("link-local", ["ipv6"])
    if gateway:
        route = {"to": "::/0", "via": str(gateway)}
    else:  # as in _default_routes()
        neighbour = next(host for host in subnet.hosts() if host != address)
        route = {"to": str(cluster.ipv6.service_subnet), "via": str(neighbour)}
    device.setdefault("routes", []).append(route)


def _routes(network: Network) -> list[dict[str, str]]:
    return [{"to": str(route.to), "via": str(route.via)} for route in network.routes]


def _match(identifier: str, link: Link) -> dict[str, Any]:
    if link.mac is None:
        return {} if link.name == identifier else {"match": {"name": link.name}}
    # Set the name, so that every renderer (netplan, networkd, ifupdown) and every service uses the same name.
    return {"match": {"macaddress": link.mac}, "set-name": link.name}


def _default_route(network: Network) -> dict[str, str]:
    # Not "default": older renderers reject this word.
    return {"to": "0.0.0.0/0", "via": str(network.gateway)}


def _default_routes(cluster: Cluster, node: Node, neighbours: Sequence[Node]) -> list[dict[str, str]]:
    """Return the default route if it uses the first device, and a route to the Services that needs no other network."""
    source = node.address_near(node.network.gateway)
    routes = [_default_route(node.network)] if source in node.interface_addresses else []
    if node.runs_kubelet and source not in node.network.addresses:
        # A packet to a ClusterIP needs a route. Without one, the kernel reports "unreachable" before kube-proxy's rules
        # see the packet. These rules replace the destination, so the next hop can be any address of the subnet. A route
        # without a next hop (scope: link) is not in cloud-init's schema.
        network = node.network.addresses[0].network
        planes = [plane.address for plane in neighbours if plane.address in network]
        neighbour = next(address for address in chain(planes, network.hosts()) if address not in node.addresses)
        routes.append({"to": str(cluster.service_subnet), "via": str(neighbour)})
    return routes


def _nameservers(network: Network) -> dict[str, list[str]]:
    settings = {"addresses": [str(address) for address in network.nameservers], "search": list(network.search)}
    return {key: values for key, values in settings.items() if values}
