"""Send packets to a few other machines and to their DNS pods, to find firewalls and other obstacles.

A machine that answers nothing at its own address counts as switched off, and causes no message.
"""

from __future__ import annotations

import json
import logging
import os
import socket
import struct
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from enum import Enum, auto
from ipaddress import IPv4Address
from itertools import compress
from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.machine import ports
from nodebake.protocol.machine.daemons import KUBELET_PORT
from nodebake.protocol.types import Json

from ...host.system import System
from ...kube.as_node import connect_as_node, is_ready
from ...kube.client import ApiError, Connection
from ...kube.resources import NODES
from .topology import TUNNEL, Topology

log = logging.getLogger(__name__)

TIMEOUT_S = 3.5  # long enough for TCP to repeat a lost packet twice
_DNS_PORT = 53
_MAX_DNS_PODS = 3
_MAX_KUBELETS = 10
_PINGS = 3
_MAX_OTHER_PACKETS = 10  # a raw socket receives all ICMP packets from its peer
_DNS_ENDPOINTS = (
    "/apis/discovery.k8s.io/v1/namespaces/kube-system/endpointslices"
    "?labelSelector=kubernetes.io/service-name=kube-dns&limit=1"
)
_RUNBOOK = f"{paths.RUNBOOK}/networks.md"
# From ip(7) and RFC 792. Python has no names for these numbers.
_IP_MTU_DISCOVER = 10
_IP_PMTUDISC_DO = 2
_IP_MTU = 14
_IP_HEADER_BYTES = 20
_ECHO = struct.Struct("!BBH4s")  # type, code, checksum, and identifier with sequence number
_ECHO_REQUEST = 8
_ECHO_REPLY = 0
_ARP_COMPLETE = 0x2  # ATF_COM in /proc/net/arp
_DISCARD_PORT = 9


class Peer(NamedTuple):
    """Another machine.

    Attributes:
        node: The machine's name.
        address: The machine's address.
        dns_pod: The address of a ready DNS pod on the machine, or None.
    """

    node: str
    address: IPv4Address
    dns_pod: IPv4Address | None = None


class _Fault(Enum):
    KUBELET = auto()
    POD = auto()
    TUNNELED_TCP = auto()
    LARGE_PACKETS = auto()


def find_peers(system: System, topology: Topology) -> list[Peer]:
    """Return some machines with DNS pods. On a control plane, add some other machines. Return none without an API."""
    peers = {}
    try:
        with connect_as_node(system) as connection:
            if topology.role == "control-plane":
                for node in _get(connection, f"{NODES}?limit={_MAX_KUBELETS}")["items"]:
                    peers[node["metadata"]["name"]] = _peer(node)
            for name, pod in list(_dns_pods(connection, topology.node).items())[:_MAX_DNS_PODS]:
                peers[name] = _peer(_get(connection, f"{NODES}/{name}"), pod)
    except (OSError, ApiError, ValueError, LookupError, TypeError) as error:
        log.debug("cannot read from the API server which machines to probe: %r", error)
    return [peer for peer in peers.values() if peer and peer.node != topology.node]


def check(topology: Topology, peers: Sequence[Peer]) -> list[str]:
    """Probe all peers at the same time. Return one line for each kind of fault."""
    with ThreadPoolExecutor(_MAX_KUBELETS + _MAX_DNS_PODS) as pool:
        results = list(pool.map(lambda peer: _probe(topology, peer), peers))
    lines = []
    for fault in _Fault:
        nodes = [peer.node for peer, faults in zip(peers, results, strict=True) if fault in faults]
        if nodes:
            lines.append(_explain(topology, fault, ", ".join(nodes)))
    return lines


def check_ports(servers: Mapping[ports.Port, Sequence[IPv4Address]]) -> list[str]:
    """Connect to all servers of each TCP port at the same time. Return one line for each port that is blocked."""
    pairs = [(address, port.number) for port, addresses in servers.items() for address in addresses if port.number]
    with ThreadPoolExecutor(len(pairs) + 1) as pool:
        answers = {pair: pool.submit(_answers_tcp, *pair) for pair in pairs}
        running = {address for (address, _), answer in answers.items() if answer.result()}
        silent = list({address for address, _ in pairs} - running)
        running.update(compress(silent, pool.map(_answers_ping, silent)))
    unanswered = {pair for pair, answer in answers.items() if not answer.result()}
    lines = []
    for port in servers:
        if blocked := [str(address) for address in sorted(running) if (address, port.number) in unanswered]:
            lines.append(f"cannot connect to {port} of {', '.join(blocked)} (for {port.purpose}). {_remedy(str(port))}")
    return lines


