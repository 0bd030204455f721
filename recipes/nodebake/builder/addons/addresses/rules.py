"""Check that the addresses for Services are unused, and in a network of the nodes."""

from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv4Address
from urllib.parse import urlsplit

from nodebake.builder.addons.addon import Declaration
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.findings import Finding


def findings(cluster: Cluster, declaration: Declaration) -> Iterator[Finding]:
    if not cluster.service_addresses:
        return
    nodes = [node for node in declaration.entries.values() if node.runs_kubelet]
    networks = sorted({address.network for node in nodes for address in node.interface_addresses})
    used = list(_used_addresses(cluster, declaration))
    for at, addresses in enumerate(cluster.service_addresses):
        loc = ("addons", "serviceAddresses", at)
        first, last = addresses
        conflicts = [f"{address} ({owner})" for address, owner in used if addresses.includes(address)]
        if not any(network[0] < first and last < network[-1] for network in networks):
            remedy = f"Use host addresses of {' or '.join(map(str, networks[:5]))}."
            yield Finding(f"{addresses} is not within a network of the nodes", remedy, loc)
        elif conflicts:
            yield Finding(f"{addresses} contains {conflicts[0]}", "Choose unused addresses.", loc)
        for earlier in cluster.service_addresses[:at]:
            if earlier.first <= last and first <= earlier.last:
                yield Finding(f"{addresses} overlaps {earlier}", "List each address once.", loc)


def _used_addresses(cluster: Cluster, declaration: Declaration) -> Iterator[tuple[IPv4Address, str]]:
    """Yield the addresses of machines, and of the servers that machines need before the cluster runs."""
    for node in cluster.nodes:
        yield from ((address.ip, node.name) for address in node.interface_addresses)
    hosts: dict[object, str] = {
        cluster.vip: "virtualIP",
        cluster.control_plane_endpoint and cluster.control_plane_endpoint.host: "controlPlaneEndpoint",
        urlsplit(cluster.payload_server or "").hostname: "payloadServer",
        **dict.fromkeys(cluster.ntp, "a time server"),
        **{upstream.partition(":")[0]: "dnsUpstream" for upstream in cluster.dns_upstream},
    }
    for node in declaration.entries.values():
        hosts |= dict.fromkeys(node.network.nameservers, "a DNS server")
        hosts[node.network.gateway] = "the gateway"
    for host, owner in hosts.items():
        with suppress(ValueError):  # a name, or not set
            yield IPv4Address(str(host)), owner
