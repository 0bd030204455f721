"""The daemons that listen on TCP ports: first boot checks that the ports are free, and status checks their health."""

from __future__ import annotations

import re
from typing import Literal, NamedTuple

API_PORT = 6443
CONTENT_PORT = 6444
REGISTRY_SERVICE = "nodebake-registry"  # in kube-system: the Service for that port, and the ConfigMap with its CA
METRICS_PORT = 6445
PROXY_METRICS_PORT = 10249
KUBELET_PORT = 10250
CONTROLLER_MANAGER_PORT = 10257
SCHEDULER_PORT = 10259
ETCD_CLIENT_PORT = 2379
ETCD_PEER_PORT = 2380
ETCD_METRICS_PORT = 2381
ETCD_STATE_PORT = 2382  # nodebake-heal.service answers the other etcd machines
NETWORK_POLICIES = "network-policies.service"
CONTENT = "nodebake-content.service"
METRICS = "nodebake-metrics.service"
BALANCER = "api-balancer.service"
CONTROLLER = "nodebake-controller.service"


class Daemon(NamedTuple):
    """A daemon with its health endpoint.

    Attributes:
        unit: Name of the daemon's systemd unit.
        port: Port of the health endpoint, on the loopback address.
        path: URL path of the health endpoint.
        tls: "" without TLS, "verified" if the cluster's CA signed the certificate, otherwise "unverified".
        other_ports: All other ports on which the daemon listens.
    """

    unit: str
    port: int
    path: str
    tls: Literal["", "verified", "unverified"] = ""
    other_ports: tuple[int, ...] = ()

    @property
    def name(self) -> str:
        """The unit's name without its suffix."""
        return self.unit.removesuffix(".service")


DAEMONS = (
    Daemon(
        "etcd.service", ETCD_METRICS_PORT, "/health", other_ports=(ETCD_CLIENT_PORT, ETCD_PEER_PORT, ETCD_STATE_PORT)
    ),
    Daemon("kube-apiserver.service", API_PORT, "/readyz", "verified"),
    Daemon("kube-controller-manager.service", CONTROLLER_MANAGER_PORT, "/healthz", "unverified"),
    Daemon("kube-scheduler.service", SCHEDULER_PORT, "/healthz", "unverified"),
    Daemon(CONTENT, CONTENT_PORT, "/healthz", "unverified"),
    Daemon(BALANCER, API_PORT, "/readyz", "verified"),
    Daemon("kubelet.service", 10248, "/healthz", other_ports=(KUBELET_PORT,)),
    Daemon("kube-proxy.service", 10256, "/healthz", other_ports=(PROXY_METRICS_PORT,)),
    Daemon("flanneld.service", 10271, "/healthz"),
    Daemon(NETWORK_POLICIES, 10272, "/metrics"),
)

_WANTED = re.compile(r"^/etc/systemd/system/[\w.-]+\.target\.wants/(\S+)$", re.MULTILINE)
FIRST_BOOT_UNIT = "nodebake-first-boot.service"


def enabled_units(files: str) -> list[str]:
    """Return the units that a list of files enables, sorted, except first boot. The list has one path per line."""
    return sorted({*_WANTED.findall(files)} - {FIRST_BOOT_UNIT})
