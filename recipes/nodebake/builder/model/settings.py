"""Settings of Kubernetes and etcd that the cluster file passes on under upstream's names."""

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from nodebake.builder.model.findings import Loc

Flags = tuple[tuple[str, str], ...]  # name without dashes and value, sorted by name
_POD_SECURITY_DEFAULTS = {"enforce": "baseline", "audit": "restricted", "warn": "restricted"}


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings for the whole cluster. Those of the kubelet belong to each node.

    Attributes:
        api_server: Flags of kube-apiserver.
        controller_manager: Flags of kube-controller-manager.
        scheduler: Flags of kube-scheduler.
        etcd: Flags of etcd.
        authentication: Fields of an AuthenticationConfiguration as JSON, or "".
        audit_policy: Fields of an audit Policy as JSON, or "" for Nodebake's policy.
        pod_security: Fields of a PodSecurityConfiguration as JSON, or "".
        kube_proxy: Fields of a KubeProxyConfiguration as JSON, or "".
    """

    api_server: Flags = ()
    controller_manager: Flags = ()
    scheduler: Flags = ()
    etcd: Flags = ()
    authentication: str = ""
    audit_policy: str = ""
    pod_security: str = ""
    kube_proxy: str = ""

    @property
    def has_node_port_addresses(self) -> bool:
        """True if the operator chooses the addresses on which NodePorts answer."""
        return "nodePortAddresses" in json.loads(self.kube_proxy or "{}")

    @property
    def node_port_range(self) -> str:
        """The NodePorts as FIRST-LAST. The API server's flag may also be one port, or FIRST+OFFSET."""
        flag = dict(self.api_server).get("service-node-port-range", "")
        ports = [int(number) for number in re.findall(r"\d+", flag)] or [30000, 32767]
        return f"{ports[0]}-{sum(ports) if '+' in flag else ports[-1]}"

    @property
    def effective_pod_security(self) -> dict[str, Any]:
        """The defaults and exemptions that the API servers get. The cluster needs the exemption of kube-system."""
        fields = merge({"defaults": _POD_SECURITY_DEFAULTS, "exemptions": {}}, json.loads(self.pod_security or "{}"))
        namespaces = fields["exemptions"].setdefault("namespaces", [])
        if "kube-system" not in namespaces:
            namespaces.append("kube-system")
        return fields


def merge(base: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Merge mappings at every depth. Any other value, also a list, replaces the value of the base (RFC 7396)."""
    merged = dict(base)
    for key, value in changes.items():
        are_mappings = isinstance(value, Mapping) and isinstance(base.get(key), Mapping)
        merged[key] = merge(base[key], value) if are_mappings else value
    return merged


def leaves(value: Any, path: Loc = ()) -> Iterator[tuple[Loc, Any]]:
    """Yield the path and the value of each scalar."""
    if isinstance(value, dict | list):
        for step, child in value.items() if isinstance(value, dict) else enumerate(value):
            yield from leaves(child, (*path, step))
    else:
        yield path, value
