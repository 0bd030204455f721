"""The generation record, which says which generations the cluster has. No I/O.

etcd has the record, and each machine has a copy of the parts that concern it. Copies are joined only by merge(), which
never lowers a part. So a control plane's disk repairs an etcd that was restored from an old backup.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import NamedTuple

from .. import paths
from ..typed_json import Reader, parse_cached
from ..versions import Versions
from .ancestry import Head, Relation, combine, relation
from .generation import Generation
from .rotation import Keys
from .target import ClusterTarget, latest


class Finished(NamedTuple):
    """A desired state that all control planes of the cluster have had.

    Attributes:
        generation: The generation of the state.
        keys: The state of the shared keys.
        versions: Name of a component or of a fixed setting -> value.
    """

    generation: Generation
    keys: Keys
    versions: Versions


@dataclass(frozen=True)
class GenerationRecord:
    """The cluster's generations. A part is None in a new cluster, and in a copy that lacks the part.

    Attributes:
        newest: Decides about ancestry, revocations and members. See ancestry.py.
        target: Decides about software, settings, objects and Helm releases. See target.py.
        finished: A control plane that is behind this state must not serve. A rollback does not lower the state.
        installed_by_hand: Name of a control plane -> the unfinished generation from its ISO or from `nodebake apply`.
        is_abandoned: Whether `nodebake restore site` is about to replace this cluster. Only etcd's copy has this part.
    """

    newest: Head | None = None
    target: ClusterTarget | None = None
    finished: Finished | None = None
    installed_by_hand: Mapping[str, Generation] = field(default_factory=dict)
    is_abandoned: bool = False

    def merge(self, other: GenerationRecord) -> GenerationRecord:
        """Return the later of each part. The order matters only if the copies contradict each other: this copy wins."""
        is_fork = self.newest and other.newest and relation(other.newest.lineage, self.newest.lineage) == Relation.FORK
        # What a fork has finished would put every control plane of this line out of service.
        states = filter(None, (self.finished, None if is_fork else other.finished))
        finished = max(states, key=lambda state: state.generation.number, default=None)
        unfinished = {
            name: generation
            for name, generation in {**other.installed_by_hand, **self.installed_by_hand}.items()
            if finished is None or generation.number > finished.generation.number
        }
        newest = combine([self.newest, other.newest])
        target = latest([self.target, other.target])
        return GenerationRecord(newest, target, finished, unfinished, self.is_abandoned or other.is_abandoned)

    def with_installation(self, name: str, installed: Finished, control_planes: Iterable[str]) -> GenerationRecord:
        """Add what a control plane has got without a rollout. The state is finished once all control planes have it.

        Args:
            name: Name of the control plane.
            installed: The state from its ISO, or from `nodebake apply`.
            control_planes: Names of all control planes in that state.
        """
        by_hand = {**self.installed_by_hand, name: installed.generation}
        is_everywhere = all(by_hand.get(other) == installed.generation for other in control_planes)
        addition = GenerationRecord(finished=installed if is_everywhere else None)
        return replace(self, installed_by_hand=by_hand).merge(addition)

    def to_json(self) -> str:
        """Serialize the record."""
        newest = self.newest.document() if self.newest else None
        target = asdict(self.target) if self.target else None
        return json.dumps(vars(self) | {"newest": newest, "target": target}, sort_keys=True)

    @classmethod
    def parse(cls, text: str | bytes) -> GenerationRecord:
        """Parse a machine's copy, which is the result of to_json(). Raise UnreadableRecord."""
        return parse_cached(RECORD_FILE, text)


RECORD_FILE = Reader(
    GenerationRecord,
    paths.GENERATION_RECORD,
    "The machine replaces this copy when it reaches the cluster. If the cluster is gone, run:"
    f" sudo rm {paths.GENERATION_RECORD}",
    required=("newest", "target", "finished", "installed_by_hand"),
)
