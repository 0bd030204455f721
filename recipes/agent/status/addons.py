"""Report the state of the add-ons for `nodebake status`."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from http import HTTPStatus

from ..host.system import System
from ..host.systemd import Unit
from ..kube.as_node import connect_as_node
from ..kube.client import ApiError
from ..protocol.daemons import NETWORK_POLICIES

_LIST = "/etc/nodebake/addons"  # one line for each add-on: key of the cluster file, namespace


@dataclass(frozen=True)
class Addon:
    """The state of an add-on. key: in the cluster file"""

    key: str
    state: str
    needs_attention: bool = False


def ask(system: System, units: Sequence[Unit], *, has_api: bool) -> list[Addon]:
    """Return the add-ons of this machine's artifact. has_api: whether an API server answers this machine"""
    addons = []
    for line in (system.text(_LIST) or "").splitlines():
        key, _, namespace = line.partition(" ")
        if key == "networkPolicy":
            is_running = any(unit.name == NETWORK_POLICIES and unit.state.startswith("active") for unit in units)
            reason = f"the enforcer is not running on this machine. The reason: systemctl status {NETWORK_POLICIES}"
            addons.append(Addon(key, "enforced on this machine" if is_running else reason, not is_running))
        else:
            addons.append(_in_cluster(system, key, namespace) if has_api else Addon(key, "not checked"))
    return addons


def _in_cluster(system: System, key: str, namespace: str) -> Addon:
    try:
        workloads = list(_workloads(system, namespace))
    except (OSError, ApiError, ValueError, LookupError) as error:
        if isinstance(error, ApiError) and error.status == HTTPStatus.FORBIDDEN:  # the permission comes with the add-on
            return Addon(key, "not installed, or replaced by extraObjects")
        return Addon(key, f"not checked: {error}")
    state = ", ".join(f"{name}: {ready} of {wanted} pods ready" for name, ready, wanted in workloads)
    if workloads and all(ready >= wanted for _, ready, wanted in workloads):
        return Addon(key, state)
    return Addon(key, f"{state or 'no pods'}. The reason: kubectl -n {namespace} describe pods", True)


def _workloads(system: System, namespace: str) -> Iterator[tuple[str, int, int]]:
    """Yield the name of each workload, and its numbers of ready and of wanted pods."""
    with connect_as_node(system) as connection:
        for kind, ready in (("deployments", "readyReplicas"), ("daemonsets", "numberReady")):
            answer = connection.exchange("GET", f"/apis/apps/v1/namespaces/{namespace}/{kind}")
            for item in json.loads(answer.checked())["items"]:
                wanted = item["spec"].get("replicas", item["status"].get("desiredNumberScheduled", 0))
                yield item["metadata"]["name"], item["status"].get(ready, 0), wanted
