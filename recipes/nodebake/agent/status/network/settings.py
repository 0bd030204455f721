"""Check the kernel settings, interfaces and routes that the pod network needs."""

from __future__ import annotations

import re
from collections.abc import Iterator
from ipaddress import IPv4Address

from ...host import identity
from ...host.system import System
from . import kernel
from .topology import BRIDGE, TUNNEL, PodNetwork, Topology

_SYSCTL_FILES = ("/etc/sysctl.conf", "/etc/ufw/sysctl.conf")
_SYSCTL_FOLDERS = ("/etc/sysctl.d", "/run/sysctl.d", "/usr/lib/sysctl.d")
_MAX_ROUTE_CHECKS = 16
_POD_INTERFACES = (BRIDGE, TUNNEL, "veth*")
_UNMANAGE = (
    f"Make the host's network manager ignore {', '.join(_POD_INTERFACES)} (in NetworkManager: unmanaged-devices),"
    " and reboot this machine"
)


def problems(system: System, topology: Topology, pods: PodNetwork) -> list[str]:
    """Return the settings of this machine that break the pod network, one line each."""
    interface_problems = list(_interface_problems(system, pods))
    return [*_sysctl_problems(system, topology), *(interface_problems or _route_problems(system, topology, pods))]


def warnings(system: System) -> list[str]:
    """Return the settings of this machine that break the pod network only at times, one line each."""
    for pattern in _POD_INTERFACES:
        for path in system.glob(f"/sys/class/net/{pattern}"):
            name = path.rpartition("/")[2]
            if remedy := _networkd_remedy(system, name):
                return [f"the interface {name} may lose its addresses, routes or bridge. {remedy}"]
    return []


def _sysctl(system: System, key: str) -> str:
    return (system.text(f"/proc/sys/{key}") or "").strip()


def _sysctl_problems(system: System, topology: Topology) -> Iterator[str]:
    interfaces = [BRIDGE, TUNNEL, topology.link.interface] if topology.link else [BRIDGE, TUNNEL]
    keys = [f"net/ipv4/conf/{name}/forwarding" for name in interfaces]
    # The setting of an interface decides. Writing ip_forward only changes these settings.
    disabled = [key for key in keys if _sysctl(system, key) == "0"]
    if disabled and _sysctl(system, "net/ipv4/ip_forward") == "0":
        disabled = ["net/ipv4/ip_forward"]
    for key in disabled:
        yield _explain_sysctl(system, key, "this machine does not forward pod traffic")
    key = "net/bridge/bridge-nf-call-iptables"
    bridge_setting = (system.text(f"/sys/class/net/{BRIDGE}/bridge/nf_call_iptables") or "").strip()
    if _sysctl(system, key) == "0" and bridge_setting != "1":
        yield _explain_sysctl(system, key, "pods get no answers from Services and DNS on the same machine")
    if "NODE_IP6" in identity.environment(system):
        for key in ("net/ipv6/conf/all/forwarding", "net/bridge/bridge-nf-call-ip6tables"):
            if _sysctl(system, key) == "0":
                yield _explain_sysctl(system, key, "pods cannot reach all IPv6 Services")


def _explain_sysctl(system: System, key: str, consequence: str) -> str:
    """Return the message for a kernel setting that is 0 instead of 1. The key is a path below /proc/sys."""
    name = key.translate(str.maketrans("./", "/."))  # sysctl(8) swaps dots and slashes
    assignment = re.compile(rf"^\s*-?{re.sub('[./]', '[./]', key)}\s*=\s*0\s*$", re.MULTILINE)
    files = [path for folder in _SYSCTL_FOLDERS for path in system.glob(f"{folder}/*.conf")]
    origins = [path for path in (*files, *_SYSCTL_FILES) if assignment.search(system.text(path) or "")]
    origin = " and ".join(origins) or "the configuration of the program that changed it"
    return (
        f"the kernel setting {name} is 0, so {consequence}. Run as root on this machine: sysctl -w {name}=1."
        f" Then remove the wrong value from {origin}"
    )


def _has_pods(system: System) -> bool:
    return bool(system.glob(f"/sys/class/net/{BRIDGE}/brif/*"))


def _interface_problems(system: System, pods: PodNetwork) -> Iterator[str]:
    addresses = {}
    if _has_pods(system):
        addresses[BRIDGE] = pods.gateway.ip
    if pods.has_tunnel:
        addresses[TUNNEL] = pods.gateway.network.network_address
    for name, address in addresses.items():
        flags = system.text(f"/sys/class/net/{name}/flags") or "1"
        if not int(flags, 16) & 1:  # IFF_UP
            state = "is down"
        elif kernel.interface_to(address) != kernel.LOOPBACK:
            state = f"has lost its address {address}"
        else:
            continue
        yield f"the pod network's interface {name} {state}. {_networkd_remedy(system, name) or _UNMANAGE}"


def _networkd_remedy(system: System, interface: str) -> str | None:
    index = (system.text(f"/sys/class/net/{interface}/ifindex") or "0").strip()
    state = system.text(f"/run/systemd/netif/links/{index}") or ""
    file = re.search(r"^NETWORK_FILE=(.+)$", state, re.MULTILINE)
    if file is None or not re.search(r"^ADMIN_STATE=(configuring|configured|failed)$", state, re.MULTILINE):
        return None
    return (
        f"systemd-networkd manages {interface} because of {file[1]}."
        " Limit the [Match] section of that file to the network interfaces, and reboot this machine"
    )


def _route_problems(system: System, topology: Topology, pods: PodNetwork) -> list[str]:
    """Ask the kernel where packets to pods go. The answer includes the routing rules that VPN clients add."""
    expected = {route.network: route.interface for route in pods.remote}
    if _has_pods(system):
        expected[pods.gateway.network] = BRIDGE
    prefix = pods.gateway.network.prefixlen
    addresses: dict[IPv4Address, str] = {}  # the address of a pod -> the interface that leads to the pod
    for route in topology.routes:
        if route.network.prefixlen > prefix and (interface := expected.get(route.network.supernet(new_prefix=prefix))):
            addresses[route.network[-1]] = interface
    for network in (pods.gateway.network, *list(expected)[:_MAX_ROUTE_CHECKS]):
        if network in expected:
            addresses[network[2]] = expected[network]
    for address, interface in list(addresses.items())[: 2 * _MAX_ROUTE_CHECKS]:
        actual = kernel.interface_to(address)
        if actual not in (interface, kernel.LOOPBACK):
            way = f"leave through {actual} instead of {interface}" if actual else "are discarded"
            return [
                f"a route of this machine overlaps the pod network {pods.network}: packets to the pod address {address}"
                f" {way}. Remove that route, or move the other network to other addresses."
                f" To see the route: ip route get fibmatch {address}"
            ]
    return []
