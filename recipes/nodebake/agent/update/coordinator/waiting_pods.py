"""Explain why a pod does not start on its machine. Only the machine knows that a volume's data is gone or held."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping

from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ...content.client import local_client
from ...host.log import printable

log = logging.getLogger(__name__)

_TIMEOUT_S = 5


def machine_problems() -> dict[str, str]:
    """Return machine -> problem, as in `nodebake status --cluster`, or {} if the content service does not answer."""
    try:
        return {name: problem for name, problem in local_client(_TIMEOUT_S).call("GET", "/health").items() if problem}
    except (AgentError, OSError) as error:
        log.debug("cannot read the health of the machines: %s", error)
        return {}


def explain(pods: Iterable[Json], problems: Mapping[str, str]) -> str:
    """Return the problem of a machine on which one of these pods waits, or ""."""
    for pod in pods:
        node = pod["spec"].get("nodeName")
        if node in problems and pod["status"].get("phase") == "Pending":
            return f"{node} reports: {printable(problems[node], 600)}"
    return ""
