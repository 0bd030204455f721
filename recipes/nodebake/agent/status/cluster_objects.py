"""Read whether nodebake-controller has applied the Kubernetes objects of the artifact. Only control planes run it."""

from __future__ import annotations

import hashlib
import time
from dataclasses import dataclass, field
from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.typed_json import Reader, UnreadableRecord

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


class _ControllerStatus(NamedTuple):
    artifact: str
    state: str
    problems: list[str]
    warnings: list[str]
    deployed: str | None = None
    waiting: str = ""


class _ChartsStatus(NamedTuple):
    deployed: str
    warnings: list[str]
    releases: list[Release]


_RESTART = "Run: sudo systemctl restart nodebake-controller"
_CONTROLLER_STATUS = Reader(_ControllerStatus, paths.CONTROLLER_STATUS, _RESTART)
_CHARTS_STATUS = Reader(_ChartsStatus, paths.CHARTS_STATUS, _RESTART)


def read_report(system: System) -> ObjectsReport:
    """Return the controller's report. The result is empty if the report is missing, or of another artifact."""
    inventory = system.read(paths.INVENTORY)
    if inventory is None:
        return ObjectsReport()
    try:
        report = system.load(paths.CONTROLLER_STATUS, _CONTROLLER_STATUS)
        charts = system.load(paths.CHARTS_STATUS, _CHARTS_STATUS)
    except UnreadableRecord as error:
        return ObjectsReport(warnings=[str(error)])
    if report is None or report.artifact != hashlib.sha256(inventory).hexdigest():
        return ObjectsReport()
    if charts is None or charts.deployed != report.deployed:
        charts = _ChartsStatus("", [], [])
    warnings = list(filter(None, [report.waiting, *report.warnings, *charts.warnings]))
    return ObjectsReport(report.state, list(report.problems), warnings, list(charts.releases))


def waiting(system: System) -> str:
    """Return why this new cluster starts no application, with the remedy, or "". Only control planes know."""
    try:
        report = system.load(paths.CONTROLLER_STATUS, _CONTROLLER_STATUS)
    except UnreadableRecord:  # read_report() warns about the file
        return ""
    return report.waiting if report else ""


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
