"""Named warnings, which the operator can acknowledge. recipes/docs/reference/warnings.md lists the names."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import NamedTuple


class BakeWarning(NamedTuple):
    """A problem that does not stop the build.

    Attributes:
        name: KIND or KIND:SUBJECT. Cluster files contain these names, so never rename a kind.
        text: Place, problem and remedy. The report repeats the text, so it has no secret and no temporary path.
    """

    name: str
    text: str

    def __str__(self) -> str:
        return f"{self.text} [{self.name}]"

    def matches(self, names: Collection[str]) -> bool:
        """Return whether the names include the warning's whole name or its kind."""
        return self.name in names or self.name.partition(":")[0] in names


@dataclass
class WarningLog:
    """The warnings of one run.

    Attributes:
        acknowledged_names: The value of acknowledgedWarnings.
        entries: All warnings so far, in order and with repetitions.
        is_deferred: Whether the caller prints the warnings later, as a build does at its end.
    """

    acknowledged_names: Collection[str] = ()
    entries: list[BakeWarning] = field(default_factory=list)
    is_deferred: bool = False

    def add(self, warning: BakeWarning) -> bool:
        """Record a warning. Return whether to print it, because it is not deferred, repeated or acknowledged."""
        is_new = warning not in self.entries
        self.entries.append(warning)
        return is_new and not self.is_deferred and not warning.matches(self.acknowledged_names)

    def select(self, *, acknowledged: bool) -> list[BakeWarning]:
        """Return the acknowledged warnings or the others, each once, sorted by name."""
        return sorted({entry for entry in self.entries if entry.matches(self.acknowledged_names) == acknowledged})
