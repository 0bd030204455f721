"""Put a site address that was chosen on the machine into the network settings of its node files."""

from __future__ import annotations

import json
from ipaddress import IPv4Interface
from typing import Any

from nodebake.protocol import paths
from nodebake.protocol.machine import netplan
from nodebake.protocol.machine.choices import DHCP, SITE, SiteAddress

from ...host import files, identity
from ...host.system import System

_PROXY_DROP_IN = "/etc/systemd/system/kube-proxy.service.d/nodebake-choice.conf"
_VIRTUAL_IP_DROP_IN = "/etc/systemd/system/api-vip.service.d/nodebake-choice.conf"
# As in nodebake-site.conf, which the builder writes for a site address in the cluster file.
_OPEN_NODE_PORTS = f"[Service]\nBindReadOnlyPaths=-{paths.SITE_PROXY_CONFIG}:/etc/kubernetes/kube-proxy.yaml\n"
# The site's DHCP server must not change what the cluster depends on.
_DHCP_SETTINGS = {
    "dhcp4": True,
    "dhcp-identifier": "mac",  # a reservation then outlasts a reinstallation
    "dhcp4-overrides": {"use-hostname": False, "use-mtu": False, "use-ntp": False},
}


def merged(node_files: System, site: SiteAddress | None) -> str | None:
    """Return the text of paths.NETWORK, in which `site` replaces the site address and the gateway.

    The text stays as it is without a choice, and if the machine's own address comes from DHCP.
    """
    text = node_files.text(paths.NETWORK)
    if site is None:
        return text
    variables = identity.environment(node_files)
    network = netplan.parse(text)
    first = first_device(network, variables["NODE_IP"])
    if first is None:
        return text
    device, own = first
    for other in netplan.devices(network).values():
        if "routes" in other:
            other["routes"] = [route for route in other["routes"] if not _is_default(route)]
    routes = device.setdefault("routes", [])
    if replaced := variables.get("SITE_ADDRESS"):
        device["addresses"].remove(replaced)
        routes[:] = [route for route in routes if _uses(route, site.address) or not _uses(route, replaced)]
    if site.address == DHCP:
        device |= _DHCP_SETTINGS
    else:
        device["addresses"].append(site.address)
    if site.gateway:
        routes.append({"to": "0.0.0.0/0", "via": site.gateway})
    services = variables.get("SERVICE_SUBNET")
    if services and all(route.get("to") != services for route in routes):
        # ClusterIPs need a route, even without a gateway or a lease. See builder/render/network.py.
        neighbour = next(host for host in own.network.hosts() if host != own.ip)
        routes.append({"to": services, "via": str(neighbour)})
    return json.dumps({"network": network}) + "\n"


def first_device(network: dict[str, Any], address: str) -> tuple[dict[str, Any], IPv4Interface] | None:
    """Return the netplan settings that have the machine's own address, and that address. Return None with DHCP."""
    for device in netplan.devices(network).values():
        for text in device.get("addresses", ()):
            if str(text).startswith(f"{address}/"):
                return device, IPv4Interface(text)
    return None


def store(system: System, site: SiteAddress | None) -> None:
    """Write the files of a choice, and remove those of the earlier choice."""
    texts = {SITE: json.dumps(site._asdict()), _PROXY_DROP_IN: _OPEN_NODE_PORTS} if site else {}
    if site and site.virtual_ip:
        texts[_VIRTUAL_IP_DROP_IN] = f"[Service]\nEnvironment=CHOSEN_VIRTUAL_IP={site.virtual_ip}/32\n"
    for name in (SITE, _PROXY_DROP_IN, _VIRTUAL_IP_DROP_IN):
        if name in texts:
            files.write_atomic(system.path(name), texts[name], mode=0o644)
        else:
            system.path(name).unlink(missing_ok=True)
    files.sync(system)


def _is_default(route: dict[str, Any]) -> bool:
    """Return whether this is the route of `gateway`. The operator's further default routes have a metric or a table."""
    is_ipv4 = route.get("to") in netplan.DEFAULT_ROUTE and "." in str(route.get("via"))
    return is_ipv4 and route.keys().isdisjoint({"metric", "table"})


def _uses(route: dict[str, Any], address: str) -> bool:
    """Return whether a route's router is in the network of an address."""
    try:
        return IPv4Interface(str(route.get("via"))).ip in IPv4Interface(address).network
    except ValueError:  # IPv6, no router, or DHCP
        return False
