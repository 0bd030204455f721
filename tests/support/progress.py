"""Record the warnings of a build."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from nodebake.builder.util.progress import Advance, Unit


@dataclass
class RecordedProgress:
    """A Progress that keeps its warnings."""

    warnings: list[str] = field(default_factory=list)

    def note(self, text: str) -> None: ...

    def warn(self, text: str) -> None:
        self.warnings.append(text)

    @contextmanager
    def step(self, title: str, total: int | None, unit: Unit) -> Iterator[Advance]:
        yield lambda _: None
