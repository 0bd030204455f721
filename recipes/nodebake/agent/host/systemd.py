"""Query the state of systemd units."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime

from nodebake.protocol import paths
from nodebake.protocol.machine.daemons import enabled_units

from .system import System, run

STARTING = "is starting"
QUEUED = "is queued to start"
_PROPERTIES = (
    "Id,LoadState,ActiveState,SubState,Type,RemainAfterExit,Result,NRestarts,"
    "StateChangeTimestamp,InactiveEnterTimestamp,ConditionResult,ConditionTimestamp,Job,StatusText"
)


@dataclass(frozen=True)
class Unit:
    """The state of a unit.

    Attributes:
        name: The unit's name with its suffix.
        state: Such as "active (running)".
        result: Outcome of the last run, such as "success" or "exit-code".
        restarts: Number of automatic restarts.
        since: Start of this state.
        problem: Words that follow the unit's name, or None if it is healthy. They stay while the problem persists.
    """

    name: str
    state: str
    result: str
    restarts: int
    since: datetime | None
    problem: str | None


def names(system: System) -> list[str]:
    """Return the names of the enabled units, sorted. The list is empty until an artifact is installed."""
    return enabled_units(system.text(paths.INSTALLED_FILES) or "")


def query(system: System, wanted: list[str]) -> list[Unit]:
    """Return the states of the wanted units, in the same order. The list is empty if systemd does not answer."""
    if not wanted:
        return []
    result = run(["systemctl", "show", "--timestamp=unix", f"--property={_PROPERTIES}", *wanted])
    if result.code != 0:
        system.record_unreadable("the units", result.error or "systemd is not running")
        return []
    states = {}
    for block in result.text.split("\n\n"):
        properties = dict(line.split("=", 1) for line in block.splitlines() if "=" in line)
        if "Id" in properties:
            states[properties["Id"]] = _unit(properties)
    return [states[name] for name in wanted if name in states]


def _unit(properties: Mapping[str, str]) -> Unit:
    restarts = properties.get("NRestarts", "")
    return Unit(
        name=properties["Id"],
        state=f"{properties.get('ActiveState', 'unknown')} ({properties.get('SubState', '')})",
        result=properties.get("Result", ""),
        restarts=int(restarts) if restarts.isdecimal() else 0,
        since=_parse_time(properties.get("StateChangeTimestamp", "")),
        problem=_problem(properties),
    )


def _problem(properties: Mapping[str, str]) -> str | None:
    active = properties.get("ActiveState", "")
    sub_state = properties.get("SubState", "")
    if properties.get("LoadState") == "masked":
        return "is masked"
    if properties.get("LoadState") != "loaded":
        return "is unknown to systemd. Reload the unit files: sudo systemctl daemon-reload"
    if active in ("active", "reloading", "refreshing"):
        return None
    if (
        active == "inactive"
        and properties.get("ConditionResult") == "no"
        and _parse_time(properties.get("ConditionTimestamp", ""))
    ):
        return None  # skipped on purpose
    if _is_between_runs(properties):
        return None
    if sub_state == "auto-restart":
        return f"has failed ({properties.get('Result', '')}), and is restarting"
    if active == "failed":
        return f"has failed ({properties.get('Result', '')})"
    if active == "activating":
        status_text = properties.get("StatusText")
        return f"is waiting: {status_text}" if status_text else STARTING
    if active == "deactivating":
        return "is stopping"
    return "is not running" if properties.get("Job", "0") in ("", "0") else QUEUED


def _is_between_runs(properties: Mapping[str, str]) -> bool:
    """Return whether this is a unit that runs periodically, and whose last run has succeeded."""
    is_periodic = properties.get("Type") == "oneshot" and properties.get("RemainAfterExit") != "yes"
    has_run = _parse_time(properties.get("InactiveEnterTimestamp", "")) is not None
    has_failed = (
        properties.get("ActiveState") == "failed"
        or properties.get("SubState") == "auto-restart"
        or properties.get("Result") != "success"
    )
    return is_periodic and has_run and not has_failed


def _parse_time(text: str) -> datetime | None:
    """Parse a time from systemd, such as "@1767225600". Return None for "", "0" and "@0", which mean never."""
    number = text.removeprefix("@")
    if not number.isdecimal() or int(number) == 0:
        return None
    try:
        return datetime.fromtimestamp(int(number), UTC)
    except (OverflowError, OSError, ValueError):
        return None
