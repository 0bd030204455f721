"""nftables rules for the lab's switch: count packets that leave the cluster's networks.

The rules see every packet that a machine sends. Dynamic sets in the kernel count the packets by machine, destination
and port, so no packet is missed and the traffic is not slowed down.
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network, IPv6Network
from typing import Any

_TABLE = "lab"
_PORTS = {53: "dns", 67: "dhcp", 123: "ntp", 547: "dhcp", 5353: "mdns", 5355: "llmnr"}
_PROTOCOLS = {1: "icmp", 2: "igmp"}
_KINDS6 = {131: "mld", 133: "router solicitation", 135: "neighbour solicitation", 143: "mld"}


@dataclass(frozen=True, slots=True)
class Stray:
    """Packets from one machine to one destination outside of the cluster's networks.

    Attributes:
        machine: Name of the sender.
        kind: A name from the tables above, or "tcp", "udp", "protocol N" or "icmpv6 type N". "arp" is a request for an
            address that no machine has, and "gateway" a request for a gateway's address. "frame" is a frame without IP
            or ARP.
        to: The destination address, or the EtherType if the kind is "frame".
        port: The destination port of TCP and UDP, else None.
        packets: Number of packets.
    """

    machine: str
    kind: str
    to: str
    port: int | None
    packets: int


def rules(networks: Iterable[IPv4Network], addresses: Iterable[IPv4Address], subnets: Iterable[IPv4Network]) -> str:
    """Return the ruleset, as input for `nft -f`.

    Args:
        networks: The cluster's networks. Packets to them are not counted.
        addresses: Addresses for which ARP requests are not counted.
        subnets: Networks for which ARP requests are not counted.
    """
    return f"""
    table bridge {_TABLE} {{
        set networks {{ type ipv4_addr; flags interval; auto-merge; elements = {{ {_join(networks)} }} }}
        set known {{ type ipv4_addr; flags interval; auto-merge; elements = {{ {_join([*addresses, *subnets])} }} }}
        set ports4 {{ typeof iifname . ip daddr . ip protocol . th dport; size 65535; flags dynamic; counter; }}
        set protocols4 {{ typeof iifname . ip daddr . ip protocol; size 65535; flags dynamic; counter; }}
        set ports6 {{ typeof iifname . ip6 daddr . ip6 nexthdr . th dport; size 65535; flags dynamic; counter; }}
        set kinds6 {{ typeof iifname . ip6 daddr . icmpv6 type; size 65535; flags dynamic; counter; }}
        set protocols6 {{ typeof iifname . ip6 daddr . ip6 nexthdr; size 65535; flags dynamic; counter; }}
        set arp_targets {{ typeof iifname . arp daddr ip; size 65535; flags dynamic; counter; }}
        set frames {{ typeof iifname . ether type; size 65535; flags dynamic; counter; }}
        chain wire {{
            type filter hook prerouting priority -300;
            ether type vmap {{ ip : jump ipv4, ip6 : jump ipv6, arp : jump arp_requests }}
            ether type != {{ ip, ip6, arp }} update @frames {{ iifname . ether type }}
        }}
        chain ipv4 {{
            ip daddr @networks return
            ip daddr 224.0.0.18 ip protocol 112 return comment "VRRP"
            meta l4proto {{ tcp, udp }} update @ports4 {{ iifname . ip daddr . ip protocol . th dport }} return
            update @protocols4 {{ iifname . ip daddr . ip protocol }}
        }}
        chain ipv6 {{
            meta l4proto {{ tcp, udp }} update @ports6 {{ iifname . ip6 daddr . ip6 nexthdr . th dport }} return
            meta l4proto ipv6-icmp update @kinds6 {{ iifname . ip6 daddr . icmpv6 type }} return
            update @protocols6 {{ iifname . ip6 daddr . ip6 nexthdr }}
        }}
        chain arp_requests {{
            arp saddr ip 0.0.0.0 return comment "probes of the network check"
            arp operation request arp daddr ip != @known update @arp_targets {{ iifname . arp daddr ip }}
        }}
    }}
    """


def dual_stack_rules(networks: Iterable[IPv6Network]) -> str:
    """Return an addition to rules(), with which packets to these networks and answers to neighbours are not counted."""
    return f"""
    insert rule bridge {_TABLE} ipv6 ip6 daddr {{ {_join(networks)} }} return
    insert rule bridge {_TABLE} ipv6 icmpv6 type nd-neighbor-advert return
    """


def _join(elements: Iterable[object]) -> str:
    return ", ".join(sorted({str(element) for element in elements}))


LISTING = ("nft", "--json", "--numeric", "list", "table", "bridge", _TABLE)


def strays(listing: str, machines: Mapping[str, str], gateways: Iterable[IPv4Address]) -> list[Stray]:
    """Parse the output of the command LISTING, and return the stray packets in sorted order.

    Args:
        listing: The output of LISTING, in JSON.
        machines: Port of the switch -> name of the machine.
        gateways: The addresses of the machines' gateways.
    """
    gateway_addresses = {str(gateway) for gateway in gateways}
    result = [
        _stray(entry["set"]["name"], key, packets, machines, gateway_addresses)
        for entry in json.loads(listing)["nftables"]
        for key, packets in _elements(entry.get("set", {}))
    ]
    return sorted(result, key=lambda stray: (stray.machine, stray.kind, stray.to, stray.port or 0))


def _elements(nft_set: dict[str, Any]) -> Iterator[tuple[list[Any], int]]:
    """Yield key and packet count of each element that has them."""
    for element in nft_set.get("elem", ()):
        if isinstance(element, dict) and "elem" in element:
            yield element["elem"]["val"]["concat"], element["elem"]["counter"]["packets"]


def _stray(name: str, key: list[Any], packets: int, machines: Mapping[str, str], gateways: set[str]) -> Stray:
    machine = machines[key[0]]
    to = str(key[1])
    if name in ("ports4", "ports6"):
        protocol = {6: "tcp", 17: "udp"}[key[2]]
        port = int(key[3])
        return Stray(machine, _PORTS.get(port, protocol), to, port, packets)
    if name == "kinds6":
        return Stray(machine, _KINDS6.get(key[2], f"icmpv6 type {key[2]}"), to, None, packets)
    if name == "arp_targets":
        return Stray(machine, "gateway" if to in gateways else "arp", to, None, packets)
    if name == "frames":
        return Stray(machine, "frame", to, None, packets)
    return Stray(machine, _PROTOCOLS.get(key[2], f"protocol {key[2]}"), to, None, packets)
