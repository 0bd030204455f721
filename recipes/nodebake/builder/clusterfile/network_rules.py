"""Check and build the interface, the routes and the extra networks of a node or pool."""

from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from ipaddress import IPv4Address, IPv4Network, ip_interface
from typing import Any

from nodebake.builder.clusterfile import free_ranges, netplan_rules
from nodebake.builder.clusterfile.locations import Document
from nodebake.builder.clusterfile.reachability import Machine
from nodebake.builder.clusterfile.schema import POOL_KEYS, ClusterFile, ExtraNetwork, NodeEntry, Pool
from nodebake.builder.model.cluster import DEFAULT_CARD, Address, Link, Network, Node, Route
from nodebake.builder.model.findings import Finding, Loc
from nodebake.protocol.machine import netplan


def first_device(spec: ClusterFile, entry: NodeEntry | Pool, config: Mapping[str, Any]) -> tuple[str, tuple[Link, ...]]:
    """Return netplan's ID of the device with the machine's address, and its cards. `config` is the merged netplan."""
    name = entry.machine_network.interface or spec.machine_network.interface
    name = name or (DEFAULT_CARD if _has_mac(entry) else netplan.AUTOMATIC_CARD)
    if set("*?").isdisjoint(name):
        return name, _links(config, name)
    # The MAC address identifies the card, so a pattern is not needed as its name.
    return DEFAULT_CARD, (Link(DEFAULT_CARD if _has_mac(entry) else name),)


def routes(spec: ClusterFile, entry: NodeEntry | Pool) -> tuple[Route, ...]:
    """Return the routes of the machines' first network. Those of the cluster apply only in its subnet."""
    shared = spec.machine_network
    network = entry.machine_network
    entries = [*(shared.routes if network.subnet in (None, shared.subnet) else ()), *network.routes]
    # One route for each destination. The last one has precedence.
    return tuple({route.to: Route(route.to, route.via) for route in entries}.values())


def with_extra_networks(node: Node, entry: NodeEntry | Pool, index: int) -> Node:
    """Return a machine with its site address and its extra networks, by its index in the pool. A node's index is 0."""
    first = node.network
    for extra in entry.extra_networks:
        address = Address(IPv4Address(int(_first_address(extra)) + index), extra.subnet)
        device = extra.interface or first.device
        if device == first.device:
            node = node._replace(site_address=address)
        else:
            network = Network(_links(first.netplan, device), (address,), device, first.netplan_json)
            node = node._replace(extra_networks=(*node.extra_networks, network))
    return node


def findings(spec: ClusterFile, machine: Machine) -> Iterator[Finding]:
    """Yield the errors of a node, or of the pool that begins with this machine."""
    node, loc, entry = machine
    routed = [address.network for address in node.interface_addresses]
    if entry.machine_network.subnet in (None, spec.machine_network.subnet):
        yield from _check_routes(spec, None, routed, ("machineNetwork",))
    yield from _check_routes(spec, entry, routed, (*loc, "machineNetwork"))
    named_at = (*(loc if entry.machine_network.interface else ()), "machineNetwork", "interface")
    if Link(netplan.AUTOMATIC_CARD) in node.network.links and spec.operating_system.type == "none":
        mac = "macs" if isinstance(entry, Pool) else "mac"
        remedy = f"Add {mac}:, or interface: eno1 in machineNetwork. For machines with a single interface, e* works."
        yield Finding(f"{entry.name} does not specify which network interface to use", remedy, loc)
    yield from _check_device(node.network, [], named_at)
    subnets = routed[:1]
    earlier = [node.network]
    site = None
    for at, extra in enumerate(entry.extra_networks):
        where = (*loc, "extraNetworks", at)
        remedies = dict.fromkeys(subnets, "Give each network its own range.")
        remedies |= {
            used: free_ranges.remedy(spec, key, extra.subnet) for key, used in free_ranges.inside(spec).items()
        }
        for other in filter(extra.subnet.overlaps, remedies):
            yield Finding(f"{extra.subnet} overlaps {other}", remedies[other], (*where, "subnet"))
        subnets.append(extra.subnet)
        yield from _check_addresses(entry, extra, where)
        if extra.interface not in (None, node.network.device):
            network = node.extra_networks[len(earlier) - 1]
            yield from _check_device(network, earlier, (*where, "interface"))
            earlier.append(network)
        elif site:
            problem = f"{entry.name} already has a site address in {site}, on its first interface"
            yield Finding(problem, "Specify another interface, or a VLAN that netplan defines.", where)
        else:
            site = extra.subnet


def prefix_findings(document: Document, machine: Machine) -> Iterator[Finding]:
    """Yield an error for each address that is written with another prefix length than its subnet has."""
    node, loc, entry = machine
    keys = POOL_KEYS if isinstance(entry, Pool) else {}
    address = keys.get("address", "address")
    subnets: dict[Loc, object] = {(*loc, address): node.network.addresses[0].network}
    subnets |= {(*loc, "extraNetworks", at, address): extra.subnet for at, extra in enumerate(entry.extra_networks)}
    if node.ipv6:
        subnets[*loc, keys.get("address6", "address6")] = node.ipv6.subnet
    for place, subnet in subnets.items():
        text = document.root.path(place)[-1].raw
        if "/" in text and ip_interface(text).network != subnet:
            remedy = f"Remove the prefix length, or set the machine's subnet to {ip_interface(text).network}."
            yield Finding(f"{text} contradicts the subnet {subnet}", remedy, place)


