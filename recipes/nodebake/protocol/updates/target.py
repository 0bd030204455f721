"""The target: the generation that an operator has confirmed last, and that the cluster should run. No I/O.

The cluster's newest generation (ancestry.py) only moves forward, and decides about ancestry, revocations and members.
The target decides about software, settings, objects and Helm releases. Only a confirmed plan moves it, also back.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from typing import NamedTuple

from .. import versions
from ..typed_json import CHECK_VERSIONS, Reader
from .generation import Generation

REAPPLY = "sudo nodebake update reapply"  # confirms the target again


class Position(StrEnum):
    """A machine's position relative to the target."""

    AT_TARGET = "at target"
    BEHIND = "behind"
    AHEAD = "ahead"
    UNKNOWN = "unknown"


class Build(NamedTuple):
    """A generation that is or was the target.

    Attributes:
        generation: In a key rotation, the last round.
        bundle: Digest of the last round's manifest, or "" if the generation has come only on ISOs or tarballs.
        kubernetes: The version of Kubernetes, or "" if it is unknown.
    """

    generation: Generation
    bundle: str = ""
    kubernetes: str = ""

    @property
    def number(self) -> int:
        """The number of the generation."""
        return self.generation.number


@dataclass(frozen=True)
class ClusterTarget:
    """The target in the generation record, and in the rollout that carries it out.

    Attributes:
        build: Provides software, settings, objects and Helm releases.
        confirmed: The newest build that a plan has confirmed, even if a rollback has withdrawn that build. Provides
            credentials, accounts, members and the network.
        previous: The last other target that has finished, stayed stable, and was not withdrawn. None after a rollback.
        sequence: Higher for each confirmed plan. 0 for the generation with which the cluster was installed.
        etcd_cluster: ID of the etcd cluster in which the plan was confirmed. `nodebake recover` changes that ID.
        keeps_objects: Whether objects and releases stay as they are, for lack of undo records or of their files.
        is_proven: Whether `build` had finished before this plan.
        is_finished: Whether the rollout of this plan has finished once.
        is_restored: Whether etcd was restored since this plan. No machine goes back then, and no object changes.
        keys_begun: The highest Rollout.keys_begun so far. A restored cluster must not repeat an earlier round.
    """

    build: Build
    confirmed: Build
    previous: Build | None = None
    sequence: int = 0
    etcd_cluster: str = ""
    keeps_objects: bool = False
    is_proven: bool = False
    is_finished: bool = False
    is_restored: bool = False
    keys_begun: int = 0

    @classmethod
    def first(cls, build: Build) -> ClusterTarget:
        """Return the target of a cluster that has confirmed no plan yet."""
        return cls(build, build, is_finished=True)

    @property
    def is_rollback(self) -> bool:
        """True if the newest confirmed build is withdrawn."""
        return self.build.number < self.confirmed.number

    @property
    def completed_plan(self) -> int:
        """`sequence` if the cluster has carried out this plan, otherwise 0. Earlier backups are then outdated."""
        return self.sequence if self.is_finished and not self.is_restored else 0

    @property
    def last_finished(self) -> Build | None:
        """The last build that has finished and is not withdrawn."""
        return self.build if self.is_finished or self.is_proven else self.previous

    @property
    def rollback_build(self) -> Build | None:
        """The destination of `nodebake update rollback`. A second rollback repeats the first."""
        return self.build if self.is_rollback else self.previous

    def accepts(self, generation: Generation) -> bool:
        """Return whether a plan may name a generation although the cluster knows a later generation."""
        return any(build and build.generation == generation for build in (self.build, self.previous, self.confirmed))

    def is_confirmed_by(self, recorded: ClusterTarget | None) -> bool:
        """Return whether a target from etcd has the builds of this target, or is of a later plan."""
        if recorded is None or recorded.sequence < self.sequence:
            return False
        builds = [(target.build.generation, target.confirmed.generation) for target in (recorded, self)]
        is_replaced = recorded.sequence > self.sequence and recorded.confirmed.number >= self.confirmed.number
        return is_replaced or builds[0] == builds[1]

    def moved_to(self, build: Build, now: float, *, is_stable: bool = True) -> ClusterTarget:
        """Return the target that a plan for a build proposes.

        Args:
            now: Seconds since 1970.
            is_stable: Whether this target's workloads are stable. Otherwise the rollback generation, if any, stays.
        """
        sequence = max(self.sequence + 1, int(now))  # the clock exceeds plans that only offline machines remember
        proposed = ClusterTarget(build, build, self.last_finished, sequence, self.etcd_cluster)
        if build.number < self.confirmed.number:
            return replace(proposed, confirmed=self.confirmed, previous=None, is_proven=True)
        if build.generation.digest == self.build.generation.digest:
            return replace(proposed, previous=self.previous, is_proven=self.is_finished or self.is_proven)
        can_roll_back = self.previous and versions.minor(self.previous.kubernetes) == versions.minor(
            self.build.kubernetes
        )
        return replace(proposed, previous=self.previous) if can_roll_back and not is_stable else proposed

    def found_in(self, etcd_cluster: str) -> ClusterTarget:
        """Return the target after a control plane has reached the etcd cluster with this ID."""
        is_restored = self.is_restored or self.etcd_cluster not in ("", etcd_cluster)
        return replace(self, etcd_cluster=etcd_cluster, is_restored=is_restored)

    def to_json(self) -> str:
        """Serialize the target."""
        return json.dumps(asdict(self))


TARGET = Reader(ClusterTarget, "the target generation that a control plane has sent", CHECK_VERSIONS)


def latest(copies: Iterable[ClusterTarget | None]) -> ClusterTarget | None:
    """Return the target of the last plan, with what any of its copies knows. Otherwise the first copy wins."""
    targets = list(filter(None, copies))
    if not targets:
        return None
    winner = max(targets, key=lambda target: target.sequence)
    same = [target for target in targets if target.sequence == winner.sequence]
    return replace(
        winner,
        is_finished=any(target.is_finished for target in same),
        is_restored=any(target.is_restored for target in same),
        keys_begun=max(target.keys_begun for target in targets),
    )
