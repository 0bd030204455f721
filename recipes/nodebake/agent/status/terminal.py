"""Format the output of `nodebake status` for the terminal."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from itertools import accumulate
from typing import TYPE_CHECKING

from nodebake.protocol import paths
from nodebake.protocol.tables import WIDTH, lay_out

from ..host.identity import Machine
from ..host.systemd import Unit
from ..volumes import set_aside_list, space_report
from .certificates import Certificate, first_deadline
from .cluster_objects import Release
from .endpoints import Endpoint
from .first_boot import StepProgress, StepState
from .target import next_bundle_advice

if TYPE_CHECKING:
    from .collect import Status  # `status --cluster` needs none of that module's many imports


class _Colour(StrEnum):
    """A parameter of the terminal's escape sequence SGR (ECMA-48, 8.3.117)."""

    DEFAULT = ""
    FAINT = "2"
    RED = "31"
    GREEN = "32"
    YELLOW = "33"


_PROBLEM_ROWS = 17  # leaves room for the next steps and the prompt on a console of 24 rows
_STEP_COLOURS = {StepState.DONE: _Colour.GREEN, StepState.FAILED: _Colour.RED, StepState.NOT_STARTED: _Colour.FAINT}


@dataclass(frozen=True)
class _Row:
    cells: list[str]
    colour: _Colour = _Colour.DEFAULT


def supports_colour() -> bool:
    """Return whether standard output is a terminal that should get colours."""
    return sys.stdout.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM", "dumb") != "dumb"


def verdict(text: str, *, is_good: bool) -> str:
    """Return a text in green or in red."""
    return f"\x1b[{_Colour.GREEN if is_good else _Colour.RED}m{text}\x1b[0m"


def lines(status: Status, *, colour: bool, summarize: bool = False, now: datetime | None = None) -> list[str]:
    """Return the status as text: with `summarize` for a console, otherwise with every check for `nodebake diagnose`."""
    now = now or datetime.now(UTC)
    page = _Page(colour, is_compact=summarize)
    page.add_line(f"{_headline(status.machine)} (Nodebake {status.nodebake_version})")
    if details := _artifact_details(status.machine):
        page.add_line(f"  {details}")
    if current := status.operating_system:
        page.add_line(f"  operating system {current.slot_version}, slot {current.slot}")
    if status.boot_mirror:
        page.add_line(f"  boot mirror: {status.boot_mirror}")
    if status.healthy:
        page.add_line(f"healthy; target: {status.target}" if summarize and status.target else "healthy", _Colour.GREEN)
    elif not summarize:
        page.add_line("not healthy", _Colour.RED)
        page.add_list("problems", status.problems, _Colour.RED)
    page.add_list("warnings", status.warnings, _Colour.YELLOW)
    page.add_list("not checked", status.not_checked, _Colour.FAINT)
    page.add_list("chosen on this machine", status.choices)
    if not summarize:
        _add_installation(page, status, now)
    if status.target and not summarize:  # a deviation is also a warning
        page.add_list("target", [status.target])
    if status.cluster_objects:
        page.add_list("cluster objects", [status.cluster_objects])
    if status.backups:
        page.add_list("etcd backups", [status.backups])
    if status.backup_target:
        page.add_list("backup target", [status.backup_target])
    if status.volumes:
        page.add_list("volume copies", [status.volumes])
    if status.set_aside.count:
        page.add_list("set aside", [f"{status.set_aside.describe()}. {set_aside_list.advice(status.machine.node)}"])
    if status.unlimited_claims:
        page.add_list("claim sizes", [space_report.describe_unlimited(", ".join(status.unlimited_claims))])
    if status.healthy or not summarize:  # an add-on that needs attention is also a warning
        page.add_table("add-ons", [_Row([addon.key, addon.state]) for addon in status.addons])
        page.add_table("Helm releases", [_release_row(release) for release in status.releases])
    for line in next_bundle_advice(status.since):
        page.add_line(line)
    if summarize:
        _add_summary(page, status, now)
    else:
        _add_checks(page, status, now)
    return page.lines