def remedy_for_router(spec: ClusterFile, entry: NodeEntry | Pool | None, to: IPv4Network, via: IPv4Address) -> str:
    """Return the remedy for a router outside the subnet, in the settings of an entry or else of the cluster."""
    config = netplan_rules.merged(spec, entry) if entry else spec.machine_network.netplan
    name = (entry and entry.machine_network.interface) or spec.machine_network.interface or "*"
    name = name if set("*?").isdisjoint(name) else "eno1"
    kind = next((kind for kind in netplan.KINDS if isinstance(config.get(kind), dict) and name in config[kind]), None)
    route = f"{{to: {to}, via: {via}, on-link: true}}"
    return (
        f"Use a router in the machine's networks. If {via} is on the same link nevertheless, write this instead: "
        f"interface: {name}, netplan: {{{kind or 'ethernets'}: {{{name}: {{routes: [{route}]}}}}}}"
    )


def _has_mac(entry: NodeEntry | Pool) -> bool:
    return bool(entry.macs if isinstance(entry, Pool) else entry.mac)


def _links(config: Mapping[str, Any], device: str) -> tuple[Link, ...]:
    if stack := netplan.stack(config, device):
        return tuple(Link.of(name, stack[name]) for name in stack if name in config.get("ethernets", {}))
    return (Link(device),)


def _first_address(extra: ExtraNetwork) -> IPv4Address:
    return extra.address or extra.first_address or extra.subnet[0]  # findings() reports a missing address


def _check_routes(
    spec: ClusterFile, entry: NodeEntry | Pool | None, networks: Sequence[IPv4Network], loc: Loc
) -> Iterator[Finding]:
    for at, route in enumerate((entry or spec).machine_network.routes):
        if not any(network[0] < route.via < network[-1] for network in networks):
            problem = f"the router {route.via} is not a host address in {networks[0]}"
            yield Finding(problem, remedy_for_router(spec, entry, route.to, route.via), (*loc, "routes", at, "via"))
        for key, network in free_ranges.inside(spec).items():
            if route.to.subnet_of(network):
                problem = f"{route.to} is in {key} {network}, which the cluster routes itself"
                remedy = f"{free_ranges.remedy(spec, key, route.to)} Or remove the route."
                yield Finding(problem, remedy, (*loc, "routes", at, "to"))


def _check_addresses(entry: NodeEntry | Pool, extra: ExtraNetwork, loc: Loc) -> Iterator[Finding]:
    key = "firstAddress" if isinstance(entry, Pool) else "address"
    first = extra.first_address if isinstance(entry, Pool) else extra.address
    count = entry.count if isinstance(entry, Pool) else 1
    if first is None or (extra.address and extra.first_address):
        problem = f"an extra network of {entry.name} needs {key}, and no other address"
        yield Finding(problem, "Write address in a node, and firstAddress in a pool.", loc)
    elif not int(extra.subnet[0]) < int(first) <= int(extra.subnet[-1]) - count:
        problem = (
            f"{entry.name} needs {count} host addresses starting at {first}, but {extra.subnet} does not have them"
        )
        yield Finding(problem, f"Choose another {key}, or widen subnet.", (*loc, key))


def _check_device(network: Network, earlier: Sequence[Network], loc: Loc) -> Iterator[Finding]:
    name = network.device
    config = network.netplan
    stack = netplan.stack(config, name)
    groups = netplan.devices(config, netplan.GROUPS)
    if not stack and (virtual := netplan.devices(config, netplan.VIRTUAL)):  # a typing error would pass for a card
        remedy = f"Set interface to one of {', '.join(virtual)}, or add {name}: {{}} to ethernets."
        yield Finding(f"netplan does not define {name}, which gets the address", remedy, loc)
    if name in groups and not earlier and not groups[name].get("interfaces"):
        yield Finding(f"{name} has no physical interface", f"Add interfaces to {name}.", loc)
    for group, device in groups.items():
        if name in device.get("interfaces", ()):
            yield Finding(f"{name} cannot have an address: it is part of {group}", f"Write interface: {group}.", loc)
    for other in earlier:
        patterns = [] if other.netplan_json else [link.name for link in other.links]
        if any(fnmatchcase(name, pattern) for pattern in (other.device, *patterns)):
            problem = f"{name} is already in use for {other.addresses[0].network}"
            yield Finding(problem, "Specify another interface, or a VLAN that netplan defines.", loc)
    if stack.keys() & groups.keys() and netplan.is_on(stack[name], "dhcp4"):
        top_group = next(stack[member] for member in stack if member in groups)
        if "macaddress" not in stack[name] | top_group and not any(link.mac for link in network.links):
            problem = f"no address can be reserved for {name}: a bond or bridge gets a random MAC address"
            yield Finding(problem, f"Add mac to the node, macs to the pool, or macaddress to {name}.", loc)
