"""The undo record of a claim, which says where the data from before an update is.

With these records, the plan of a rollback needs no answer from the backup target or from the claims' nodes.
"""

from __future__ import annotations

from typing import NamedTuple

from nodebake.protocol.types import Json

from ....backup.before_update import Trace
from ....controller.objects.checkpoint import Checkpoint, Kind, undo_reader


class EarlierData(NamedTuple):
    """The undo record of the kind COPY.

    Attributes:
        text: Describes the earlier data, or says why there is none.
        id: The ID of the copy at the backup target, or "".
        node: The only control plane that can reach that copy, or "".
        clone: Trace.clone.
        fingerprint: Trace.fingerprint.
        time: The time of the data, or of the attempt to keep it, in seconds since 1970.
        has_returned: A rollback has put the data back into the claim.
        plan: ClusterTarget.sequence of the update that has written the record, or 0.
    """

    text: str
    id: str = ""
    node: str = ""
    clone: str = ""
    fingerprint: str = ""
    time: float = 0
    has_returned: bool = False
    plan: int = 0

    @property
    def exists(self) -> bool:
        """True if the update has made a clone or a copy."""
        return bool(self.id or self.clone)

    @property
    def trace(self) -> Trace:
        """The argument for before_update.find()."""
        return Trace(self.clone, self.fingerprint)

    def document(self) -> Json:
        """Return the fields for JSON."""
        return self._asdict()


_READER = undo_reader(EarlierData)


def read(checkpoint: Checkpoint) -> dict[str, EarlierData]:
    """Return NAMESPACE/CLAIM -> record, sorted by name. Raise ApiError, UnreadableRecord or OSError."""
    return dict(sorted(checkpoint.read(Kind.COPY, _READER).items()))
