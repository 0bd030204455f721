"""Report the state of the add-ons for `nodebake status`."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from http import HTTPStatus

from nodebake.protocol import paths
from nodebake.protocol.kubernetes.quantities import to_bytes
from nodebake.protocol.machine.daemons import NETWORK_POLICIES

from ..host.system import System
from ..host.systemd import Unit
from ..kube.as_node import connect_as_node
from ..kube.client import ApiError

_POLICY_MEMORY = f"/sys/fs/cgroup/system.slice/{NETWORK_POLICIES}/memory.stat"
_KUBELET_FILES = ("/etc/kubernetes/kubelet.conf.d/20-cluster-file.conf", "/etc/kubernetes/kubelet.yaml")  # by priority
_RESERVED_MEMORY = re.compile(r"""^kubeReserved:\n(?: .*\n)*? +memory: ['"]?([\w.]+)""", re.MULTILINE)
_READY_FIELDS = {"deployments": "readyReplicas", "daemonsets": "numberReady"}  # resource -> field in its status


@dataclass(frozen=True)
class Addon:
    """The state of an add-on.

    Attributes:
        key: Name of the add-on in the cluster file.
        state: Text for the operator.
        needs_attention: True if the state is also shown as a warning.
    """

    key: str
    state: str
    needs_attention: bool = False


@dataclass(frozen=True)
class _Workload:
    name: str
    ready_pods: int
    desired_pods: int


def check_all(system: System, units: Sequence[Unit], *, has_api: bool) -> list[Addon]:
    """Return the state of each add-on in this machine's artifact.

    Args:
        system: The machine.
        units: The states of the machine's units.
        has_api: True if an API server answers this machine.
    """
    addons = []
    for line in (system.text(paths.ADDON_LIST) or "").splitlines():
        key, _, namespace = line.partition(" ")
        if key == "networkPolicy":
            addons.append(_check_network_policies(system, key, units))
        elif has_api:
            addons.append(_check_workloads(system, key, namespace))
        else:
            addons.append(Addon(key, "not checked, because no API server reports this machine as a healthy Node"))
    return addons


def _check_network_policies(system: System, key: str, units: Sequence[Unit]) -> Addon:
    if any(unit.name == NETWORK_POLICIES and unit.state.startswith("active") for unit in units):
        if shortage := _memory_shortage(system):
            return Addon(key, f"enforced on this machine, but {shortage}", needs_attention=True)
        return Addon(key, "enforced on this machine")
    state = (
        "the service that enforces NetworkPolicies is not running on this machine."
        f" To see why: systemctl status {NETWORK_POLICIES}"
    )
    return Addon(key, state, needs_attention=True)


def _memory_shortage(system: System) -> str:
    """Return a warning if the enforcer has outgrown the reservation, or "". The build cannot know the real pods."""
    used = re.search(r"^anon (\d+)", system.text(_POLICY_MEMORY) or "", re.MULTILINE)
    reserved = used and _RESERVED_MEMORY.search("".join(system.text(path) or "" for path in _KUBELET_FILES))
    if not used or not reserved or int(used[1]) <= to_bytes(reserved[1]):
        return ""
    return (
        f"{NETWORK_POLICIES} uses {int(used[1]) >> 20} MiB for the cluster's pods, and the kubelet reserves only"
        f" {reserved[1]}. Raise kubelet.config.kubeReserved.memory in the cluster file, and update the cluster"
    )


def _check_workloads(system: System, key: str, namespace: str) -> Addon:
    try:
        workloads = list(_list_workloads(system, namespace))
    except (OSError, ApiError, ValueError, LookupError) as error:
        if isinstance(error, ApiError) and error.status == HTTPStatus.FORBIDDEN:  # the permission comes with the add-on
            return Addon(key, "not installed, or replaced by extraObjects in the cluster file")
        return Addon(key, f"not checked: cannot list the add-on's Deployments and DaemonSets: {error}")
    state = ", ".join(f"{item.name}: {item.ready_pods} of {item.desired_pods} pods ready" for item in workloads)
    if workloads and all(item.ready_pods >= item.desired_pods for item in workloads):
        return Addon(key, state)
    state = state or "the add-on has no pods"
    return Addon(key, f"{state}. To see why: kubectl -n {namespace} describe pods", needs_attention=True)


def _list_workloads(system: System, namespace: str) -> Iterator[_Workload]:
    with connect_as_node(system) as connection:
        for resource, ready_field in _READY_FIELDS.items():
            response = connection.exchange("GET", f"/apis/apps/v1/namespaces/{namespace}/{resource}")
            for item in json.loads(response.checked())["items"]:
                desired = item["spec"].get("replicas", item["status"].get("desiredNumberScheduled", 0))
                yield _Workload(item["metadata"]["name"], item["status"].get(ready_field, 0), desired)
