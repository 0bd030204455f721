"""Read the machines for `nodebake status --cluster`.

Each machine sends its health to all control planes when it asks them for updates. So the rows include machines
without a kubelet, and do not need the Kubernetes API or etcd.
"""

from __future__ import annotations

import logging
import re
import tempfile
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path

from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.types import Json
from nodebake.protocol.updates.target import Position

from ..host.log import abbreviate
from ..host.system import System
from ..kube.as_node import is_ready
from ..kube.client import ApiError
from ..kube.resources import NODES
from ..status.certificates import WORKER_ANNOTATION
from ..status.cluster.overview import Kind, Problem
from ..update.command import machine_list
from ..volumes import set_aside_list
from ..volumes.set_aside_list import Listing
from .requirements import local_content_service

log = logging.getLogger(__name__)

_TIMEOUT_S = 15
_KUBELET_ROLES = ("control-plane", "worker")
_PRESSURES = ("DiskPressure", "MemoryPressure", "PIDPressure")
_CORDONED = "cordoned"


class ReportedHealth(StrEnum):
    """The result of a machine's last report."""

    HEALTHY = "healthy"
    NOT_HEALTHY = "not healthy"
    NO_REPORT = "no report"


@dataclass(frozen=True)
class MachineRow:
    """One machine. recipes/docs/troubleshoot.md describes the fields, which are the keys of the JSON."""

    name: str
    role: str | None
    health: ReportedHealth
    problem: str
    node: list[str]
    kubelet: str | None
    position: Position = Position.UNKNOWN
    reason: str = ""
    set_aside: Listing = field(default_factory=Listing)
    certificate_expires: str | None = None

    @property
    def needs_attention(self) -> bool:
        is_healthy = self.health == ReportedHealth.HEALTHY and {"Ready", _CORDONED}.issuperset(self.node)
        return not is_healthy or self.position == Position.BEHIND

    @property
    def is_down(self) -> bool:
        """True if neither the agent nor the kubelet works, so that a command on the machine is of no use."""
        return self.health == ReportedHealth.NO_REPORT and "NotReady" in self.node

    @property
    def fault(self) -> str:
        """Return why the machine is not healthy, or "". A silent machine explains the state of its Node."""
        if self.health == ReportedHealth.NO_REPORT:
            return "no report"
        states = [state for state in self.node if state not in ("Ready", _CORDONED)]
        return "; ".join(filter(None, (self.problem, f"Node: {', '.join(states)}" if states else "")))


def read() -> list[MachineRow]:
    """Return all machines, sorted by role and name.

    Raises:
        AgentError: This is not root on a control plane, or the content service does not answer.
    """
    content = local_content_service(_TIMEOUT_S)
    problems = content.call("GET", "/health")
    positions = content.call("GET", "/positions")
    roles = machine_list.read(System()).roles
    nodes = _read_nodes()
    rows = [_row(name, roles.get(name), problems.get(name), nodes) for name in {*roles, *(nodes or ())}]
    for index, row in enumerate(rows):
        if row.name in problems and row.name in positions:
            position, reason = positions[row.name]
            rows[index] = replace(row, position=Position(position), reason=reason)
    rows.sort(key=lambda row: (row.role or "", re.sub(r"\d+", lambda digits: digits[0].zfill(9), row.name)))
    return rows


def problems(rows: Sequence[MachineRow]) -> list[Problem]:
    """Return the problems of the machines. Machines with the same problem share an entry."""
    names = defaultdict(list)
    for row in rows:
        if row.fault:
            names[row.fault].append(row.name)
        if row.reason or row.position == Position.BEHIND:
            names[f"not at the target generation: {row.reason or row.position}"].append(row.name)
    return [Problem(Kind.MACHINE, names[text], f"{abbreviate(names[text])}: {text}") for text in names]


def _read_nodes() -> dict[str, Json] | None:
    """Return name -> Node, or None if this machine's API server does not answer."""
    from ..update.coordinator.rollout_configmap import (
        RolloutConfigMap,  # it needs `cryptography`, which only control planes have
    )

    try:
        with (
            tempfile.TemporaryDirectory(dir="/run") as folder,
            closing(RolloutConfigMap(System(), Path(folder)).api) as api,
        ):
            return {node["metadata"]["name"]: node for node in api.items(NODES)}
    except (OSError, ApiError) as error:
        log.warning("cannot read the Nodes from this machine's API server: %s", error)
        return None


def _row(name: str, role: str | None, problem: str | None, nodes: Mapping[str, Json] | None) -> MachineRow:
    health = ReportedHealth.NO_REPORT
    if problem is not None:
        health = ReportedHealth.NOT_HEALTHY if problem else ReportedHealth.HEALTHY
    states = []
    kubelet = None
    set_aside = Listing()
    expires = None
    if nodes and name in nodes:
        states = _node_states(nodes[name])
        kubelet = nodes[name]["status"]["nodeInfo"]["kubeletVersion"]
        expires = _certificate_expiry(nodes[name])
        try:
            set_aside = set_aside_list.of_node(nodes[name])
        except UnreadableRecord as error:
            log.warning("%s: %s", name, error)
    elif role in _KUBELET_ROLES:
        states = ["unknown" if nodes is None else "missing"]
    return MachineRow(
        name, role, health, problem or "", states, kubelet, set_aside=set_aside, certificate_expires=expires
    )


def _certificate_expiry(node: Json) -> str | None:
    day: str = node["metadata"].get("annotations", {}).get(WORKER_ANNOTATION, "")
    return day if re.fullmatch(r"\d{4}-\d\d-\d\d", day, re.ASCII) else None


def _node_states(node: Json) -> list[str]:
    conditions = {condition["type"]: condition["status"] for condition in node["status"].get("conditions", ())}
    states = ["Ready" if is_ready(node) else "NotReady"]
    states += [name for name in _PRESSURES if conditions.get(name) == "True"]
    if node["spec"].get("unschedulable"):
        states.append(_CORDONED)
    return states
