"""Settings of Kubernetes and etcd that the cluster file passes on under upstream's names."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

Flags = tuple[tuple[str, str], ...]  # name without dashes and value, sorted by name


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings for the whole cluster. Those of the kubelet belong to each node.

    Attributes:
        api_server: Flags of kube-apiserver.
        controller_manager: Flags of kube-controller-manager.
        scheduler: Flags of kube-scheduler.
        etcd: Flags of etcd.
        authentication: Fields of an AuthenticationConfiguration as JSON, or "".
        kube_proxy: Fields of a KubeProxyConfiguration as JSON, or "".
    """

    api_server: Flags = ()
    controller_manager: Flags = ()
    scheduler: Flags = ()
    etcd: Flags = ()
    authentication: str = ""
    kube_proxy: str = ""


def merge(base: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Merge mappings at every depth. Any other value, also a list, replaces the value of the base (RFC 7396)."""
    merged = dict(base)
    for key, value in changes.items():
        are_mappings = isinstance(value, Mapping) and isinstance(base.get(key), Mapping)
        merged[key] = merge(base[key], value) if are_mappings else value
    return merged
