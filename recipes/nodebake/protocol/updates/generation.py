"""The generation: one desired state of a cluster, with a number, an ID and ancestors.

The desired state is everything that the build host gives to the machines: members, keys, administrators, denials,
objects and payloads. Signed node files and signed manifests contain its generation.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any, NamedTuple


class Generation(NamedTuple):
    """Number and ID of a desired state. Numbers give an order only within one line: see ancestry.py.

    Attributes:
        number: Higher for each later state, and for each later round of a key rotation. Numbers may be skipped.
        digest: The ID, 12 hex digits. The rounds of a key rotation share it.
    """

    number: int
    digest: str = ""

    def __str__(self) -> str:
        return f"generation {self.number} ({self.digest})"

    @property
    def argument(self) -> str:
        """Number and ID as in `doit update after=7-a1b2c3d4e5f6`."""
        return f"{self.number}-{self.digest}"


@dataclass(frozen=True)
class Lineage:
    """A generation, and the generations from which it descends.

    Attributes:
        generation: The generation itself.
        ancestors: The IDs along its first parents.
        adopted: The IDs of all second parents of the generation and of its ancestors, from `doit update after=`. The
            build host knows neither their content nor their own ancestors.
    """

    generation: Generation
    ancestors: frozenset[str] = frozenset()
    adopted: frozenset[str] = frozenset()

    def document(self) -> dict[str, Any]:
        """Return the fields for JSON, in a fixed order."""
        return {"generation": self.generation, "ancestors": sorted(self.ancestors), "adopted": sorted(self.adopted)}

    def to_json(self) -> str:
        """Return the content of paths.GENERATION."""
        return json.dumps(self.document()) + "\n"
