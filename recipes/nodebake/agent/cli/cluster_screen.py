"""Format the output of `nodebake status --cluster` for 80 columns.

The headline comes last, because a console shows only the end of a long output.
"""

from __future__ import annotations

import re
import textwrap
from collections import Counter, defaultdict
from collections.abc import Sequence
from datetime import UTC, datetime

from nodebake.protocol.tables import WIDTH, table

from ..host.log import abbreviate, printable
from ..status import terminal
from ..status.cluster.overview import Application, Kind, Overview, Problem, Release
from ..volumes import set_aside_list
from .machine_rows import MachineRow

_MAX_APPLICATIONS = 10  # with more, only those that have a problem get a row
_MAX_PROBLEMS = 5  # of each kind. Machines and backups already share entries, so all of theirs are shown
_MAX_TEXT = 2000  # characters
_COMMAND = re.compile(r"\b(?:kubectl|sudo|helm|nodebake) .*?(?=[.,;] |[`]|$)")


def text(rows: Sequence[MachineRow], overview: Overview, *, colour: bool = False) -> str:
    """Return the tables, the problems and the headline."""
    now = datetime.now(UTC)
    paragraphs = [_machines(rows), _applications(overview, now)]
    if amounts := [(row.name, row.set_aside.describe()) for row in rows if row.set_aside.count]:
        paragraphs.append(f"set aside\n{table(amounts, indent=2)}\n{set_aside_list.advice('MACHINE')}")
    if overview.notes:
        paragraphs.append(f"notes\n{table([[note] for note in overview.notes], indent=2)}")
    if overview.problems:
        paragraphs.append("\n".join(["problems", *_problem_lines(overview.problems)]))
    headline = table([[_headline(overview)]])
    if colour:
        headline = terminal.verdict(headline, is_good=not overview.problems)
    if names := [row.name for row in rows if row.needs_attention and not row.is_down]:
        headline += f"\n{table([[f'Run sudo nodebake status on: {abbreviate(names)}']])}"
    return "\n\n".join(filter(None, [*paragraphs, headline]))


def _machines(rows: Sequence[MachineRow]) -> str:
    cells = [
        (row.name, row.role or "-", row.health, ", ".join(row.node) or "-", row.kubelet or "-", row.position)
        for row in rows
    ]
    return table([("MACHINE", "ROLE", "HEALTH", "NODE", "KUBELET", "POSITION"), *cells])


def _applications(overview: Overview, now: datetime) -> str:
    """Return a table. Applications without a row are listed by their state and the age of their copies."""
    shown = overview.applications
    if len(shown) > _MAX_APPLICATIONS:
        shown = [application for application in shown if not application.ok][:_MAX_APPLICATIONS]
    lines = []
    if shown:
        cells = [_application_row(application, now) for application in shown]
        lines.append(table([("APPLICATION", "STATE", "PODS", "LAST GOOD COPY", "RELEASES"), *cells]))
    groups = defaultdict(list)
    with_row = {application.namespace for application in shown}
    for application in sorted(overview.applications, key=lambda application: application.ok):
        if application.namespace not in with_row:
            groups[_state(application), _rough_age(application.last_good_copy, now)].append(application.namespace)
    if groups:
        others = [(state, age, ", ".join(names)) for (state, age), names in groups.items()]
        lines.append(table([("STATE", "LAST GOOD COPY", "APPLICATIONS"), *others]))
    if overview.has_target:
        lines.append(f"Last backup of etcd at the backup target: {_age(overview.etcd_backup, now)}")
    return "\n".join(lines)


def _application_row(application: Application, now: datetime) -> tuple[str, ...]:
    pods = f"{application.ready_pods}/{application.wanted_pods}" if application.wanted_pods else "-"
    releases = ", ".join(map(_release, application.releases)) or "-"
    return application.namespace, _state(application), pods, _age(application.last_good_copy, now), releases


def _state(application: Application) -> str:
    return "ok" if application.ok else "problem"


def _release(release: Release) -> str:
    state = "" if release.state == "deployed" else f"({release.state})"
    return " ".join(filter(None, (release.name, release.chart_version, state)))


def _age(time: datetime | None, now: datetime) -> str:
    if time is None:
        return "none"
    duration = terminal.format_duration(abs(now - time))
    return f"{duration} ago" if time <= now else f"in {duration}"


def _rough_age(time: datetime | None, now: datetime) -> str:
    """Return an age in hours or days, so that the copies of one run share a line."""
    return "under 2 h ago" if time and 0 <= (now - time).total_seconds() < 2 * 3600 else _age(time, now)


def _problem_lines(problems: Sequence[Problem]) -> list[str]:
    width = max(len(problem.kind) for problem in problems)
    lines = []
    for kind in Kind:
        texts = [problem.text for problem in problems if problem.kind == kind]
        if len(texts) > _MAX_PROBLEMS and kind not in (Kind.MACHINE, Kind.BACKUP):
            texts[_MAX_PROBLEMS:] = [f"and {len(texts) - _MAX_PROBLEMS} more. To see all, add --json"]
        lines += [_wrapped(f"  {kind:{width}}  ", text) for text in texts]
    return lines


def _wrapped(label: str, text: str) -> str:
    """Wrap a text beside its label. A command stays on one line, however long, so that it can be copied."""
    line = printable(" ".join(text.split()), _MAX_TEXT)
    words = _COMMAND.sub(lambda command: command[0].replace(" ", "\0"), line)
    wrapper = textwrap.TextWrapper(WIDTH, label, " " * len(label), break_long_words=False, break_on_hyphens=False)
    return wrapper.fill(words).replace("\0", " ")


def _headline(overview: Overview) -> str:
    counts = Counter(problem.kind for problem in overview.problems)
    if not counts:
        if overview.has_target:
            return "All machines are healthy, all applications run, and the backups are current."
        return "All machines are healthy, and all applications run. There is no backup target."
    kinds = ", ".join(kind if count == 1 else f"{kind} ({count})" for kind, count in counts.items())
    total = counts.total()
    machines = "" if Kind.MACHINE in counts else " No machine has a problem."
    return f"{total} {'problem' if total == 1 else 'problems'}: {kinds}.{machines}"
