"""Do what `netplan apply` leaves undone. Each `network` is the mapping below `network:` in netplan's format."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from nodebake.protocol.machine import netplan

from ...host import identity
from ...host.system import System, run


def remove_outdated(system: System, old: Mapping[str, Any], new: Mapping[str, Any]) -> None:
    """Remove what would outlive the old network. `netplan apply` then creates what the new network needs.

    systemd-networkd deletes no device, and changes few settings of an existing one. After a restart, it also takes its
    own routes and rules for foreign ones.
    """
    before = netplan.devices(old)
    after = netplan.devices(new)
    for identifier, name in _interfaces(system, old):
        device = before[identifier]
        wanted = after.get(identifier, {})
        for family in ("-4", "-6"):
            if device.get("routes") != wanted.get("routes"):
                run(["ip", family, "route", "flush", "table", "all", "protocol", "static", "dev", name])
            if device.get("routing-policy") != wanted.get("routing-policy"):
                run(["ip", family, "rule", "flush", "protocol", "static"])
        if "mtu" in device and "mtu" not in wanted:
            run(["ip", "link", "set", "dev", name, "mtu", str(netplan.DEFAULT_MTU)])
    for name in netplan.outdated(old, new):
        run(["ip", "link", "delete", "dev", name])


def foreign_routes(system: System, network: Mapping[str, Any]) -> list[str]:
    """Return other programs' routes through routers on netplan's devices, as arguments of `ip route add`.

    The kernel deletes these routes when their device loses its address, however briefly.
    """
    # IPv4 comes first, because `ip -batch` ends at a line that it cannot parse, such as an IPv6 route that expires.
    families = ("-4", "-6") if "NODE_IP6" in identity.environment(system) else ("-4",)
    return [
        f"{line} dev {name}" if "onlink" in line else line  # the address may move to another device
        for family in families
        for _, name in _interfaces(system, network)
        for line in run(["ip", family, "route", "show", "table", "all", "dev", name]).text.splitlines()
        if " via " in line and not re.search(r" proto (static|dhcp|ra)\b", line)
    ]


def add_routes(routes: Sequence[str]) -> None:
    """Add the result of foreign_routes(). Routes that exist, or whose router is out of reach, are skipped."""
    if routes:
        run(["ip", "-force", "-batch", "-"], data="".join(f"route add {route}\n" for route in routes).encode())


def _interfaces(system: System, network: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield netplan's ID and the kernel's name of each configured interface. They differ for a card with `match`."""
    for index, name in socket.if_nameindex():
        state = system.text(f"/run/systemd/netif/links/{index}") or ""
        file = re.search(r"^NETWORK_FILE=.*/10-netplan-(.+)\.network$", state, re.MULTILINE)
        if file and file[1] in netplan.devices(network):
            yield file[1], name
