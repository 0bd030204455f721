"""Judge an update bundle against the cluster's generation, and move that generation when the plan is confirmed."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from nodebake.protocol.errors import UpdateError
from nodebake.protocol.updates import ancestry, facts
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.facts import Facts
from nodebake.protocol.updates.generation_record import GenerationRecord
from nodebake.protocol.updates.target import ClusterTarget

from ...host import generations
from ...host.system import System
from ...install import generation_record
from ..bundle import Bundle
from .confirmation import Risk
from .plan import after_rollback


class FastForward:
    """The move from the cluster's generation to that of a bundle. All methods raise AgentError or OSError.

    The constructor refuses a fork, and an ancestor that the target does not accept.
    """

    def __init__(self, system: System, bundle: Bundle, target: ClusterTarget) -> None:
        self._system = system
        self._refusal = ancestry.refusal if target.accepts(bundle.manifest.generation) else ancestry.bundle_refusal
        self._offered = Head(bundle.manifest.lineage)
        self._cluster = _find(self._system)
        self._id_to_type = ancestry.id_to_type(self._offered, self._cluster)
        self._check(self._cluster)

    def plan(self, node_files: Mapping[str, bytes], rolled_back_to: Facts | None = None) -> list[str]:
        """Judge the facts in the bundle's files for this control plane, and return a line for each kind of change.

        Args:
            rolled_back_to: The facts of the present target, if the cluster's generation is withdrawn.
        """
        if head := Head.from_files(node_files.get):
            self._offered = replace(self._offered, facts=head.facts)
        self._check(self._cluster)
        if self._cluster and rolled_back_to is not None:
            running = after_rollback(self._cluster.facts, rolled_back_to)
            header = ancestry.describe(self._offered, replace(self._cluster, facts=self._offered.facts))
            return header + facts.describe(facts.between(running, self._offered.facts))
        installed = generations.last_finished(self._system) or generations.of_node_files(self._system)
        return ancestry.describe(self._offered, self._cluster, installed)

    @property
    def newest_facts(self) -> Facts:
        """The facts that the cluster has if it takes the bundle. plan() has to run first."""
        head = self._cluster.merge(self._offered) if self._cluster else self._offered
        return head.facts

    @property
    def revokes(self) -> bool:
        """True if the bundle takes away a credential or a login, or denies a machine. plan() has to run first."""
        if self._cluster is None or not self._offered.facts:  # unknown facts must not count as removed credentials
            return False
        return facts.revokes(self._cluster.facts, self._offered.facts)

    def risks(self) -> list[Risk]:
        """Return the risk of an adoption, which the operator accepts with the ID of the cluster's generation."""
        if not (self._cluster and self._id_to_type):
            return []
        return [Risk(f"the bundle may undo changes of the cluster's {self._cluster.generation}", self._id_to_type)]

    def commit(self) -> None:
        """Make the bundle's generation the cluster's, after the operator has accepted risks().

        The cluster may have changed while the operator read the plan.
        """
        on_disks = _find(self._system)

        def advance(record: GenerationRecord) -> GenerationRecord:
            cluster = ancestry.combine([record.newest, on_disks])
            self._check(cluster)
            return replace(record, newest=ancestry.combine([cluster, self._offered]))

        generation_record.synchronize(self._system, change=advance)

    def _check(self, cluster: Head | None) -> None:
        if error := self._refusal(self._offered, cluster, self._id_to_type):
            raise UpdateError(error.problem, error.remedy)


def _find(system: System) -> Head | None:
    """Like generation_record.find_newest(), but etcd has to answer."""
    return ancestry.combine([generation_record.synchronize(system).newest, generation_record.find_newest(system)])