def is_neighbour(system: System, address: str) -> bool:
    """Return whether an address has answered ARP. Routers need not answer anything else."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe, suppress(OSError):
        probe.sendto(b"", (address, _DISCARD_PORT))
    time.sleep(0.2)
    entries = [line.split() for line in (system.text("/proc/net/arp") or "").splitlines()[1:]]
    return any(entry[0] == address and int(entry[2], 16) & _ARP_COMPLETE for entry in entries)


def _get(connection: Connection, uri: str) -> Json:
    return dict(json.loads(connection.exchange("GET", uri, limit=None).checked()))


def _peer(node: Json, dns_pod: IPv4Address | None = None) -> Peer | None:
    addresses = [item["address"] for item in node["status"].get("addresses", ()) if item["type"] == "InternalIP"]
    if not addresses or not is_ready(node):
        return None
    return Peer(node["metadata"]["name"], IPv4Address(addresses[0]), dns_pod)


def _dns_pods(connection: Connection, own_node: str) -> dict[str, IPv4Address]:
    """Return the name of another machine -> the address of a ready DNS pod there."""
    pods = {}
    for endpoint_slice in _get(connection, _DNS_ENDPOINTS)["items"]:
        for endpoint in endpoint_slice["endpoints"] or ():
            is_ipv4 = ":" not in endpoint["addresses"][0]  # the operator's own DNS Service may be dual-stack
            if is_ipv4 and endpoint["conditions"].get("ready") and endpoint.get("nodeName", own_node) != own_node:
                pods[endpoint["nodeName"]] = IPv4Address(endpoint["addresses"][0])
    return pods


def _probe(topology: Topology, peer: Peer) -> list[_Fault]:
    """Return what does not work on the way to a machine. Return nothing if the machine seems to be switched off."""
    faults = []
    if not _answers_tcp(peer.address, KUBELET_PORT):
        if not _answers_ping(peer.address):
            return []
        if topology.role == "control-plane":  # a firewall may close the port for all other machines
            faults.append(_Fault.KUBELET)
    if peer.dns_pod is None:
        return faults
    if not _answers_tcp(peer.dns_pod, _DNS_PORT):
        tunnel_works = topology.pods and topology.pods.has_tunnel and _answers_ping(peer.dns_pod)
        faults.append(_Fault.TUNNELED_TCP if tunnel_works else _Fault.POD)
    elif _answers_ping(peer.dns_pod) and not _answers_ping(peer.dns_pod, is_large=True):
        faults.append(_Fault.LARGE_PACKETS)
    return faults


def _explain(topology: Topology, fault: _Fault, nodes: str) -> str:
    if fault is _Fault.LARGE_PACKETS:
        return (
            f"large packets do not reach the pods on {nodes}, although small packets do, so connections between pods"
            " hang. Give all machines and switches the same MTU (mtu in the cluster file). To see the MTU: ip link"
        )
    if fault is _Fault.TUNNELED_TCP:
        return (
            f"ping reaches the DNS pods on {nodes} through the pod network, but TCP does not. Either a firewall blocks"
            " forwarded TCP, or a network interface's checksum offload is faulty. To turn that offload off, run as root"
            f" on both machines: {paths.CURRENT_PAYLOAD}/bin/ethtool --offload {TUNNEL} tx-checksum-ip-generic off."
            f" See {_RUNBOOK}"
        )
    if fault is _Fault.KUBELET:
        symptom = f"cannot connect to TCP port {KUBELET_PORT} of {nodes}, so kubectl logs and exec fail for pods there"
        traffic = "that port"
    else:
        symptom = f"cannot reach the DNS pods on {nodes} through the pod network"
        traffic = str(ports.VXLAN) if topology.pods and topology.pods.has_tunnel else "pod addresses"
        traffic += " and forwarding"
    return f"{symptom}. {_remedy(traffic)}"


def _remedy(traffic: str) -> str:
    return (
        f"The machines themselves answer. Allow {traffic} in the firewalls on both sides, and in the network between"
        f" them. See {_RUNBOOK}"
    )


def _answers_tcp(address: IPv4Address, port: int) -> bool:
    """Return whether a port accepts or refuses a connection. A refusal shows that the path works, too."""
    try:
        socket.create_connection((str(address), port), TIMEOUT_S).close()
    except ConnectionRefusedError:
        return True
    except OSError:
        return False
    return True


def _answers_ping(address: IPv4Address, *, is_large: bool = False) -> bool:
    """Return whether an address answers an ICMP echo request. A large request has the size of the route's MTU."""
    for _ in range(_PINGS):  # if a router reports a smaller MTU, the next request has that size
        with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as channel:
            channel.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_DO)
            channel.connect((str(address), 0))
            size = channel.getsockopt(socket.IPPROTO_IP, _IP_MTU) - _IP_HEADER_BYTES if is_large else _ECHO.size
            if _exchange_echo(channel, size):
                return True
    return False


def _exchange_echo(channel: socket.socket, size: int) -> bool:
    identifier = os.urandom(4)
    checksum = -int.from_bytes(_ECHO.pack(_ECHO_REQUEST, 0, 0, identifier)) % 0xFFFF  # RFC 1071; zeros add nothing
    channel.send(_ECHO.pack(_ECHO_REQUEST, 0, checksum, identifier).ljust(size, b"\0"))
    channel.settimeout(TIMEOUT_S / _PINGS)
    for _ in range(_MAX_OTHER_PACKETS):
        packet = channel.recv(128)
        header_bytes = (packet[0] & 0xF) * 4
        kind, _, _, answered = _ECHO.unpack_from(packet, header_bytes)
        if (kind, answered) == (_ECHO_REPLY, identifier):
            return True
    return False