def _add_problems(page: _Page, status: Status, now: datetime) -> None:
    """End the page with the first problems and the next steps, because a console shows only the last rows."""
    if not status.first_boot.installed and (step := status.first_boot.current):
        page.add_table("first boot", [_step_row(step, now)])
    rows = accumulate(len(f"  {problem}") // WIDTH + 1 for problem in status.problems)
    count = max(1, sum(total <= _PROBLEM_ROWS for total in rows))
    others = status.problems[count:]
    page.add_list("more problems", others, _Colour.RED)
    page.add_line("not healthy", _Colour.RED)
    for problem in status.problems[:count]:
        page.add_line(f"  {problem}", _Colour.RED)
    if others:
        page.add_line(f"  and {len(others)} more above: sudo nodebake status | less", _Colour.RED)
    if failing := [unit.name for unit in status.units if unit.problem]:
        page.add_line(f"Read the log: sudo journalctl -e -u {failing[0]}")
    page.add_line(f"Look up the problem: less {paths.RUNBOOK}/troubleshoot.md")


def _add_installation(page: _Page, status: Status, now: datetime) -> None:
    page.add_table("first boot", [_step_row(step, now) for step in status.first_boot.steps])
    blockers = [_Row([blocker.problem, _since(blocker.since, now)]) for blocker in status.first_boot.waiting_for]
    page.add_table("first boot is waiting for", blockers)
    if status.etcd_disk_latency_ms is not None:
        page.add_list("etcd's disk, at installation", [f"{status.etcd_disk_latency_ms} ms for a synchronous write"])


def _add_checks(page: _Page, status: Status, now: datetime) -> None:
    page.add_table("units", [_unit_row(unit, now) for unit in status.units])
    page.add_table("endpoints", [_endpoint_row(endpoint) for endpoint in status.endpoints])
    certificates = [_certificate_row(certificate, now) for certificate in status.certificates]
    page.add_table("certificates, valid until", certificates)


def _add_summary(page: _Page, status: Status, now: datetime) -> None:
    # An expired certificate is among the problems or warnings, and must not hide the next deadline.
    valid = [entry for entry in status.certificates if entry.not_after and entry.not_after > now]
    if deadline := first_deadline(valid):
        page.add_line(f"certificates: {deadline} ({format_duration(deadline.time - now)})")
    for entry in valid:
        if entry.path == paths.KUBELET_CERTIFICATE and status.machine.role == "worker":
            page.add_line(f"kubelet's certificate: this worker may stay off until {entry.not_after:%Y-%m-%d}")
    if restarts := [f"{unit.name.removesuffix('.service')} {unit.restarts}" for unit in status.units if unit.restarts]:
        page.add_line(f"restarts: {', '.join(restarts)}")
    page.add_line(f"checked {len(status.units)} units and {len(status.endpoints)} endpoints. For details, add --json")
    if not status.healthy:
        _add_problems(page, status, now)


def _headline(machine: Machine) -> str:
    if not machine.node:
        return "no artifact is installed on this machine"
    arch = f", {machine.arch}" if machine.arch else ""
    return f"{machine.node}: {machine.role} of cluster {machine.cluster}{arch}"


def _artifact_details(machine: Machine) -> str:
    parts = []
    if machine.generated:
        parts.append(f"own keys from {_format_time(machine.generated)}")
    if machine.generation is not None:
        parts.append(f"generation {machine.generation}")
    if machine.install_by:
        parts.append(f"install by {_format_time(machine.install_by)}")
    return ", ".join(parts)


def _step_row(step: StepProgress, now: datetime) -> _Row:
    cells = [step.name, step.state, _since(step.since, now), step.text]
    return _Row(cells, _STEP_COLOURS.get(step.state, _Colour.DEFAULT))


def _unit_row(unit: Unit, now: datetime) -> _Row:
    state = unit.state
    if not unit.problem and state.startswith("inactive"):
        state = "idle (last run succeeded)" if unit.since else "skipped (not needed now)"
    details = [state]
    if unit.result and unit.result != "success":
        details.append(unit.result)
    if unit.restarts:
        details.append(f"restarts: {unit.restarts}")
    cells = [unit.name.removesuffix(".service"), ", ".join(details), _since(unit.since, now)]
    return _Row(cells, _Colour.RED if unit.problem else _Colour.GREEN)


def _release_row(release: Release) -> _Row:
    chart = f"chart {release.chart} {release.chart_version}" if release.chart else "unreadable record"
    application = f"application {release.app_version}" if release.app_version else ""
    colour = _Colour.DEFAULT if release.status == "deployed" else _Colour.YELLOW
    return _Row([release.name, release.status, chart, application], colour)


def _endpoint_row(endpoint: Endpoint) -> _Row:
    if endpoint.problem:
        return _Row([endpoint.name, endpoint.problem], _Colour.RED)
    return _Row([endpoint.name, f"{endpoint.url} is healthy"], _Colour.GREEN)


def _certificate_row(certificate: Certificate, now: datetime) -> _Row:
    expiry = certificate.not_after
    if certificate.problem or expiry is None:
        return _Row([certificate.path, certificate.problem or "?"], _Colour.RED)
    colour = _Colour.YELLOW if certificate.warning else _Colour.GREEN
    return _Row([certificate.path, f"{expiry:%Y-%m-%d} ({format_duration(expiry - now)})"], colour)


def _format_time(time: datetime) -> str:
    return f"{time:%Y-%m-%d %H:%M} UTC"


def _since(start: datetime | None, now: datetime) -> str:
    if start is None:
        return ""
    return f"for {format_duration(now - start)}" if start <= now else "in the future"


def format_duration(duration: timedelta) -> str:
    """Return a duration in one unit: "41 s", "3 min", "5 h", "89 days"."""
    seconds = int(duration.total_seconds())
    if seconds < 120:
        return f"{seconds} s"
    if seconds < 2 * 3600:
        return f"{seconds // 60} min"
    if seconds < 2 * 86400:
        return f"{seconds // 3600} h"
    return f"{seconds // 86400} days"


class _Page:
    """The lines of the output. Lists and tables without rows are left out."""

    def __init__(self, use_colour: bool, *, is_compact: bool) -> None:
        self.lines: list[str] = []
        self._use_colour = use_colour
        self._is_compact = is_compact

    def add_line(self, text: str, colour: _Colour = _Colour.DEFAULT) -> None:
        # Text from the machine's files may contain control characters, which the terminal would execute.
        text = "".join(character if character.isprintable() else "?" for character in text).rstrip()
        self.lines.append(f"\x1b[{colour}m{text}\x1b[0m" if self._use_colour and colour else text)

    def add_list(self, title: str, items: Sequence[str], colour: _Colour = _Colour.DEFAULT) -> None:
        """Add one line for each item. The terminal wraps these lines, so that a command in them can be copied."""
        if self._is_compact and len(items) == 1:
            self.add_line(f"{title}: {items[0]}", colour)
            return
        if items:
            self._add_title(title)
        for item in items:
            self.add_line(f"  {item}", colour)

    def add_table(self, title: str, rows: Sequence[_Row]) -> None:
        if rows:
            self._add_title(title)
        for row, row_lines in zip(rows, lay_out([row.cells for row in rows], indent=2), strict=True):
            for line in row_lines:
                self.add_line(line, row.colour)

    def _add_title(self, title: str) -> None:
        self.lines += [f"{title}:"] if self._is_compact else ["", title]
