"""Check and build the routes and the extra networks of a node or pool."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from nodebake.builder.clusterfile.reachability import Machine
from nodebake.builder.clusterfile.schema import ClusterFile, ExtraNetwork, NodeEntry, Pool, RouteEntry
from nodebake.builder.model.cluster import Address, Link, Network, Node, Route
from nodebake.builder.model.findings import Finding, Loc

_DEFAULT_MTU: Final = 1500


def routes(spec: ClusterFile, entry: NodeEntry | Pool) -> tuple[Route, ...]:
    """Return the routes of the machines' first network. Those of the cluster apply only in its subnet."""
    shared = spec.machine_network
    network = entry.machine_network
    return _routes([*(shared.routes if network.subnet in (None, shared.subnet) else ()), *network.routes])


def extra_networks(entry: NodeEntry | Pool, index: int) -> tuple[Network, ...]:
    """Return the extra networks of one machine, by its index in the pool. The index of a node is 0."""
    return tuple(
        Network(
            links=tuple(_links(extra)),
            addresses=(Address(IPv4Address(int(_first_address(extra)) + index), extra.subnet),),
            bond=extra.bond,
            vlan=extra.vlan,
            mtu=extra.mtu,
            routes=_routes(extra.routes),
        )
        for extra in entry.extra_networks
    )


def findings(spec: ClusterFile, machine: Machine) -> Iterator[Finding]:
    """Yield the errors of a node, or of the pool that begins with this machine."""
    node, loc, entry = machine
    inside = {"podSubnet": spec.networking.pod_subnet, "serviceSubnet": spec.networking.service_subnet}
    subnets = [address.network for address in node.network.addresses]
    if entry.machine_network.subnet in (None, spec.machine_network.subnet):
        yield from _check_routes(spec.machine_network.routes, subnets, inside, ("machineNetwork",))
    yield from _check_routes(entry.machine_network.routes, subnets, inside, (*loc, "machineNetwork"))
    for at, extra in enumerate(entry.extra_networks):
        where = (*loc, "extraNetworks", at)
        for other in (*inside.values(), *subnets):
            if extra.subnet.overlaps(other):
                yield Finding(
                    f"{extra.subnet} overlaps {other}", "Give each network its own range.", (*where, "subnet")
                )
        subnets.append(extra.subnet)
        yield from _check_addresses(entry, extra, where)
        yield from _check_cards(node, extra, [node.network, *node.extra_networks[:at]], where)
        yield from _check_routes(extra.routes, [extra.subnet], inside, where)


def _routes(entries: Sequence[RouteEntry]) -> tuple[Route, ...]:
    """Return one route for each destination. The last one has precedence."""
    return tuple({entry.to: Route(entry.to, entry.via) for entry in entries}.values())


def _links(extra: ExtraNetwork) -> list[Link]:
    return [Link(extra.interface)] if extra.interface else [Link(link.name, link.mac) for link in extra.links]


def _first_address(extra: ExtraNetwork) -> IPv4Address:
    return extra.address or extra.first_address or extra.subnet[0]  # findings() reports a missing address


def _check_routes(
    entries: Sequence[RouteEntry], networks: Sequence[IPv4Network], inside: dict[str, IPv4Network], loc: Loc
) -> Iterator[Finding]:
    for at, route in enumerate(entries):
        if not any(network[0] < route.via < network[-1] for network in networks):
            problem = f"the router {route.via} is not a host address in {networks[0]}"
            yield Finding(problem, "Use a router in the network that has the route.", (*loc, "routes", at, "via"))
        for key, network in inside.items():
            if route.to.subnet_of(network):
                problem = f"{route.to} is in {key} {network}, which the cluster routes itself"
                yield Finding(problem, "Remove the route.", (*loc, "routes", at, "to"))


def _check_addresses(entry: NodeEntry | Pool, extra: ExtraNetwork, loc: Loc) -> Iterator[Finding]:
    key = "firstAddress" if isinstance(entry, Pool) else "address"
    first = extra.first_address if isinstance(entry, Pool) else extra.address
    count = entry.count if isinstance(entry, Pool) else 1
    if first is None or (extra.address and extra.first_address):
        problem = f"an extra network of {entry.name} needs {key}, and no other address"
        yield Finding(problem, "Write address in a node, and firstAddress in a pool.", loc)
    elif not int(extra.subnet[0]) < int(first) <= int(extra.subnet[-1]) - count:
        problem = f"{entry.name} needs {count} host addresses from {first} on, but {extra.subnet} does not have them"
        yield Finding(problem, f"Choose another {key}, or widen subnet.", (*loc, key))
    if count > 1 and any(link.mac for link in extra.links):
        yield Finding("links of several machines cannot have a MAC address", "Remove it.", (*loc, "links"))


def _check_cards(node: Node, extra: ExtraNetwork, earlier: Sequence[Network], loc: Loc) -> Iterator[Finding]:
    links = _links(extra)
    if extra.interface and extra.links:
        yield Finding("the network has both interface and links", "Remove interface.", (*loc, "interface"))
    if (len(links) > 1 and not extra.bond) or (extra.bond and not links):
        yield Finding("several links need a bond, and a bond needs links", "Write both links and bond.", loc)
    if extra.vlan and extra.vlan in [network.vlan for network in earlier]:
        yield Finding(f"{node.name} already has the VLAN {extra.vlan}", "Use another VLAN.", (*loc, "vlan"))
    if not links and not extra.vlan:
        yield Finding("the network has neither a card nor a VLAN of its own", "Add interface, links or vlan.", loc)
    if not links and (extra.mtu or 0) > (node.network.mtu or _DEFAULT_MTU):
        problem = f"a VLAN cannot have a larger mtu than its card, which has {node.network.mtu or _DEFAULT_MTU}"
        yield Finding(problem, "Lower this mtu, or raise that of the machine.", (*loc, "mtu"))
    used = [link for network in earlier for link in network.links]
    for link in links:
        for other in used:
            if fnmatchcase(link.name, other.name) or (link.mac and link.mac == other.mac):
                problem = f"the card {link.name} of {node.name} is already in use as {other.name}"
                yield Finding(problem, "Name another card. For a VLAN on the first network's cards, name none.", loc)
        used.append(link)
