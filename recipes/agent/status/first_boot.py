"""Read the journal of first boot: the finished steps, the current step, and what it waits for."""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import datetime

from ..host.identity import parse_time
from ..host.system import System
from ..protocol.paths import ETCD_DISK_LATENCY, FIRST_BOOT_JOURNAL, INSTALLED

# The steps of an installation, with their messages on the console. They begin when the artifact is accepted.
STEPS = {
    "place": "putting files in place",
    "system": "creating folders, loading kernel modules, setting kernel parameters",
    "units": "starting the services",
    "health": "waiting until this machine is healthy",
    "clean": "removing copies of secrets",
}
_LINE = re.compile(r"(\S+) ([\w-]+) (begun|done|waiting|refused)(?: (.*))?")


@dataclass(frozen=True)
class Step:
    """A step of first boot.

    state: "done", "in progress", "waiting", "failed" or "not started"
    """

    name: str
    state: str
    since: datetime | None
    text: str


@dataclass(frozen=True)
class Wait:
    what: str
    since: datetime | None


@dataclass(frozen=True)
class FirstBoot:
    """The progress of first boot.

    installed: None if this user may not see it
    waits: what first boot is waiting for, according to its last report
    """

    installed: bool | None
    steps: list[Step]
    waits: list[Wait]

    @property
    def current(self) -> Step | None:
        return next((step for step in self.steps if step.state not in ("done", "not started")), None)


@dataclass(frozen=True)
class _Event:
    moment: datetime
    step: str
    state: str
    text: str


def look(system: System) -> FirstBoot:
    installed = system.exists(INSTALLED)
    events = _events(system.text(FIRST_BOOT_JOURNAL, tail=True) or "")
    if not events:
        return FirstBoot(installed, [], [])
    order = [*STEPS, *dict.fromkeys(event.step for event in events if event.step not in STEPS)]
    # Each run starts with the first step again, even if an earlier run has finished it.
    begins = [place for place, event in enumerate(events) if (event.step, event.state) == (order[0], "begun")]
    last_run = events[begins[-1] :] if begins else events
    current = order.index(last_run[-1].step)
    steps = []
    for place, name in enumerate(order):
        step_events = [event for event in events if event.step == name]
        if place < current or (installed and step_events):
            if step_events:  # a step without events does not apply to this machine
                done = [event for event in step_events if event.state == "done"] or step_events
                steps.append(Step(name, "done", done[-1].moment, done[-1].text))
        elif place == current:
            steps.append(_current(name, [event for event in last_run if event.step == name]))
        elif not installed:
            steps.append(Step(name, "not started", None, ""))
    return FirstBoot(installed, steps, _waits(last_run))


def etcd_write(system: System) -> float | None:
    """Return the duration of a synchronous write to etcd's disk in milliseconds, as measured before etcd started.

    Returns None if the duration was not measured.
    """
    try:
        return float(system.text(ETCD_DISK_LATENCY, 100) or "")
    except ValueError:
        return None


def _current(name: str, events: list[_Event]) -> Step:
    last = events[-1]
    begun = next((event for event in events if event.state == "begun"), events[0])
    if last.state == "begun":
        return Step(name, "in progress", last.moment, last.text)
    state = "failed" if last.state == "refused" else last.state
    return Step(name, state, begun.moment if state == "waiting" else last.moment, last.text)


def _waits(run: list[_Event]) -> list[Wait]:
    """Return what first boot is waiting for, each with the time at which it was first reported.

    Whenever something changes, first boot reports everything that is missing at once. So only the reports of the last
    second are current.
    """
    reports = [event for event in run if event.state == "waiting" and event.step == run[-1].step]
    if not reports or run[-1].state != "waiting":
        return []
    last = [event.text for event in reports if (reports[-1].moment - event.moment).total_seconds() < 1]
    first = {event.text: event.moment for event in reversed(reports)}
    return [Wait(text, first[text]) for text in dict.fromkeys(last)]


def _events(text: str) -> list[_Event]:
    events = []
    for line in text.splitlines():
        match = _LINE.fullmatch(line.strip())
        moment = parse_time(match[1]) if match else None
        if match and moment:
            events.append(_Event(moment, match[2], match[3], (match[4] or "").strip()))
    return events
