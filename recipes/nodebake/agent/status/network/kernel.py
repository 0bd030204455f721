"""Read the kernel's IPv4 addresses and routes."""

from __future__ import annotations

import json
import socket
import struct
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from typing import NamedTuple

from ...host.system import System, run

# From rtnetlink(7).
_MESSAGE_HEADER = struct.Struct("=IHHII")
_ROUTE_HEADER = struct.Struct("=8BI")
_ATTRIBUTE_HEADER = struct.Struct("=HH")
_RTM_NEWROUTE = 24
_RTM_GETROUTE = 26
_NLM_F_REQUEST = 1
_RTA_DST = 1
_RTA_OIF = 4

LOOPBACK = "lo"


class KernelRoute(NamedTuple):
    """A route of the main table."""

    network: IPv4Network
    interface: str
    has_gateway: bool


class KernelAddress(NamedTuple):
    """An address of an interface. `is_leased` is true if the address comes from DHCP."""

    address: IPv4Interface
    interface: str
    is_leased: bool


def addresses() -> list[KernelAddress]:
    """Return the machine's addresses, or none if the program ip fails."""
    return [
        KernelAddress(IPv4Interface((entry["local"], entry["prefixlen"])), link["ifname"], "dynamic" in entry)
        for link in json.loads(run(["ip", "-json", "-4", "address", "show"]).text or "[]")
        for entry in link["addr_info"]
    ]


def main_routes(system: System) -> list[KernelRoute]:
    """Return the routes of the main table."""
    routes = []
    for line in (system.text("/proc/net/route") or "").splitlines()[1:]:
        interface, destination, gateway, _, _, _, _, mask, *_ = line.split()
        address = socket.ntohl(int(destination, 16))
        network = IPv4Network((address, int(mask, 16).bit_count()), strict=False)
        routes.append(KernelRoute(network, interface, has_gateway=int(gateway, 16) != 0))
    return routes


def interface_to(address: IPv4Address) -> str | None:
    """Return the interface through which packets to an address leave, as `ip route get` does.

    Returns:
        LOOPBACK for an address of this machine. None if no route leads to the address.
    """
    body = _ROUTE_HEADER.pack(socket.AF_INET, address.max_prefixlen, 0, 0, 0, 0, 0, 0, 0)
    body += _ATTRIBUTE_HEADER.pack(_ATTRIBUTE_HEADER.size + len(address.packed), _RTA_DST) + address.packed
    header = _MESSAGE_HEADER.pack(_MESSAGE_HEADER.size + len(body), _RTM_GETROUTE, _NLM_F_REQUEST, 0, 0)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as channel:
        channel.send(header + body)
        answer = channel.recv(4096)
    if _MESSAGE_HEADER.unpack_from(answer)[1] != _RTM_NEWROUTE:
        return None
    offset = _MESSAGE_HEADER.size + _ROUTE_HEADER.size
    while offset < len(answer):
        length, kind = _ATTRIBUTE_HEADER.unpack_from(answer, offset)
        if kind == _RTA_OIF:
            [index] = struct.unpack_from("=I", answer, offset + _ATTRIBUTE_HEADER.size)
            return socket.if_indextoname(index)
        offset += (length + 3) & ~3  # attributes begin at multiples of four bytes
    return None
