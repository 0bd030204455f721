"""Format the output of `nodebake status` for the terminal."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import StrEnum

from nodebake.protocol.tables import lay_out

from ..host.identity import Machine
from ..host.systemd import Unit
from .certificates import Certificate
from .collect import Status
from .endpoints import Endpoint
from .first_boot import StepProgress, StepState


class _Colour(StrEnum):
    """A parameter of the terminal's escape sequence SGR (ECMA-48, 8.3.117)."""

    DEFAULT = ""
    FAINT = "2"
    RED = "31"
    GREEN = "32"
    YELLOW = "33"


_STEP_COLOURS = {StepState.DONE: _Colour.GREEN, StepState.FAILED: _Colour.RED, StepState.NOT_STARTED: _Colour.FAINT}


@dataclass(frozen=True)
class _Row:
    cells: list[str]
    colour: _Colour = _Colour.DEFAULT


def supports_colour() -> bool:
    """Return whether standard output is a terminal that should get colours."""
    return sys.stdout.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM", "dumb") != "dumb"


def lines(status: Status, *, colour: bool, now: datetime | None = None) -> list[str]:
    """Return the lines that `nodebake status` prints."""
    now = now or datetime.now(UTC)
    page = _Page(colour)
    page.add_line(_headline(status.machine))
    if details := _artifact_details(status.machine):
        page.add_line(f"  {details}")
    if current := status.operating_system:
        page.add_line(f"  operating system {current.slot_version}, slot {current.slot}")
    if status.boot_mirror:
        page.add_line(f"  boot mirror: {status.boot_mirror}")
    if status.healthy:
        page.add_line("healthy", _Colour.GREEN)
    else:
        page.add_line("not healthy", _Colour.RED)
    page.add_list("problems", status.problems, _Colour.RED)
    page.add_list("warnings", status.warnings, _Colour.YELLOW)
    page.add_list("not checked", status.not_checked, _Colour.FAINT)
    page.add_list("chosen on this machine", status.choices)
    page.add_table("first boot", [_step_row(step, now) for step in status.first_boot.steps])
    blockers = [_Row([blocker.problem, _since(blocker.since, now)]) for blocker in status.first_boot.waiting_for]
    page.add_table("first boot is waiting for", blockers)
    if status.etcd_disk_latency_ms is not None:
        page.add_list("etcd's disk, at installation", [f"{status.etcd_disk_latency_ms} ms for a synchronous write"])
    if status.cluster_objects:
        page.add_list("cluster objects", [status.cluster_objects])
    if status.backups:
        page.add_list("backups of etcd", [status.backups])
    page.add_table("add-ons", [_Row([addon.key, addon.state]) for addon in status.addons])
    page.add_table("units", [_unit_row(unit, now) for unit in status.units])
    page.add_table("endpoints", [_endpoint_row(endpoint) for endpoint in status.endpoints])
    certificates = [_certificate_row(certificate, now) for certificate in status.certificates]
    page.add_table("certificates, valid until", certificates)
    return page.lines


def _headline(machine: Machine) -> str:
    if not machine.node:
        return "no artifact is installed on this machine"
    arch = f", {machine.arch}" if machine.arch else ""
    return f"{machine.node}: {machine.role} of cluster {machine.cluster}{arch}"


def _artifact_details(machine: Machine) -> str:
    parts = []
    if machine.generated:
        parts.append(f"built {_format_time(machine.generated)}")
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


def _endpoint_row(endpoint: Endpoint) -> _Row:
    if endpoint.problem:
        return _Row([endpoint.name, endpoint.problem], _Colour.RED)
    return _Row([endpoint.name, f"{endpoint.url} is healthy"], _Colour.GREEN)


def _certificate_row(certificate: Certificate, now: datetime) -> _Row:
    expiry = certificate.not_after
    if certificate.problem or expiry is None:
        return _Row([certificate.path, certificate.problem or "?"], _Colour.RED)
    colour = _Colour.YELLOW if certificate.warning else _Colour.GREEN
    return _Row([certificate.path, f"{expiry:%Y-%m-%d} ({_format_duration(expiry - now)})"], colour)


def _format_time(time: datetime) -> str:
    return f"{time:%Y-%m-%d %H:%M} UTC"


def _since(start: datetime | None, now: datetime) -> str:
    if start is None:
        return ""
    return f"for {_format_duration(now - start)}" if start <= now else "in the future"


def _format_duration(duration: timedelta) -> str:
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

    def __init__(self, use_colour: bool) -> None:
        self.lines: list[str] = []
        self._use_colour = use_colour

    def add_line(self, text: str, colour: _Colour = _Colour.DEFAULT) -> None:
        # Text from the machine's files may contain control characters, which the terminal would execute.
        text = "".join(character if character.isprintable() else "?" for character in text).rstrip()
        self.lines.append(f"\x1b[{colour}m{text}\x1b[0m" if self._use_colour and colour else text)

    def add_list(self, title: str, items: Sequence[str], colour: _Colour = _Colour.DEFAULT) -> None:
        """Add one line for each item. The terminal wraps these lines, so that a command in them can be copied."""
        if items:
            self.lines += ["", title]
        for item in items:
            self.add_line(f"  {item}", colour)

    def add_table(self, title: str, rows: Sequence[_Row]) -> None:
        if rows:
            self.lines += ["", title]
        for row, row_lines in zip(rows, lay_out([row.cells for row in rows], indent=2), strict=True):
            for line in row_lines:
                self.add_line(line, row.colour)
