"""Report the warnings of `nodebake status` once a day, in the journal and as a condition of this machine's Node."""

from __future__ import annotations

import json
from collections.abc import Sequence
from datetime import datetime
from urllib.parse import urlsplit

from nodebake.protocol.types import Json

from ..host.system import System
from ..kube.as_node import connect_as_node, node_url
from ..kube.client import STRATEGIC_MERGE
from . import certificates
from .collect import Status

CONDITION = "NodebakeWarning"  # in `kubectl describe node`
_TIMEOUT_S = 20.0


def warnings(status: Status) -> list[str]:
    """Return what needs an administrator's attention although the machine works, one line each."""
    return [*certificates.problems(status.certificates), *status.warnings]


def set_condition(system: System, node: str, lines: Sequence[str], now: datetime) -> None:
    """Write the warnings to a condition of this machine's Node, with the kubelet's certificate.

    A machine without a kubelet has no Node, so its warnings are only in its journal.

    Raises:
        OSError: The API server cannot be reached.
        ApiError: The API server rejects the request.
    """
    url = node_url(system, node)
    if url is None:
        return
    path = urlsplit(url).path
    with connect_as_node(system, _TIMEOUT_S) as connection:
        node_object = json.loads(connection.exchange("GET", path).checked())
        condition = _new_condition(node_object["status"].get("conditions", ()), lines, now)
        patch = json.dumps({"status": {"conditions": [condition]}}).encode()
        connection.exchange("PATCH", f"{path}/status", patch, {"Content-Type": STRATEGIC_MERGE}).checked()


def _new_condition(current_conditions: Sequence[Json], lines: Sequence[str], now: datetime) -> Json:
    previous: Json = next((condition for condition in current_conditions if condition["type"] == CONDITION), {})
    status = "True" if lines else "False"
    timestamp = f"{now:%Y-%m-%dT%H:%M:%SZ}"
    return {
        "type": CONDITION,
        "status": status,
        "reason": "SeeMessage" if lines else "NoWarnings",
        "message": "; ".join(lines) or "nodebake status has no warnings",
        "lastHeartbeatTime": timestamp,
        "lastTransitionTime": previous["lastTransitionTime"] if previous.get("status") == status else timestamp,
    }
