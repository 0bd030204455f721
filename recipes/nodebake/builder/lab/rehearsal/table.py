"""Show the rows of all steps of a rehearsal in one table, and decide whether the rehearsal has failed. No I/O."""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from enum import StrEnum

from nodebake.builder.lab.rehearsal.verdicts import ROLLOUT, Status, Verdict
from nodebake.builder.util.progress import abbreviate
from nodebake.protocol.tables import lay_out


class Step(StrEnum):
    """A column of the table."""

    INSTALL = "install"
    UPDATE = "update"
    ROLLBACK = "rollback"


Results = Mapping[Step, Mapping[str, Verdict]]  # step -> title -> verdict


def has_failures(results: Results) -> bool:
    """Return whether a row has failed. A failure of the earlier state does not count if the update repairs it."""
    failed = {step: _failures(rows) for step, rows in results.items()}
    if Step.UPDATE not in failed:
        return bool(failed[Step.INSTALL])
    update = results[Step.UPDATE]
    is_cut_short = ROLLOUT in update and update[ROLLOUT].status is not Status.READY
    if is_cut_short and any(title not in update for title, _, _ in failed[Step.INSTALL]):
        return True
    return bool(failed[Step.UPDATE] or failed.get(Step.ROLLBACK, set()) - failed[Step.INSTALL])


def _failures(rows: Mapping[str, Verdict]) -> set[tuple[str, str, str]]:
    """Return the title, the reason and the last log line of each failure. The line has no digits, such as a time."""
    failed = {title: row for title, row in rows.items() if row.status is Status.FAILED}
    return {(title, row.reason, re.sub(r"\d", "", "".join(row.log[-1:]))) for title, row in failed.items()}


def missing_images(results: Results) -> list[str]:
    """Return the images that the current state of the site lacks."""
    rows = results.get(Step.UPDATE, results[Step.INSTALL])
    return sorted({image for row in rows.values() for image in row.missing_images})


def lines(results: Results, omission: str, advice: Sequence[str]) -> Iterator[str]:
    """Yield the table with the worst rows last, advice and a summary. `omission` says why no upgrade was tested."""
    table: dict[str, dict[Step, Verdict]] = {}
    for step, rows in results.items():
        for title, row in rows.items():
            table.setdefault(title, {})[step] = row
    titles = sorted(table, key=lambda title: (max(row.severity for row in table[title].values()), title))
    cells = [
        [*(table[title][step].status if step in table[title] else "-" for step in results), title] for title in titles
    ]
    heading, *body = lay_out([[*map(str.upper, results), "WORKLOAD"], *cells])
    yield from heading
    for title, row_lines in zip(titles, body, strict=True):
        yield from row_lines
        yield from _reasons(table[title])
    if missing := missing_images(results):
        yield from ("", "Add these images to the cluster file, unless only your tests need them:", "", "images:")
        yield from (f"  - {image}" for image in missing)
    yield from advice
    counts = Counter(row.status for rows in results.values() for row in rows.values())
    failed = f"{counts[Status.FAILED]} failed"
    if counts[Status.FAILED] and not has_failures(results):
        failed += " only in the earlier state"
    summary = f"{counts[Status.READY]} ready, {failed}, {counts[Status.UNTESTABLE]} of {counts.total()} not tested"
    untested = [f"a complete {step}" for step, row in table.get(ROLLOUT, {}).items() if row.status is Status.UNTESTABLE]
    untested += [
        title
        for title in titles
        if title != ROLLOUT and Status.UNTESTABLE in (row.status for row in table[title].values())
    ]
    summary += f": {abbreviate(untested)}." if untested else "."
    yield from ("", f"{summary} No upgrade was tested: {omission}." if omission else summary)


def _reasons(rows: Mapping[Step, Verdict]) -> Iterator[str]:
    """Yield each reason of a row once, with its steps and its last log lines."""
    unready = {step: row for step, row in rows.items() if row.status is not Status.READY}
    for reason, row in {row.reason: row for row in unready.values()}.items():
        steps = ", ".join(step for step in unready if unready[step].reason == reason)
        yield from lay_out([[f"{steps}: {reason}"]], indent=4)[0]
        yield from (f"    | {line.expandtabs()}" for line in row.log)
