"""Find a site's receipt, and derive the base of the next bundle from it.

Anybody who has handled the media can write a receipt. So a receipt only decides what is carried to the site, where the
cluster refuses an incomplete bundle. History.without_receipt is for all other decisions.
"""

import os
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from nodebake.builder.model.history import History
from nodebake.builder.site.context import Build
from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.updates import receipt as receipt_file
from nodebake.protocol.updates.generation import Generation
from nodebake.protocol.updates.receipt import Receipt


class Finding(NamedTuple):
    """The result of looking for a site's receipt.

    Attributes:
        history: The history, with the file's receipt and its base if the receipt is new and usable.
        receipt: The site's last known state, from the file or the history. The history may lack its generation.
        problem: Why the file cannot set the base, with the remedy. Empty if the file is usable, stale or missing.
        is_stale: Whether the history has a later receipt than the file.
    """

    history: History
    receipt: Receipt | None
    problem: str = ""
    is_stale: bool = False


def path(build: Build) -> Path:
    """Return the place of the site's receipt: next to the bundles, or in the directory from `receipts=`."""
    return (build.receipts or build.paths.shared_updates) / receipt_file.file_name(build.cluster.name)


def find(build: Build) -> Finding:
    """Compare the site's receipt with its history. Nothing is written, and no secret is needed.

    Raises:
        BakeError: The history is unusable. A bad receipt raises nothing.
    """
    history = build.ownership.history()
    file = Path(os.path.relpath(path(build)))
    try:
        receipt = receipt_file.read(file)
    except UnreadableRecord as error:
        return Finding(history, history.receipt, str(error))
    if receipt is None or (history.receipt and receipt.to_json() == history.receipt.to_json()):
        return Finding(history, history.receipt)
    if (receipt.cluster, receipt.cluster_id) != (build.cluster.name, build.ownership.cluster_id()):
        problem = f"cannot use {file}: it is from another cluster, whose name or ID differs. Delete the file"
        return Finding(history, history.receipt, problem)
    if history.receipt and _is_stale(receipt, history.receipt, build.now):
        return Finding(history, history.receipt, is_stale=True)
    for generation in filter(None, (receipt.generation, receipt.base)):
        if not _has(history, generation):
            problem = (
                f"cannot use {file}: the history lacks its {generation}. If another Git clone has built it, "
                "run git pull. Otherwise see recipes/docs/git-and-ci.md"
            )
            return Finding(history, receipt, problem)
    return Finding(replace(history, receipt=receipt, receipt_base=_base(receipt, history)), receipt)


def take(build: Build) -> None:
    """Record the site's receipt in the history, and say which base the bundle gets. Raise BakeError as find() does."""
    finding = find(build)
    before = build.ownership.history()
    if finding.history != before:
        build.ownership.change_history(lambda _: finding.history, build.newest_secrets)
    if before.records:
        build.host.progress.note(_describe(build, before, finding))


def _describe(build: Build, before: History, finding: Finding) -> str:
    if build.since is not None:
        return f"The starting generation is {build.since}: since= takes precedence over a receipt."
    old = before.base.newest.number
    new = finding.history.base.newest.number
    stays = f"The starting generation stays {old}"
    file = os.path.relpath(path(build))
    if finding.problem:
        return f"{stays}: {finding.problem}."
    if finding.is_stale:
        return f"{stays}: {file} is older than the last receipt."
    if finding.history.receipt is None or finding.history == before:
        is_present = Path(file).exists()
        return f"{stays}: {file} was read before." if is_present else f"{stays}: there is no {file}."
    direction = "back " if new < old else ""
    change = stays if new == old else f"The starting generation moves {direction}from {old} to {new}"
    return f"{change}: {file} {_report(finding.history.receipt)}."


def _report(receipt: Receipt) -> str:
    if receipt.is_rollback:
        event = "rollback to"
    elif receipt.is_base_installed and receipt.base == receipt.generation:
        event = "installation of"
    else:
        event = "update to"
    progress = "finished" if receipt.is_finished else "unfinished"
    return f"of {receipt.written:%Y-%m-%d} reports the {progress} {event} generation {receipt.generation.number}"


def _is_stale(receipt: Receipt, recorded: Receipt, now: datetime) -> bool:
    """Return whether both the sequence and the clock say that a receipt is older than the recorded one.

    Either one alone would let a forged number or a wrong clock block all later receipts.
    """
    is_before = (receipt.sequence, receipt.written) < (recorded.sequence, recorded.written)
    return is_before and receipt.written <= recorded.written <= now


def _has(history: History, generation: Generation) -> bool:
    """Return whether a generation was built, is a round of such a build's key rotation, or came from `after=`."""
    return any(
        generation == record.second_parent
        or (generation.digest == record.generation.digest and generation.number <= record.generation.number)
        for record in history.records
    )


def _base(receipt: Receipt, history: History) -> int:
    """Return the number of the base. No earlier receipt takes part, so a forged one leaves no trace."""
    if receipt.base is None or any(receipt.base == record.second_parent for record in history.records):
        return 0
    return min(receipt.base.number, history.since) if receipt.is_base_installed else receipt.base.number
