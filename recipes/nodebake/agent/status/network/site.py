"""Find the settings that do not fit the site's network, on a machine with a site address.

After a move, the cluster file may still name the servers and addresses of the previous site.
"""

from __future__ import annotations

import json
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Interface, IPv4Network

from nodebake.protocol import paths
from nodebake.protocol.machine import netplan
from nodebake.protocol.machine.choices import DHCP, Choices, SiteAddress

from ...host import identity
from ...host.system import System, run
from ...kube import api_servers
from . import kernel
from .probes import TIMEOUT_S, is_neighbour

_ATTEMPTS = 3
_TIME_QUERY = b"\x23".ljust(48, b"\0")  # RFC 4330: version 4, client
_DNS_QUERY = bytes.fromhex("0001 0000 0001 0000 0000 0000 00 0002 0001")  # RFC 1035: the root's servers, no recursion
# Key of the cluster file -> default port, and a UDP query. None stands for TCP.
_SERVERS = {
    "ntp": (123, _TIME_QUERY),
    "nameservers": (53, _DNS_QUERY),
    "dnsUpstream": (53, _DNS_QUERY),
    "backupTarget": (443, None),
}
_VRRP = 112  # the number of the IP protocol (RFC 5798)
_LISTEN_S = 1.5  # the holder of a virtual IP announces it to the other control planes each second
_RUNBOOK = f"{paths.RUNBOOK}/maintain.md"
_REMEDY = "If the cluster has moved, correct the cluster file, and update the cluster"


def warnings(system: System) -> list[str]:
    """Return one line for each server that does not answer, and for each address that belongs to another network.

    A machine without a site address sends no packet.
    """
    chosen = Choices.read(system.root).site
    if chosen is None and "SITE_ADDRESS" not in identity.environment(system):
        return []
    try:
        settings = list(_settings(system))
        lines = list(_address_warnings(system, chosen, settings))
    except (OSError, ValueError) as error:
        system.record_unreadable("the site's network", str(error))
        return []
    servers = [setting for setting in settings if setting[0] in _SERVERS]
    with ThreadPoolExecutor(len(servers) + 1) as pool:
        answers = pool.map(lambda server: _answers(*server), servers)
    silent = [f"{key} {value}" for (key, value), answer in zip(servers, answers, strict=True) if not answer]
    if silent:
        lines.append(f"these servers of the site do not answer: {', '.join(silent)}. {_REMEDY}")
    return lines


def conflict(system: System, site: IPv4Network) -> str | None:
    """Return why this machine cannot have an address in a site's network, or None."""
    variables = identity.environment(system)
    devices = netplan.devices(netplan.parse(system.text(paths.NETWORK))).values()
    used = [address for device in devices for address in device.get("addresses", ())]
    for text in (*used, variables.get("POD_SUBNET"), variables.get("SERVICE_SUBNET")):
        with suppress(ValueError):  # IPv6, or a machine without pods
            other = IPv4Interface(str(text)).network
            if text != variables.get("SITE_ADDRESS") and site.overlaps(other):
                return f"the network {site} overlaps {other}, which the cluster uses"
    return None


def lease_problem(system: System) -> str | None:
    """Return why the interface with the machine's own address has no usable DHCP lease, or None."""
    addresses = kernel.addresses()
    own_ip = identity.environment(system)["NODE_IP"]
    interfaces = {entry.interface for entry in addresses if str(entry.address.ip) == own_ip}
    leases = [entry.address for entry in addresses if entry.is_leased and entry.interface in interfaces]
    return conflict(system, leases[0].network) if leases else "no DHCP server answers"


def _settings(system: System) -> Iterator[tuple[str, str]]:
    """Yield the key in the cluster file, and one of its values."""
    for line in (system.text(paths.SITE_SERVICES) or "").splitlines():
        key, value = line.split()
        yield key, value
    for device in netplan.devices(netplan.parse(system.text(paths.NETWORK))).values():
        servers = device.get("nameservers", {}).get("addresses", ())
        yield from (("nameservers", server) for server in servers if ":" not in server)


def _address_warnings(system: System, chosen: SiteAddress | None, settings: list[tuple[str, str]]) -> Iterator[str]:
    if chosen and chosen.address == DHCP and (problem := lease_problem(system)):
        yield f"this machine has no usable site address: {problem}. See {_RUNBOOK}"
        return
    variables = identity.environment(system)
    routes = json.loads(run(["ip", "-json", "-4", "route", "show", "default"]).text or "[]")
    gateway = next((IPv4Address(route["gateway"]) for route in routes if "gateway" in route), None)
    if gateway and not is_neighbour(system, str(gateway)):
        yield f"the gateway {gateway} does not answer. If the cluster has moved, see {_RUNBOOK}"
    virtual_ip = (chosen and chosen.virtual_ip) or variables.get("VIRTUAL_IP", "").partition("/")[0]
    networks = {str(entry.address.ip): entry.address.network for entry in kernel.addresses()}
    networks.pop(virtual_ip, None)
    own = networks.pop(variables.get("NODE_IP", ""), None)
    reachable = list(networks.values())
    if own and gateway and gateway in own:  # otherwise the site has no route to the cluster's own subnet
        reachable.append(own)
    if virtual_ip and variables.get("ROLE") == "control-plane":
        for name, other in sorted(_announced_addresses(system).items()):
            if other != virtual_ip:
                yield (
                    f"{name} has the virtual IP {other}, but this machine has {virtual_ip}, so neither takes over for"
                    " the other. Run nodebake address with the same --virtual-ip on each control plane"
                )
        settings = [("virtualIP", virtual_ip), *settings]
    for key, value in settings:
        if key not in _SERVERS and not any(IPv4Address(value.partition("-")[0]) in network for network in reachable):
            remedy = "Run nodebake address with --virtual-ip on each control plane" if key == "virtualIP" else _REMEDY
            yield f"{key} {value} is not in the site's network, so the site's clients cannot reach it. {remedy}"


def _announced_addresses(system: System) -> dict[str, str]:
    """Return the name of another control plane -> the virtual IP that it holds. Each address has its own holder."""
    names = {server.host: server.name for server in api_servers.listed(system.text(paths.API_SERVERS) or "")}
    announced = {}
    deadline = time.monotonic() + _LISTEN_S
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_RAW, _VRRP) as channel:
        while len(names) > 1 and (remaining_s := deadline - time.monotonic()) > 0:
            channel.settimeout(remaining_s)
            packet, (sender, _) = channel.recvfrom(128)
            advertisement = packet[(packet[0] & 0xF) * 4 :]
            if sender in names and len(advertisement) >= 12:
                announced[names[sender]] = str(IPv4Address(advertisement[8:12]))
    return announced


def _answers(key: str, server: str) -> bool:
    """Return whether a server, written as HOST or HOST:PORT, answers a query or accepts a connection."""
    default_port, query = _SERVERS[key]
    host, _, port = server.partition(":")
    for _attempt in range(_ATTEMPTS):
        with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM if query else socket.SOCK_STREAM) as channel:
            channel.settimeout(TIMEOUT_S / _ATTEMPTS)
            channel.connect((host, int(port or default_port)))
            if query:
                channel.send(query)
                channel.recv(512)
            return True
    return False
