"""Format a status for the terminal."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

from ..host.identity import Machine
from ..host.systemd import Unit
from .collect import Status

_GOOD = "32"
_BAD = "31"
_SOON = "33"
_FAINT = "2"


def may_colour() -> bool:
    return sys.stdout.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM", "dumb") != "dumb"


def lines(status: Status, *, colour: bool, now: datetime | None = None) -> list[str]:
    now = now or datetime.now(UTC)
    page = _Page(colour)
    page.say(_headline(status.machine))
    if about := _about(status.machine):
        page.say(f"  {about}")
    page.say("healthy" if status.healthy else "not healthy", _GOOD if status.healthy else _BAD)
    page.listed("problems", [[problem] for problem in status.problems], _BAD)
    page.listed("warnings", [[warning] for warning in status.warnings], _SOON)
    page.listed("not checked", [[line] for line in status.unseen], _FAINT)
    steps = [
        (step.state, [step.name, step.state, _since(step.since, now), step.text]) for step in status.first_boot.steps
    ]
    page.table("first boot", steps, {"done": _GOOD, "failed": _BAD, "not started": _FAINT})
    page.listed(
        "first boot is waiting for", [[wait.what, _since(wait.since, now)] for wait in status.first_boot.waits], ""
    )
    if status.etcd_write is not None:
        page.listed("etcd's disk, at installation", [[f"{status.etcd_write} ms for a synchronous write"]], "")
    page.listed("cluster objects", [[status.objects]] if status.objects else [], "")
    page.listed("backups of etcd", [[status.backups]] if status.backups else [], "")
    page.listed("add-ons", [[addon.key, addon.state] for addon in status.addons], "")
    units = [
        (
            "bad" if unit.problem else "good",
            [
                unit.name.removesuffix(".service"),
                _state(unit),
                _since(unit.since, now),
                unit.result if unit.result not in ("", "success") else "",
                f"restarts: {unit.restarts}" if unit.restarts else "",
            ],
        )
        for unit in status.units
    ]
    page.table("units", units, {"good": _GOOD, "bad": _BAD})
    endpoints = [
        ("bad" if endpoint.problem else "good", [endpoint.name, endpoint.problem or f"{endpoint.url} is healthy"])
        for endpoint in status.endpoints
    ]
    page.table("endpoints", endpoints, {"good": _GOOD, "bad": _BAD})
    certificates = [
        (
            "bad" if certificate.problem else "soon" if certificate.warning else "good",
            [
                certificate.path,
                certificate.problem or f"valid until {_day(certificate.end)}",
                _left(certificate.end, now),
            ],
        )
        for certificate in status.certificates
    ]
    page.table("certificates", certificates, {"good": _GOOD, "bad": _BAD, "soon": _SOON})
    return page.said


def _state(unit: Unit) -> str:
    if unit.problem or not unit.state.startswith("inactive"):
        return unit.state
    return "idle (last run succeeded)" if unit.since else "skipped"


def _headline(machine: Machine) -> str:
    if not machine.node:
        return "no artifact is installed on this machine"
    arch = f", {machine.arch}" if machine.arch else ""
    return f"{machine.node}: {machine.role} of cluster {machine.cluster}{arch}"


def _about(machine: Machine) -> str:
    parts = [
        f"built {_day(machine.generated)}" if machine.generated else "",
        f"generation {machine.generation}" if machine.generation is not None else "",
        f"install by {_day(machine.install_by)}" if machine.install_by else "",
    ]
    return ", ".join(filter(None, parts))


def _day(moment: datetime | None) -> str:
    return f"{moment:%Y-%m-%d %H:%M} UTC" if moment else "?"


def _since(moment: datetime | None, now: datetime) -> str:
    return f"since {moment:%Y-%m-%d %H:%M:%S} UTC ({_span(now - moment)})" if moment else ""


def _left(end: datetime | None, now: datetime) -> str:
    return f"{_span(end - now)} left" if end and end > now else ""


def _span(span: timedelta) -> str:
    """Return a duration in one unit: "41 s", "3 min", "5 h", "89 days"."""
    seconds = int(span.total_seconds())
    if seconds < 0:
        return "in the future"
    if seconds < 120:
        return f"{seconds} s"
    if seconds < 2 * 3600:
        return f"{seconds // 60} min"
    if seconds < 2 * 86400:
        return f"{seconds // 3600} h"
    return f"{seconds // 86400} days"


class _Page:
    def __init__(self, colour: bool) -> None:
        self.said: list[str] = []
        self._colour = colour

    def say(self, text: str, code: str = "") -> None:
        # Text from the machine's files may contain control characters, which the terminal would execute.
        text = "".join(char if char.isprintable() else "?" for char in text).rstrip()
        self.said.append(f"\x1b[{code}m{text}\x1b[0m" if self._colour and code else text)

    def listed(self, title: str, rows: Sequence[Sequence[str]], code: str) -> None:
        self.table(title, [("", row) for row in rows], {"": code})

    def table(self, title: str, rows: Sequence[tuple[str, Sequence[str]]], codes: dict[str, str]) -> None:
        """Add a table.

        rows: (kind, cells) for each row
        codes: kind -> colour of the row, as an ANSI code
        """
        if not rows:
            return
        self.say("")
        self.say(title)
        widths = [max(map(len, column)) for column in zip(*(cells for _, cells in rows), strict=True)]
        for kind, cells in rows:
            padded = "  ".join(cell.ljust(width) for cell, width in zip(cells, widths, strict=True) if width)
            self.say(f"  {padded}", codes.get(kind, ""))
