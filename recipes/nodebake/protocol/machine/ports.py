"""The ports between machines. The report lists them for firewalls, and `nodebake status` probes most of them."""

from __future__ import annotations

from typing import NamedTuple

from . import daemons


class Port(NamedTuple):
    """A port that a firewall has to open.

    Attributes:
        protocol: "TCP", "UDP" or "VRRP".
        number: None if the protocol has no ports.
        purpose: A noun phrase for operators.
    """

    protocol: str
    number: int | None
    purpose: str

    def __str__(self) -> str:
        return f"{self.protocol} port {self.number}" if self.number else self.protocol


API = Port("TCP", daemons.API_PORT, "the API server")
CONTENT = Port("TCP", daemons.CONTENT_PORT, "images and updates")
METRICS = Port("TCP", daemons.METRICS_PORT, "metrics for Prometheus")  # not checked: the cluster works without it
KUBELET = Port("TCP", daemons.KUBELET_PORT, "kubectl logs and exec")
ETCD_CLIENTS = Port("TCP", daemons.ETCD_CLIENT_PORT, "etcd clients")
ETCD_PEERS = Port("TCP", daemons.ETCD_PEER_PORT, "etcd peers")
ETCD_STATE = Port("TCP", daemons.ETCD_STATE_PORT, "etcd member state")
VXLAN = Port("UDP", 8472, "the pod network")
NTP = Port("UDP", 123, "the time server")
VRRP = Port("VRRP", None, "the virtual IP")
