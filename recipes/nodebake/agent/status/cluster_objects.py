"""Read whether nodebake-controller has applied the Kubernetes objects of the artifact. Only control planes run it."""

from __future__ import annotations

import hashlib
import json
import time
from dataclasses import dataclass, field

from nodebake.protocol import paths

from ..host.system import System

_TIMEOUT_S = 120  # maximum time for the controller to notice an artifact and apply its objects


@dataclass(frozen=True)
class Release:
    """The last revision of a Helm release, as in `helm list`. `name` is NAMESPACE/NAME. Unknown values are ""."""

    name: str
    status: str
    chart: str
    chart_version: str
    app_version: str


@dataclass(frozen=True)
class ObjectsReport:
    """The controller's report, as text for administrators.

    Attributes:
        state: One line. Empty until the controller has processed the installed artifact.
        problems: Why the objects are not applied, one line each.
        warnings: What the controller has skipped, one line each.
        releases: The target's releases that have a revision, in the cluster file's order.
    """

    state: str = ""
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    releases: list[Release] = field(default_factory=list)


def read_report(system: System) -> ObjectsReport:
    """Return the controller's report. The result is empty if the report is missing, damaged, or of another artifact."""
    inventory = system.read(paths.INVENTORY)
    if inventory is None:
        return ObjectsReport()
    try:
        report = json.loads(system.text(paths.CONTROLLER_STATUS) or "{}")
        if report["artifact"] != hashlib.sha256(inventory).hexdigest():
            return ObjectsReport()
        problems = [str(line) for line in report["problems"]]
        warnings = [str(line) for line in report["warnings"]]
        charts = json.loads(system.text(paths.CHARTS_STATUS) or "{}")
        releases = []
        if charts.get("deployed") == report["deployed"]:
            warnings += map(str, charts["warnings"])
            releases = [Release(**entry) for entry in charts["releases"]]
        return ObjectsReport(str(report["state"]), problems, warnings, releases)
    except (ValueError, LookupError, TypeError, RecursionError):
        return ObjectsReport()


def wait_for_report(system: System) -> ObjectsReport:
    """Wait until the controller has processed a new artifact. Return immediately on machines without a controller."""
    deadline = time.monotonic() + _TIMEOUT_S
    while True:
        report = read_report(system)
        if report.state or not system.exists(paths.INVENTORY):
            return report
        if time.monotonic() > deadline:
            return ObjectsReport(
                "nodebake-controller has not published this build's machines and credentials yet."
                " To check again later: sudo nodebake status"
            )
        time.sleep(1)
