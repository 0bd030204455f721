"""Check the systemd units that the artifact enables."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime

from ..protocol import paths
from ..protocol.daemons import enabled_units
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

    problem: what is wrong, or None. The text does not change while the problem persists.
    """

    name: str
    state: str  # "active (running)"
    result: str  # of its last run: "success", "exit-code", ...
    restarts: int
    since: datetime | None  # start of this state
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
        why = result.error or "systemd is not running"
        system.record_unreadable("the units", why)
        return []
    states = {}
    for block in result.text.split("\n\n"):
        properties = dict(line.split("=", 1) for line in block.splitlines() if "=" in line)
        if "Id" in properties:
            states[properties["Id"]] = _unit(properties)
    return [states[name] for name in wanted if name in states]


def _unit(properties: Mapping[str, str]) -> Unit:
    get = properties.get
    restarts = get("NRestarts", "")
    return Unit(
        name=properties["Id"],
        state=f"{get('ActiveState', 'unknown')} ({get('SubState', '')})",
        result=get("Result", ""),
        restarts=int(restarts) if restarts.isdecimal() else 0,
        since=_moment(get("StateChangeTimestamp", "")),
        problem=_problem(properties),
    )


def _problem(properties: Mapping[str, str]) -> str | None:
    get = properties.get
    active = get("ActiveState", "")
    sub = get("SubState", "")
    if get("LoadState") == "masked":
        return "is masked"
    if get("LoadState") != "loaded":
        return "is unknown to systemd. Use: systemctl daemon-reload"
    if active in ("active", "reloading", "refreshing"):
        return None
    if active == "inactive" and get("ConditionResult") == "no" and _moment(get("ConditionTimestamp", "")):
        return None  # skipped on purpose
    # A unit that runs periodically is healthy between two runs if its last run succeeded.
    if get("Type") == "oneshot" and get("RemainAfterExit") != "yes":
        ran = _moment(get("InactiveEnterTimestamp", "")) is not None
        if ran and active != "failed" and sub != "auto-restart" and get("Result") == "success":
            return None
    if sub == "auto-restart" or active == "failed":
        return f"has failed ({get('Result', '')})" + (", and is restarting" if sub == "auto-restart" else "")
    if active == "activating" and (waits := get("StatusText")):
        return f"is waiting: {waits}"
    idle = QUEUED if get("Job", "0") not in ("", "0") else "is not running"
    return {"activating": STARTING, "deactivating": "is stopping"}.get(active, idle)


def _moment(text: str) -> datetime | None:
    """Parse a time from systemd, such as "@1767225600". Returns None for "", "0" and "@0", which mean never."""
    number = text.removeprefix("@")
    if not number.isdecimal() or int(number) == 0:
        return None
    try:
        return datetime.fromtimestamp(int(number), UTC)
    except (OverflowError, OSError, ValueError):
        return None
