"""The command `nodebake status --cluster`: all machines in one table.

Each machine sends its health to all control planes when it asks them for updates. So the table includes machines
without a kubelet, and does not need the Kubernetes API or etcd.
"""

from __future__ import annotations

import json
import logging
import re
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass, field, replace
from enum import StrEnum
from pathlib import Path

from nodebake.protocol import deadlines
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.tables import table
from nodebake.protocol.target import Position
from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.types import Json

from ..host import generations
from ..host.log import abbreviate
from ..host.system import System
from ..kube.as_node import is_ready
from ..kube.client import ApiError
from ..kube.resources import NODES
from ..status.target import finished_generation, next_bundle_advice, pause_warnings
from ..update.command import machine_list
from ..volumes import listing
from ..volumes.listing import Listing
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
    """One machine. recipes/docs/reference/cluster-status.md describes the fields, which are the keys of the JSON."""

    name: str
    role: str | None
    health: ReportedHealth
    problem: str
    node: list[str]
    kubelet: str | None
    position: Position = Position.UNKNOWN
    reason: str = ""
    set_aside: Listing = field(default_factory=Listing)

    @property
    def needs_attention(self) -> bool:
        is_healthy = self.health == ReportedHealth.HEALTHY and {"Ready", _CORDONED}.issuperset(self.node)
        return not is_healthy or self.position == Position.BEHIND


def show(*, as_json: bool) -> ExitCode:
    """Print all machines. Return FAILURE if a machine needs attention.

    Raises:
        AgentError: This is not root on a control plane, or the content service does not answer.
    """
    rows = read_rows()
    is_healthy = not any(row.needs_attention for row in rows)
    warnings = pause_warnings(System())
    if any(row.kubelet for row in rows):  # the API server has answered
        from ..status import copies, deleted_objects  # need `cryptography`, which only control planes have

        warnings += deleted_objects.warnings(System())
        warnings += copies.state(System())[1]
    since = finished_generation(generations.record(System()).target)
    head = generations.of_node_files(System())
    dates = sorted(deadlines.in_facts(head.facts if head else {}))
    if as_json:
        document = {
            "healthy": is_healthy,
            "machines": list(map(asdict, rows)),
            "warnings": warnings,
            "since": since,
            "deadlines": [{"action": action, "date": f"{time:%Y-%m-%d}"} for time, action in dates],
        }
        print(json.dumps(document, indent=1))
    else:
        wrapped = [table([[warning]]) for warning in warnings]
        print(
            text(rows),
            *(f"Certificates: {deadline}." for deadline in dates),
            *wrapped,
            *next_bundle_advice(since),
            sep="\n",
        )
    return ExitCode.OK if is_healthy else ExitCode.FAILURE


def read_rows() -> list[MachineRow]:
    """Return all machines, sorted by role and name."""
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
    if nodes and name in nodes:
        states = _node_states(nodes[name])
        kubelet = nodes[name]["status"]["nodeInfo"]["kubeletVersion"]
        try:
            set_aside = listing.of_node(nodes[name])
        except UnreadableRecord as error:
            log.warning("%s: %s", name, error)
    elif role in _KUBELET_ROLES:
        states = ["unknown" if nodes is None else "missing"]
    return MachineRow(name, role, health, problem or "", states, kubelet, set_aside=set_aside)


def _node_states(node: Json) -> list[str]:
    conditions = {condition["type"]: condition["status"] for condition in node["status"].get("conditions", ())}
    states = ["Ready" if is_ready(node) else "NotReady"]
    states += [name for name in _PRESSURES if conditions.get(name) == "True"]
    if node["spec"].get("unschedulable"):
        states.append(_CORDONED)
    return states


def text(rows: Sequence[MachineRow]) -> str:
    """Return the table, followed by the machines' problems."""
    cells = [
        (row.name, row.role or "-", row.health, ", ".join(row.node) or "-", row.kubelet or "-", row.position)
        for row in rows
    ]
    paragraphs = [table([("MACHINE", "ROLE", "HEALTH", "NODE", "KUBELET", "POSITION"), *cells])]
    if problems := [(row.name, row.problem) for row in rows if row.problem]:
        paragraphs.append(f"problems\n{table(problems, indent=2)}")
    if amounts := [(row.name, row.set_aside.describe()) for row in rows if row.set_aside.count]:
        paragraphs.append(f"set aside\n{table(amounts, indent=2)}\n{listing.advice('MACHINE')}")
    reasons: dict[str, list[str]] = {}
    for row in rows:
        reasons.setdefault(row.reason, []).append(row.name)
    if deviations := [(abbreviate(names), reason) for reason, names in reasons.items() if reason]:
        paragraphs.append(f"not at the target\n{table(deviations, indent=2)}")
    if names := [row.name for row in rows if row.needs_attention]:
        paragraphs.append(f"Run sudo nodebake status on: {abbreviate(names)}")
    else:
        paragraphs.append(f"All machines are healthy{', but not all run the target' if deviations else ''}.")
    return "\n\n".join(paragraphs)
