"""Report to the content service as a machine does."""

from dataclasses import asdict

from nodebake.protocol.rollout import MachineReport
from nodebake.protocol.target import Position
from nodebake.protocol.types import Json


def report_body(report: MachineReport) -> Json:
    """Return the body for POST /update/reports/NAME."""
    return asdict(report) | {"position": (Position.UNKNOWN, "")}
