"""Record the warnings of a build."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from nodebake.builder.util.progress import Advance, Unit
from nodebake.builder.util.warnings import BakeWarning, WarningLog


def by_name(warnings: Iterable[BakeWarning]) -> dict[str, str]:
    """Return name -> text."""
    return {warning.name: warning.text for warning in warnings}


@dataclass
class RecordedProgress:
    """A Progress that keeps its notes and warnings."""

    notes: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    warning_log: WarningLog = field(default_factory=WarningLog)

    def note(self, text: str) -> None:
        self.notes.append(text)

    def warn(self, warning: BakeWarning) -> None:
        if self.warning_log.add(warning):
            self.warnings.append(warning.text)

    @contextmanager
    def step(self, title: str, total: int | None, unit: Unit) -> Iterator[Advance]:
        yield lambda _: None
