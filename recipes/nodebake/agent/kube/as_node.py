"""Connect to the Kubernetes API with the certificate of this machine's kubelet."""

from __future__ import annotations

import re
import ssl
from contextlib import closing

from nodebake.protocol import paths
from nodebake.protocol.types import Json

from ..host.system import System
from . import api_servers
from .client import Connection

TIMEOUT_S = 3.0


def is_ready(item: Json) -> bool:
    """Return whether a Node or a Pod has the condition Ready."""
    conditions = item.get("status", {}).get("conditions") or ()
    return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)


def connect_as_node(system: System, seconds: float = TIMEOUT_S) -> closing[Connection]:
    """Return a connection to the API with the kubelet's certificate. `seconds` is its timeout.

    Raises:
        OSError: The kubelet has no certificate.
    """
    return closing(Connection(node_url(system, "") or "", node_context(system), seconds))


def node_url(system: System, name: str) -> str | None:
    """Return the URL of a Node, or None if this machine's kubelet has not joined the cluster."""
    config = system.text(paths.KUBE_PROXY_KUBECONFIG) or ""
    server = re.search(r'^ +server: "(https://[^"]+)"$', config, re.MULTILINE)
    return f"{server[1]}/api/v1/nodes/{name}" if server and system.exists(paths.KUBELET_CERTIFICATE) else None


def node_context(system: System) -> ssl.SSLContext:
    """Return a TLS context that trusts the cluster's CA, and presents the kubelet's certificate."""
    context = ssl.create_default_context(cafile=str(system.path(paths.KUBERNETES_CA)))
    context.load_cert_chain(system.path(paths.KUBELET_CERTIFICATE))
    return context


def api_server(system: System) -> api_servers.ApiServer | None:
    """Return the server that this machine's kubelet connects to: a load balancer, or its own machine."""
    match = re.search(
        r'^ +server: "https://([^":]+):([0-9]+)"$', system.text(paths.KUBE_PROXY_KUBECONFIG) or "", re.MULTILINE
    )
    return api_servers.ApiServer("", match[1], int(match[2])) if match else None
