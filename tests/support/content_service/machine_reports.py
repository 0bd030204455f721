"""Report to the content service as a machine does."""

from dataclasses import asdict

from nodebake.protocol.types import Json
from nodebake.protocol.updates.rollout import MachineReport
from nodebake.protocol.updates.target import Position


def report_body(report: MachineReport) -> Json:
    """Return the body for POST /update/reports/NAME."""
    return asdict(report) | {"position": (Position.UNKNOWN, "")}
