"""Describe for `doit info` what a site runs, next to what is built for it. That needs no key and no build folder."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from nodebake.builder.checks.changes import Restricted
from nodebake.builder.commands import sites
from nodebake.builder.commands.result import Result
from nodebake.builder.model.history import History
from nodebake.builder.site import receipts
from nodebake.builder.site.context import Build
from nodebake.builder.util.errors import BakeError, printable
from nodebake.protocol.tables import table
from nodebake.protocol.updates import deadlines
from nodebake.protocol.updates.receipt import Receipt

_HEAD = ("SITE", "BUILT", "INSTALLED", "AGE", "HEALTH", "BACKUP", "EXPIRES")
_EXPIRING = {deadlines.UPDATE: "certs", deadlines.ROTATE: "CAs"}
_CLOCK_TOLERANCE = timedelta(hours=1)
_GET_A_RECEIPT = "To get a receipt, run at the site: kubectl nodebake receipt"


@dataclass(frozen=True)
class State:
    """The build host's knowledge about one site.

    Attributes:
        problem: Why the site's receipt file is unusable, or "".
    """

    history: History
    receipt: Receipt | None
    problem: str
    now: datetime

    @classmethod
    def of(cls, build: Build) -> State:
        """Read the site's history and receipt. Raise BakeError if the history is unusable."""
        finding = receipts.find(build)
        return cls(finding.history, finding.receipt, printable(finding.problem), build.now)

    @property
    def _kubernetes(self) -> str | None:
        return self.history.facts.get(Restricted.VERSIONS, {}).get("kubernetes")

    @property
    def _expiry(self) -> deadlines.Deadline | None:
        """The receipt's deadline, or else that of the oldest generation that the site may run."""
        reported = self.receipt.next_expiry if self.receipt else None
        return reported or deadlines.first(deadlines.in_facts(self.history.base.facts))

    def document(self) -> dict[str, object]:
        """Return the keys for `doit info --json`."""
        receipt = None
        if self.receipt:
            age = int((self.now - self.receipt.written).total_seconds())
            receipt = {**json.loads(self.receipt.to_json()), "age_seconds": age, "is_healthy": self.receipt.is_healthy}
        expiry = self._expiry
        return {
            "kubernetes": self._kubernetes,
            "receipt": receipt,
            "receipt_problem": self.problem or None,
            "next_expiry": expiry and {"time": expiry.time.isoformat(timespec="seconds"), "action": expiry.action},
        }

    def row(self) -> Sequence[str]:
        """Return the cells of the table, after the site's name."""
        built = f"{self.history.newest.number} {self._kubernetes or ''}" if self.history.records else "nothing"
        expires = "-"
        if expiry := self._expiry:
            expires = f"{expiry.time:%Y-%m-%d} {_EXPIRING.get(expiry.action, expiry.action.removeprefix('replace '))}"
        if (receipt := self.receipt) is None:
            return built, "unknown", "-", "-", "-", expires
        installed = f"{receipt.generation.number} {receipt.kubernetes}"
        health = "healthy" if receipt.is_healthy else "unhealthy"
        return built, installed, _age(self.now - receipt.written), health, _backup(receipt), expires

    def remarks(self) -> Iterator[str]:
        """Yield what the table's row has no room for."""
        if (receipt := self.receipt) is None:
            return
        if receipt.is_rollback:
            yield f"rolled back to generation {receipt.generation.number}"
        if not receipt.is_finished:
            yield "the rollout has not finished"
        if receipt.machines.behind:
            yield f"machines behind: {receipt.machines.behind} of {receipt.machines.total}"
        if receipt.problems:
            yield "problems: " + ", ".join(f"{kind} ({count})" for kind, count in receipt.problems.items())
        if receipt.written > self.now + _CLOCK_TOLERANCE:
            yield "the receipt's time is in the future, so a clock is wrong"

    def details(self) -> str:
        """Describe all facts of the receipt."""
        problem = [self.problem] if self.problem else []
        if (receipt := self.receipt) is None:
            return "\n".join([*problem, f"The installed generation is unknown. {_GET_A_RECEIPT}"])
        pairs = [
            ("receipt", f"{receipt.written:%Y-%m-%d %H:%M %Z} (age: {_age(self.now - receipt.written)})"),
            ("installed", f"{receipt.generation}, Kubernetes {receipt.kubernetes or 'unknown'}"),
            ("health", f"{receipt.machines.healthy} of {receipt.machines.total} machines are healthy"),
            *(("", remark) for remark in self.remarks()),
            ("last backup", _backup(receipt) + ("" if receipt.has_backup_target else " (no backup target)")),
            ("next expiry", str(self._expiry or "unknown")),
        ]
        releases = ["", table([("RELEASE", "CHART", "VERSION", "STATE"), *receipt.releases])]
        return "\n".join([*problem, table(pairs), *(releases if receipt.releases else [])])


def overview(directory: sites.Directory) -> Result:
    """Return one table for a directory of sites."""
    states: dict[str, State] = {}

    def describe(build: Build) -> Result:
        state = states[build.cluster.name] = State.of(build)
        generation = state.history.newest._asdict() if state.history.records else None
        errors = [BakeError(state.problem)] if state.problem else []
        return Result("", {"generation": generation, **state.document()}, errors)

    results = sites.run_each(directory, describe, is_announced=False)
    rows = [(name, *(states[name].row() if name in states else ["error", *"-----"])) for name in results]
    paragraphs = [table([_HEAD, *rows])]
    remarks = {name: "; ".join(states[name].remarks()) for name in results if name in states}
    if any(remarks.values()):
        paragraphs.append(table((f"{name}:", text) for name, text in remarks.items() if text))
    if any(state.history.records and state.receipt is None for state in states.values()):
        paragraphs.append(f"Without a receipt, EXPIRES is the date of the starting generation.\n{_GET_A_RECEIPT}")
    return replace(sites.combine(results), text="\n\n".join(paragraphs))


def _age(age: timedelta) -> str:
    if age < -_CLOCK_TOLERANCE:
        return "unknown"
    return f"{age.days} d" if age.days > 0 else f"{max(0, age // timedelta(hours=1))} h"


def _backup(receipt: Receipt) -> str:
    return f"{receipt.last_backup:%Y-%m-%d}" if receipt.last_backup else "missing"
