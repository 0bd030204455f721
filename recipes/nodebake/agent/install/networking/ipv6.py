"""Check the IPv6 connection of a node in a dual-stack cluster."""

from __future__ import annotations

import socket
import time
from contextlib import suppress
from ipaddress import IPv6Address
from typing import Any

from nodebake.protocol.machine import netplan

from ...host import identity
from ...host.system import System, run

_TENTATIVE = 0x40  # IFA_F_TENTATIVE. The flag stays if another machine has the address
_DISCARD_PORT = 9


def interface_with(system: System, address: str) -> str | None:
    """Return the name of the interface on which an address is ready for use, or None."""
    for line in (system.text("/proc/net/if_inet6") or "").splitlines():
        digits, *_, flags, name = line.split()
        if int(digits, 16) == int(IPv6Address(address)) and not int(flags, 16) & _TENTATIVE:
            return name
    return None


def problem(system: System, network: dict[str, Any]) -> str | None:
    """Return what fails with these applied netplan settings. Return None on a machine without dual stack."""
    address = identity.environment(system).get("NODE_IP6")
    if address is None:
        return None
    interface = interface_with(system, address)
    if interface is None:
        return f"the machine does not get its address {address}"
    for device in netplan.devices(network).values():
        if any(str(text).startswith(f"{address}/") for text in device.get("addresses", ())):
            for route in device.get("routes", ()):
                if route.get("to") == "::/0" and "via" in route and not _is_neighbour(route["via"], interface):
                    return f"the gateway {route['via']} does not answer"
    return None


def _is_neighbour(address: str, interface: str) -> bool:
    """Return whether an address answers a neighbour solicitation. Routers need not answer anything else."""
    run(["ip", "-6", "neighbour", "flush", "to", address, "dev", interface])
    with suppress(OSError), socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as probe:
        probe.sendto(b"", (address, _DISCARD_PORT, 0, socket.if_nametoindex(interface)))
    time.sleep(0.2)
    return "lladdr" in run(["ip", "-6", "neighbour", "show", "to", address, "dev", interface]).text
