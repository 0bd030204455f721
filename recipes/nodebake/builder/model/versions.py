"""The components whose versions a cluster file can set. kubernetes.py has the versions of Kubernetes."""

import re
from typing import Final

# Component -> the minor version for which Nodebake's configuration is written. components.yaml pins a release of it.
SERIES: Final = {
    "etcd": "v3.7",
    "containerd": "v2.3",
    "runc": "v1.5",
    "cni-plugins": "v1.9",
    "flannel": "v0.28",
    "coredns": "v1.14",
    "cri-tools": "v1.36",
    "pause": "3.10",
    "kube-network-policies": "v0.8",
    "metrics-server": "v0.8",
    "local-path-provisioner": "v0.0",
    "metallb": "v0.16",
    "traefik": "v3.6",
    "helm": "v4.3",
}


def numbers(version: str) -> tuple[int, ...]:
    """Return (1, 5, 2) for "v1.5.2". The results have the order of the releases.

    A release candidate precedes the patch release 0, so "v1.38.0-rc.2" gives (1, 38, -1, 2).
    """
    series, is_candidate, candidate = version.partition(".0-rc.")
    if is_candidate:
        return (*numbers(series), -1, *numbers(candidate))
    return tuple(map(int, re.findall("[0-9]+", version)))


def setting(component: str) -> str:
    """Return the key of the cluster file that sets a component's version."""
    return "kubernetes.version" if component == "kubernetes" else f"versions.{component}"
