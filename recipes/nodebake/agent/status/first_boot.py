"""Read the progress of first boot from its journal file: the finished steps, the current step, and what it waits for.

install/progress_log.py writes the file. Each line has: time, step, event, text.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum

from nodebake.protocol import paths

from ..host.identity import parse_time
from ..host.system import System

# The steps of an installation, with their messages on the console. They begin when the artifact is accepted.
STEPS = {
    "place": "writing this machine's certificates and settings to the disk",
    "system": "creating folders, loading kernel modules, setting kernel parameters",
    "units": "starting the services",
    "health": "waiting until this machine is healthy",
    "clean": "removing copies of secrets",
}


class StepEvent(StrEnum):
    """The event that a line of the journal file reports about a step."""

    BEGUN = "begun"
    DONE = "done"
    WAITING = "waiting"
    FAILED = "failed"


class StepState(StrEnum):
    """The state of a step, as `nodebake status` shows it."""

    NOT_STARTED = "not started"
    IN_PROGRESS = "in progress"
    WAITING = "waiting"
    FAILED = "failed"
    DONE = "done"


_LINE = re.compile(rf"(?P<time>\S+) (?P<step>[\w-]+) (?P<event>{'|'.join(StepEvent)})(?: (?P<text>.*))?")


@dataclass(frozen=True)
class StepProgress:
    """The progress of one step.

    Attributes:
        name: A key of STEPS.
        state: The state of the step.
        since: When the step entered this state. None if it has not started.
        text: What the step does, waits for, or has failed with.
    """

    name: str
    state: StepState
    since: datetime | None
    text: str


@dataclass(frozen=True)
class Blocker:
    """A problem that keeps first boot waiting.

    Attributes:
        problem: A line of `nodebake health`.
        since: When first boot first reported the problem. None if it has not reported the problem yet.
    """

    problem: str
    since: datetime | None


@dataclass(frozen=True)
class FirstBoot:
    """The progress of first boot.

    Attributes:
        installed: True if the installation is complete. None if this user may not read the state.
        steps: The steps in the order in which they run.
        waiting_for: What first boot is waiting for, according to its last report.
    """

    installed: bool | None
    steps: list[StepProgress]
    waiting_for: list[Blocker]

    @property
    def current(self) -> StepProgress | None:
        """The step that has started and is not done."""
        return next((step for step in self.steps if step.state not in (StepState.DONE, StepState.NOT_STARTED)), None)


@dataclass(frozen=True)
class _JournalEntry:
    time: datetime
    step: str
    event: StepEvent
    text: str


def read_progress(system: System) -> FirstBoot:
    """Return the progress of the last installation."""
    installed = system.exists(paths.INSTALLED)
    entries = _parse(system.text(paths.FIRST_BOOT_JOURNAL, tail=True) or "")
    if not entries:
        return FirstBoot(installed, [], [])
    names = list(dict.fromkeys([*STEPS, *(entry.step for entry in entries)]))  # other versions may have other steps
    last_run = _last_run(entries, first_step=names[0])
    current_index = names.index(last_run[-1].step)
    steps = []
    for index, name in enumerate(names):
        step_entries = [entry for entry in entries if entry.step == name]
        if step_entries and (installed or index < current_index):
            steps.append(_finished_step(step_entries))
        elif index == current_index:
            steps.append(_current_step([entry for entry in last_run if entry.step == name]))
        elif index > current_index and not installed:
            steps.append(StepProgress(name, StepState.NOT_STARTED, None, ""))
    return FirstBoot(installed, steps, _blockers(last_run))


def explain_unfinished(progress: FirstBoot) -> str:
    """Return the problem of a machine that is not known to be installed."""
    if progress.installed is None:
        return "cannot check whether first boot has finished: you are not root. Run: sudo nodebake status"
    if not progress.steps:
        return (
            "this machine is not installed: first boot has not started. "
            "Check that this machine's ISO is in its drive, and run: cloud-init status --long"
        )
    step = progress.current
    if step is None:
        return "this machine is not fully installed: first boot has not finished"
    if step.state == StepState.FAILED:
        return f"first boot has failed in its step '{step.name}': {step.text}"
    return f"first boot has not finished: its step '{step.name}' is {step.state}"


def _last_run(entries: list[_JournalEntry], first_step: str) -> list[_JournalEntry]:
    """Return the entries of the last run. Each run begins with the first step, even if an earlier run finished it."""
    for index in reversed(range(len(entries))):
        if entries[index].step == first_step and entries[index].event == StepEvent.BEGUN:
            return entries[index:]
    return entries


def _finished_step(entries: list[_JournalEntry]) -> StepProgress:
    completions = [entry for entry in entries if entry.event == StepEvent.DONE]
    last = (completions or entries)[-1]
    return StepProgress(last.step, StepState.DONE, last.time, last.text)


def _current_step(entries: list[_JournalEntry]) -> StepProgress:
    last = entries[-1]
    if last.event == StepEvent.BEGUN:
        return StepProgress(last.step, StepState.IN_PROGRESS, last.time, last.text)
    if last.event == StepEvent.WAITING:
        first = next((entry for entry in entries if entry.event == StepEvent.BEGUN), entries[0])
        return StepProgress(last.step, StepState.WAITING, first.time, last.text)
    state = StepState.FAILED if last.event == StepEvent.FAILED else StepState.DONE
    return StepProgress(last.step, state, last.time, last.text)


def _blockers(run: list[_JournalEntry]) -> list[Blocker]:
    """Return what first boot is waiting for, each with the time at which it was first reported.

    Whenever something changes, first boot reports all problems at once. So only the reports of the last second are
    current.
    """
    last = run[-1]
    if last.event != StepEvent.WAITING:
        return []
    reports = [entry for entry in run if entry.event == StepEvent.WAITING and entry.step == last.step]
    current = [entry.text for entry in reports if (last.time - entry.time).total_seconds() < 1]
    first_seen = {entry.text: entry.time for entry in reversed(reports)}
    return [Blocker(problem, first_seen[problem]) for problem in dict.fromkeys(current)]


def _parse(journal: str) -> list[_JournalEntry]:
    """Return the entries of the journal file, without damaged lines."""
    entries = []
    for line in journal.splitlines():
        match = _LINE.fullmatch(line.strip())
        time = parse_time(match["time"]) if match else None
        if match and time:
            text = (match["text"] or "").strip()
            entries.append(_JournalEntry(time, match["step"], StepEvent(match["event"]), text))
    return entries
