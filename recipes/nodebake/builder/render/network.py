"""Write a machine's network configuration in netplan's format, which is also version 2 of cloud-init's."""

from __future__ import annotations

import json
from collections.abc import Sequence
from itertools import chain
from typing import Any

from nodebake.builder.model.cluster import Cluster, Link, Network, Node, bond_device, vlan_device
from nodebake.builder.model.files import FROM_CLUSTER_FILE, File
from nodebake.protocol import paths


def configuration(cluster: Cluster, node: Node) -> dict[str, Any]:
    """Return the network cards, matched by MAC address or name, with their bonds, VLANs, addresses and routes."""
    return _configuration(cluster, node, cluster.control_planes)


def _configuration(cluster: Cluster, node: Node, neighbours: Sequence[Node]) -> dict[str, Any]:
    network = node.network
    config: dict[str, Any] = {"version": 2, "ethernets": {}}
    carrier = _add_cards(config, network, bond_device(0))
    device = _add_addresses(config, network, carrier)
    device["optional"] = False
    if routes := [*_default_routes(cluster, node, neighbours), *_routes(network)]:
        device["routes"] = routes
    if names := _nameservers(network):
        device["nameservers"] = names
    for number, extra in enumerate(node.extra_networks, 1):
        device = _add_addresses(
            config, extra, _add_cards(config, extra, bond_device(number)) if extra.links else carrier
        )
        if extra.routes:
            device["routes"] = _routes(extra)
    return config


def node_file(cluster: Cluster, node: Node) -> File:
    """Return the file from which an update changes the network. netplan reads JSON too."""
    # Without neighbours, because adding or removing a control plane must not change the network of other machines.
    text = json.dumps({"network": _configuration(cluster, node, ())})
    return File(paths.NETWORK, data=f"{text}\n".encode(), origin=FROM_CLUSTER_FILE)


def _add_cards(config: dict[str, Any], network: Network, bond: str) -> str:
    """Add the cards of a network, and their bond. Return the name of the bond, or else of the only card."""
    ethernets = {_identifier(link): _ethernet(link, network.mtu) for link in network.links}
    config["ethernets"] |= ethernets
    if network.bond is None:
        return _identifier(network.links[0])
    parameters = {"mode": network.bond, "mii-monitor-interval": "100"}
    if network.bond == "802.3ad":
        parameters |= {"lacp-rate": "fast", "transmit-hash-policy": "layer3+4"}
    device = {"interfaces": [*ethernets], "parameters": parameters, **_without_autoconfiguration(network.mtu)}
    config.setdefault("bonds", {})[bond] = device
    return bond


def _add_addresses(config: dict[str, Any], network: Network, carrier: str) -> dict[str, Any]:
    """Add the addresses to a card or bond, or to a new VLAN on it. Return the device that has them."""
    device: dict[str, Any] = config["ethernets"].get(carrier) or config["bonds"][carrier]
    if network.vlan is not None:
        device = {"id": network.vlan, "link": carrier, **_without_autoconfiguration(network.mtu)}
        config.setdefault("vlans", {})[vlan_device(network.vlan)] = device
    device["addresses"] = [str(address) for address in network.addresses]
    return device


def _routes(network: Network) -> list[dict[str, str]]:
    return [{"to": str(route.to), "via": str(route.via)} for route in network.routes]


def _ethernet(link: Link, mtu: int | None) -> dict[str, Any]:
    if link.mac is None:
        pattern = {"match": {"name": link.name}} if _is_pattern(link) else {}
        return {**pattern, **_without_autoconfiguration(mtu)}
    # Set the name, so that every renderer (netplan, networkd, ifupdown) and every service uses the same name.
    return {"match": {"macaddress": link.mac}, "set-name": link.name, **_without_autoconfiguration(mtu)}


def _is_pattern(link: Link) -> bool:
    return link.mac is None and not set("*?[").isdisjoint(link.name)


def _identifier(link: Link) -> str:
    """Return the key of a network card in the document. A name pattern can only be matched, so it gets another key."""
    return "nic0" if _is_pattern(link) else link.name


def _without_autoconfiguration(mtu: int | None) -> dict[str, Any]:
    """Return the settings of a device without automatic addresses (DHCP, router advertisements, link-local)."""
    quiet: dict[str, Any] = {"dhcp4": False, "dhcp6": False, "accept-ra": False, "link-local": []}
    return quiet | ({"mtu": mtu} if mtu is not None else {})


def _default_routes(cluster: Cluster, node: Node, neighbours: Sequence[Node]) -> list[dict[str, str]]:
    if node.network.gateway is not None:
        # Not "default": older renderers reject this word.
        return [{"to": "0.0.0.0/0", "via": str(node.network.gateway)}]
    if node.runs_kubelet:
        # A packet to a ClusterIP needs a route. Without one, the kernel reports "unreachable" before kube-proxy's rules
        # see the packet. These rules replace the destination, so the next hop can be any address of the subnet. A route
        # without a next hop (scope: link) is not in cloud-init's schema.
        network = node.network.addresses[0].network
        planes = [plane.address for plane in neighbours if plane.address in network]
        neighbour = next(address for address in chain(planes, network.hosts()) if address not in node.addresses)
        return [{"to": str(cluster.service_subnet), "via": str(neighbour)}]
    return []


def _nameservers(network: Network) -> dict[str, list[str]]:
    settings = {"addresses": [str(address) for address in network.nameservers], "search": list(network.search)}
    return {key: values for key, values in settings.items() if values}
