"""The traces of an earlier installation, which a machine of a new cluster reports in an annotation of its Node."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from enum import StrEnum

from ..typed_json import Reader, UnreadableRecord
from ..types import Json
from .claims import annotations_of

ANNOTATION = "nodebake.local/earlier-installation"


class Backups(StrEnum):
    """The result of a look at the backup target."""

    UNKNOWN = "unknown"  # this machine has not read the target
    NONE = "none"
    EARLIER = "earlier"


@dataclass(frozen=True)
class Findings:
    """The report of one machine.

    Attributes:
        has_data: The machine has volumes of an earlier installation.
        backups: Whether the backup target belongs to an earlier installation.
    """

    has_data: bool = False
    backups: Backups = Backups.UNKNOWN

    @classmethod
    def of(cls, node: Json) -> Findings | None:
        """Return the report on a Node, or None if the Node has no readable report."""
        try:
            return _FINDINGS.parse(annotations_of(node).get(ANNOTATION, ""))
        except UnreadableRecord:
            return None

    def patch(self) -> Json:
        """Return the merge patch that puts the report on a Node."""
        return {"metadata": {"annotations": {ANNOTATION: json.dumps(asdict(self))}}}


_FINDINGS = Reader(Findings, f"the annotation {ANNOTATION}", "Its machine writes the annotation again")
