"""Decide whether a machine is dead, take it out of service, and put it back.

The taint makes Kubernetes delete the machine's pods and detach their volumes without waiting for the kubelet. See
https://kubernetes.io/docs/concepts/cluster-administration/node-shutdown/#non-graceful-node-shutdown.
"""

from __future__ import annotations

import socket
import time

from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes import workloads
from nodebake.protocol.machine.daemons import KUBELET_PORT
from nodebake.protocol.types import Json

from ...kube.client import Api, get_object, try_call
from ...kube.resources import NODES

_TAINT = {"key": "node.kubernetes.io/out-of-service", "value": "nodeshutdown", "effect": "NoExecute"}
_LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
_LEASE_S = 40  # the kubelet's default
_CONNECT_S = 3


def require_dead(api: Api, name: str) -> None:
    """Raise AgentError if a machine shows a sign of life. One that is only cut off still writes to network volumes."""
    node = get_object(api, f"{NODES}/{name}")
    renewed_at = workloads.seconds(get_object(api, f"{_LEASES}/{name}").get("spec", {}).get("renewTime"))
    remedy = "Repair the machine. Or power it off, and run the command again after a minute"
    if (node and not workloads.is_offline(node)) or abs(time.time() - renewed_at) < _LEASE_S:
        raise AgentError(f"{name} is not dead: its kubelet has reported within the last minute", remedy)
    if address := next(filter(_answers, _addresses(node)), ""):
        raise AgentError(f"{name} is not dead: its address {address} answers", remedy)


def require_alive(node: Json) -> None:
    """Raise AgentError if a Ready machine does not answer. A Node stays Ready for a while after its machine's death."""
    if _addresses(node) and not any(map(_answers, _addresses(node))):
        problem = f"{node['metadata']['name']} does not answer, but its Node is still Ready"
        raise AgentError(problem, "If the machine is off, run the command again after a minute")


def boot_id(node: Json) -> str:
    """Return the ID that changes when a machine restarts, or "" if it has no Node."""
    return str(node.get("status", {}).get("nodeInfo", {}).get("bootID", ""))


def is_out(node: Json) -> bool:
    """Return whether a Node has the taint."""
    return any(taint["key"] == _TAINT["key"] for taint in node.get("spec", {}).get("taints", ()))


def set_out(api: Api, name: str, *, out: bool) -> None:
    """Add or remove the taint, if the Node exists."""
    path = f"{NODES}/{name}"
    while (node := get_object(api, path)) and is_out(node) != out:
        others = [taint for taint in node["spec"].get("taints", ()) if taint["key"] != _TAINT["key"]]
        node["spec"]["taints"] = [*others, _TAINT] if out else others
        try_call(api, "PUT", path, node)


def _addresses(node: Json) -> list[str]:
    return [item["address"] for item in node.get("status", {}).get("addresses", ()) if item["type"] == "InternalIP"]


def _answers(address: str) -> bool:
    try:
        socket.create_connection((address, KUBELET_PORT), _CONNECT_S).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)  # only a running kernel refuses
    return True
