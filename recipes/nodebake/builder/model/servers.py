"""List the servers outside the cluster that machines connect to.

The check of the machines' routes and the report's firewall rules both read this list.
"""

import json
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any, Final, Literal, NamedTuple
from urllib.parse import urlsplit

from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.model.findings import Loc
from nodebake.builder.model.settings import leaves
from nodebake.protocol.machine.ports import NTP, Port

_DNS: Final = Port("TCP, UDP", 53, "DNS")
_NFS: Final = Port("TCP", 2049, "backups (NFS 4)")
_TRACES: Final = Port("TCP", 4317, "traces")


class Server(NamedTuple):
    """A server that machines need.

    Attributes:
        kind: The server's name in messages.
        port: For an address without a port or the scheme http.
        addresses: Each is a URL, host:port or a host. One of them is enough, and all except the last are mirrors.
        loc: The setting that names the server. A node or pool may have its own setting at the same path.
        clients: The machines that connect to the server.
        fatal: How many of the clients must be unable to reach the server for an error instead of a warning.
        may_be_inside: Whether the server can be one of the cluster's own workloads.
    """

    kind: str
    port: Port
    addresses: Sequence[str]
    loc: Loc
    clients: Sequence[Node]
    fatal: Literal["one", "all", "never"] = "one"
    may_be_inside: bool = False


def of_cluster(cluster: Cluster) -> Iterator[Server]:
    """Yield each server that the cluster file names."""
    for at, host in enumerate(cluster.ntp):
        yield Server("time server", NTP, [host], ("machineNetwork", "ntp", at), cluster.nodes)
    clients = defaultdict(list)
    for node in cluster.nodes:
        for at, address in enumerate(node.network.nameservers):
            clients[at, str(address)].append(node)
    for (at, host), nodes in clients.items():
        yield Server("DNS server", _DNS, [host], ("machineNetwork", "nameservers", at), nodes)
    if collector := cluster.log_collector:
        port = Port("TCP", collector.server.port, "syslog")
        yield Server("log collector", port, [collector.server.host], ("monitoring", "syslog", "server"), cluster.nodes)
    for at, upstream in enumerate(cluster.dns_upstream):
        port = _DNS._replace(purpose="DNS for pods")
        yield Server("dnsUpstream", port, [upstream], ("networking", "dnsUpstream", at), cluster.kubelets, "all")
    if url := cluster.payload_server:
        yield Server("payload server", _https("payloads"), [url], ("media", "payloadServer"), cluster.fetching)
    if (target := cluster.backup_target) and target.host:
        uploaders = [node for node in cluster.nodes if node.role in ("control-plane", "etcd")]
        loc = ("kubernetes", "etcd", "backupTarget", "url" if target.url else "nfs")
        port = _https("backups") if target.url else _NFS
        yield Server("backup target", port, [target.url or target.host], loc, uploaders)
    for at, registry in enumerate(cluster.registries):
        port = _https(f"images of {registry.host}")
        urls = [*registry.mirrors, registry.host]
        yield Server("registry", port, urls, ("registries", at, "host"), cluster.kubelets, "never", may_be_inside=True)
    yield from _issuers(cluster)
    yield from _trace_collectors(cluster)


def host_and_port(address: str) -> tuple[str, int | None]:
    """Split one of Server.addresses. An address that cannot be split counts as a host name."""
    try:
        parts = urlsplit(address if "://" in address else f"//{address}")
        return parts.hostname or address, parts.port or (80 if parts.scheme == "http" else None)
    except ValueError:
        return address, None


def _issuers(cluster: Cluster) -> Iterator[Server]:
    fields = _fields(cluster.settings.authentication)
    for path, url in fields.items():
        match path:
            case ("jwt", _, "issuer", "url") if fields.get((*path[:-1], "discoveryURL")):
                continue  # the URL is then only a name in the tokens
            case ("jwt", _, "issuer", "url" | "discoveryURL"):
                loc = ("kubernetes", "apiServer", "authentication", *path)
                yield Server("OIDC issuer", _https("OIDC"), [url], loc, cluster.control_planes, may_be_inside=True)


def _trace_collectors(cluster: Cluster) -> Iterator[Server]:
    clients: dict[tuple[Loc, object], list[Node]] = defaultdict(list)
    for node in cluster.kubelets:
        endpoint = _fields(node.kubelet_config).get(("tracing", "endpoint"))
        clients[("kubelet", "config", "tracing", "endpoint"), endpoint].append(node)
    flag = "distributed-tracing-address"
    clients[("kubernetes", "etcd", "extraArgs", flag), dict(cluster.settings.etcd).get(flag)] += cluster.etcd_members
    for (loc, address), nodes in clients.items():
        if address:
            yield Server("trace collector", _TRACES, [str(address)], loc, nodes, "never", may_be_inside=True)


@lru_cache(maxsize=64)  # all machines of a pool have the same settings
def _fields(text: str) -> dict[Loc, Any]:
    """Return path -> value for settings in JSON, whose structure no program has checked yet."""
    return dict(leaves(json.loads(text or "{}")))


def _https(purpose: str) -> Port:
    return Port("TCP", 443, purpose)
