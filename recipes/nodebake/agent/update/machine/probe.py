"""Prove that this node can start a pod.

The node labels itself, and the DaemonSet kube-system/nodebake-probe then gives the node a pod. So the check covers the
kubelet, the container runtime and the pod network, and depends on no pod of a tenant.
"""

from __future__ import annotations

import json
import logging
from typing import Any, NamedTuple

from nodebake.protocol.types import Json
from nodebake.protocol.updates.rollout import PROBE, PROBE_LABEL

from ...host import identity
from ...host.system import System
from ...kube.as_node import connect_as_node, is_ready
from ...kube.client import MERGE, ApiError
from ...kube.resources import NAMESPACE, NODES

log = logging.getLogger(__name__)

_LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
_PRESSURES = ("MemoryPressure", "DiskPressure", "PIDPressure")


class HealthProblem(NamedTuple):
    """The reason why an activation has not succeeded yet.

    Attributes:
        text: The reason, for operators.
        is_local: Whether this machine is the cause. Otherwise a rollback would not help.
    """

    text: str
    is_local: bool = True


class Probe:
    """One probe of this node. All methods but close() raise OSError or ApiError.

    Args:
        system: This machine, whose kubelet has a certificate.
    """

    def __init__(self, system: System) -> None:
        self._system = system
        self._name = identity.identity(system).node
        self._old_pods: set[str] | None = None  # UIDs of the probe pods from before this probe
        self._old_heartbeat = ""
        self._has_succeeded = False

    def check(self) -> HealthProblem | None:
        """Return why the Node is not Ready or has not started the probe pod, or None. The first call asks for a pod."""
        node = self._request("GET", f"{NODES}/{self._name}")
        if not is_ready(node):
            messages = [item.get("message", "") for item in _conditions(node) if item["type"] == "Ready"]
            return HealthProblem(f"the Kubernetes Node is not Ready: {''.join(messages) or 'no report of the kubelet'}")
        if self._has_succeeded:
            return None
        pods = self._request("GET", f"/api/v1/pods?fieldSelector=spec.nodeName={self._name}")["items"]
        probes = [pod for pod in pods if _is_probe(pod)]
        if self._old_pods is None:
            self._request_new_pod(probes)
        new_probes = [pod for pod in probes if pod["metadata"]["uid"] not in (self._old_pods or ())]
        if any(map(is_ready, new_probes)):
            self._has_succeeded = True
        elif shortage := _shortage(node, pods):
            if self._heartbeat() == self._old_heartbeat:  # until then, Ready may be the report of the old kubelet
                return HealthProblem("the kubelet has sent no heartbeat to the API server since the change")
            log.warning("not waiting for the probe pod, because other pods have exhausted this node: %s", shortage)
            self._has_succeeded = True
        elif new_probes:
            name = f"{NAMESPACE}/{new_probes[0]['metadata']['name']}"
            return HealthProblem(f"the probe pod {name} does not start: {_describe(new_probes[0])}")
        else:
            command = f"kubectl -n {NAMESPACE} describe daemonset {PROBE}"
            return HealthProblem(f"no probe pod was scheduled on this node (to see why: {command})", is_local=False)
        return None

    def close(self) -> None:
        """Remove the label, so that the DaemonSet deletes its pod."""
        try:
            self._set_label(None)
        except (OSError, ApiError) as error:
            log.warning(
                "cannot remove the label %s from this Node: %s. Its probe pod keeps running", PROBE_LABEL, error
            )

    def _request_new_pod(self, old_pods: list[Json]) -> None:
        for pod in old_pods:
            self._request("DELETE", f"/api/v1/namespaces/{NAMESPACE}/pods/{pod['metadata']['name']}")
        self._set_label("true")
        self._old_heartbeat = self._heartbeat()
        self._old_pods = {pod["metadata"]["uid"] for pod in old_pods}

    def _heartbeat(self) -> str:
        return str(self._request("GET", f"{_LEASES}/{self._name}")["spec"]["renewTime"])

    def _set_label(self, value: str | None) -> None:
        self._request("PATCH", f"{NODES}/{self._name}", {"metadata": {"labels": {PROBE_LABEL: value}}})

    def _request(self, method: str, path: str, patch: Json | None = None) -> Any:
        with connect_as_node(self._system, 15) as connection:
            if patch is None:
                return json.loads(connection.exchange(method, path, limit=None).checked())
            response = connection.exchange(method, path, json.dumps(patch).encode(), {"Content-Type": MERGE})
            return json.loads(response.checked())


def _is_probe(pod: Json) -> bool:
    return pod["metadata"]["namespace"] == NAMESPACE and PROBE_LABEL in pod["metadata"].get("labels", ())


def _conditions(node: Json) -> list[Json]:
    return list(node["status"].get("conditions", ()))


def _shortage(node: Json, pods: list[Json]) -> str:
    """Return what tenants' pods have used up, so that the node accepts no further pod, or ""."""
    for condition in _conditions(node):
        if condition["type"] in _PRESSURES and condition["status"] == "True":
            return str(condition["type"])
    if any(_is_probe(pod) and pod["status"].get("reason") == "OutOfpods" for pod in pods):
        return "it was full when the probe pod arrived"
    running = [pod for pod in pods if not _is_probe(pod) and pod["status"]["phase"] not in ("Succeeded", "Failed")]
    capacity = node["status"].get("allocatable", {}).get("pods", "")
    is_full = capacity.isdecimal() and len(running) >= int(capacity)
    return f"it has its maximum of {capacity} pods" if is_full else ""


def _describe(pod: Json) -> str:
    for container in pod["status"].get("containerStatuses", ()):
        for state in container["state"].values():
            if "reason" in state:
                return f"{state['reason']} {state.get('message', '')}".strip()
    return str(pod["status"].get("message") or pod["status"]["phase"])
