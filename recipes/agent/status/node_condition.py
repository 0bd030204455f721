"""Report the warnings of `nodebake status` once a day, in the journal and as a condition of this machine's Node."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import closing
from datetime import datetime
from urllib.parse import urlsplit

from ..host.system import System
from ..kube.as_node import node_access
from ..kube.client import STRATEGIC_MERGE, Connection
from ..protocol.types import Json
from .collect import Status

CONDITION = "NodebakeWarning"  # in `kubectl describe node`
_ANSWER_S = 20.0


def warnings(status: Status) -> list[str]:
    """Return what needs an administrator's attention although the machine works, one line each."""
    ended = [f"{certificate.path} {certificate.problem}" for certificate in status.certificates if certificate.problem]
    return [*ended, *status.warnings]


def set_condition(system: System, node: str, lines: Sequence[str], now: datetime) -> None:
    """Write the warnings to a condition of this machine's Node, with the kubelet's certificate.

    A machine without a kubelet has no Node, so its warnings are only in its journal.

    Raises OSError if the API server cannot be reached, and Refused if it refuses the request.
    """
    access = node_access(system, node)
    if access is None:
        return
    url, context = access
    path = urlsplit(url).path
    with closing(Connection(url, context, _ANSWER_S)) as connection:
        conditions = json.loads(connection.exchange("GET", path).checked())["status"].get("conditions", ())
        patch = json.dumps({"status": {"conditions": [_condition(conditions, lines, now)]}}).encode()
        connection.exchange("PATCH", f"{path}/status", patch, {"Content-Type": STRATEGIC_MERGE}).checked()


def _condition(conditions: Sequence[Json], lines: Sequence[str], now: datetime) -> Json:
    """Return the new condition. conditions: all that the Node has now"""
    before: Json = next((existing for existing in conditions if existing["type"] == CONDITION), {})
    status = "True" if lines else "False"
    time = f"{now:%Y-%m-%dT%H:%M:%SZ}"
    return {
        "type": CONDITION,
        "status": status,
        "reason": "SeeMessage" if lines else "NoWarnings",
        "message": "; ".join(lines) or "nodebake status has no warnings",
        "lastHeartbeatTime": time,
        "lastTransitionTime": before["lastTransitionTime"] if before.get("status") == status else time,
    }
