"""Routes from the host to the lab's machines.

Without these routes, the host would send packets for a machine to its default gateway, and so to a real network. The
routes lead through a pair of virtual network cards. The kernel removes the pair with the lab's network namespace, even
if the lab is killed.
"""

import json
import re
from contextlib import suppress
from ipaddress import IPv4Network
from pathlib import Path

from nodebake.builder.lab import host
from nodebake.builder.lab.host import LabError
from nodebake.builder.lab.namespaces import Namespaces
from nodebake.builder.model.cluster import Cluster

_DEVICE = "nb-lab-"  # a PID follows; the kernel allows 15 characters
# Link-local addresses of the two ends.
_HOST = "169.254.78.1"
_LAB = "169.254.78.2"
# The host may connect to machines, but no machine to the host. Machines have no route back to the host, so they see the
# lab's own address instead.
_RULES = f"""
table ip uplink {{
    chain forward {{
        type filter hook forward priority 0;
        oifname "uplink" ct state != {{ established, related }} drop
    }}
    chain postrouting {{
        type nat hook postrouting priority 100;
        ip saddr {_HOST} masquerade
    }}
}}
"""


def networks(cluster: Cluster) -> list[IPv4Network]:
    """Return the networks of the cluster's machines, pods and Services."""
    machines = {interface.network for node in cluster.nodes for interface in node.interface_addresses}
    return [*sorted(machines), cluster.pod_subnet, cluster.service_subnet]


def check(cluster: Cluster) -> None:
    """Raise LabError if the host itself uses one of the cluster's networks."""
    used_networks = _used_by_host()
    for network in networks(cluster):
        for used, purpose in used_networks:
            if not used.subnet_of(network):
                continue
            if _DEVICE in purpose:
                raise LabError(
                    f"cannot boot the cluster: a lab with the network {network} is already running",
                    remedy="use that lab, or stop it with doit lab:down (and its cluster=FILE)",
                )
            raise LabError(
                f"cannot boot the cluster: its network {network} is in use on this host ({purpose})",
                where=cluster.file,
                remedy="give the cluster another network, or use another host",
            )


def _used_by_host() -> list[tuple[IPv4Network, str]]:
    """Return the networks and addresses that the host uses, each with the route or name server that uses it."""
    used: list[tuple[IPv4Network, str]] = []
    for route in json.loads(host.run(["ip", "-json", "-4", "route", "show", "table", "all"]).stdout):
        purpose = f"route to {route['dst']} dev {route.get('dev', 'none')}"
        if route["dst"] != "default":
            used.append((IPv4Network(route["dst"]), purpose))
        if "gateway" in route:
            used.append((IPv4Network(route["gateway"]), purpose))
    with suppress(FileNotFoundError):  # a host without a network may have no such file
        servers = re.findall(r"^nameserver +([\d.]+) *$", Path("/etc/resolv.conf").read_text(), re.MULTILINE)
        used += [(IPv4Network(server), f"nameserver {server}") for server in servers]
    return used


def connect(cluster: Cluster, namespaces: Namespaces) -> None:
    """Route the cluster's networks into the lab, where addresses of pods and Services are unreachable."""
    device = f"{_DEVICE}{namespaces.pid}"
    host.run(["ip", "link", "add", device, "type", "veth", "peer", "name", "uplink", "netns", str(namespaces.pid)])
    namespaces.run(["nft", "-f", "-"], stdin=_RULES)
    in_lab = f"address add {_LAB}/32 dev uplink\nlink set uplink up\nroute add {_HOST} dev uplink\n"
    namespaces.run(["ip", "-batch", "-"], stdin=in_lab)
    namespaces.run(["sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward"])
    routes = "".join(
        f"route add {network} via {_LAB} dev {device} onlink src {_HOST}\n" for network in networks(cluster)
    )
    host.run(["ip", "-batch", "-"], stdin=f"address add {_HOST}/32 dev {device}\nlink set {device} up\n{routes}")
