"""Collect everything that the operator reads before confirming an update or a rollback. Nothing changes here."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from nodebake.protocol.updates.facts import removed_kubelets, revokes
from nodebake.protocol.updates.rollout import MachineReport, Rollout
from nodebake.protocol.updates.target import ClusterTarget

from ...content.client import Client
from ...host import generations
from ...host.system import System
from ..coordinator.rollout_configmap import RolloutConfigMap
from . import control, image_plan, node_files, node_plan, plan, preflight, rollback_plan
from .claims import volume_plan
from .claims.data_rollback import DataRollback, Scope
from .confirmation import Risk
from .objects import removal_plan
from .objects.removal_plan import RemovalPlan
from .proposal import Options, Proposal

_RETURNING_ACCESS = Risk("the plan brings back Secrets, permissions or settings", "restore")


class Review:
    """The whole plan of a proposal that the machines have prepared. The constructor raises AgentError or OSError.

    Args:
        offer: The stored rollout, which is not confirmed yet.
        reports: Machine -> its report about the offer.

    Attributes:
        lines: The text for the operator, without the risks.
        risks: All risks that are known before the confirmation.
        objects: The part about objects and Helm releases.
        images: The part about tags that get new content.
        volumes: The part about claims in an update, otherwise None.
        data: The part about claims in a rollback, otherwise None.
    """

    def __init__(
        self,
        system: System,
        config_map: RolloutConfigMap,
        content: Client,
        proposal: Proposal,
        options: Options,
        *,
        objects: RemovalPlan,
        offer: Rollout,
        reports: Mapping[str, MachineReport],
    ) -> None:
        current = control.current_target(system, config_map)
        target = proposal.target
        rounds = list(proposal.rounds.values())
        warnings = [*proposal.warnings, *preflight.outage_warnings(config_map.api, rounds[0], reports, offer.leader)]
        self.objects = objects
        self.images = image_plan.create(system, reports[offer.leader].phase, config_map.confirmed)
        self.lines = [*proposal.changes, *plan.describe(system, rounds, reports, offer, warnings)]
        self.lines += [*objects.lines, *self.images.lines]

        namespaces = objects.namespaces | self.images.namespaces
        self.volumes: volume_plan.VolumePlan | None = None
        self.data: DataRollback | None = None
        if target.is_rollback:
            scope = Scope(namespaces, options.omitted_claims)
            self.data = DataRollback(system, current, target, scope)
            self.lines += self.data.describe(with_data=options.with_data)
        else:
            is_revoking = _revokes(proposal, offer, current, partial(node_files.facts, system, content))
            self.volumes = volume_plan.VolumePlan(
                system, current, target, namespaces, retagged=self.images.namespaces, revokes=is_revoking
            )
            self.lines += self.volumes.describe()

        self.lines += node_plan.describe(system, rounds[0].roles, reports, _removed_kubelets(system, proposal))
        obstacle = rollback_plan.obstacle(target, proposal.objects, reports, partial(node_files.facts, system, content))
        has_records = target.rollback_build is None or removal_plan.has_checkpoint(system, target.rollback_build)
        self.lines += rollback_plan.describe(target, obstacle, has_records=has_records)

        self.risks: list[Risk] = []
        if proposal.fast_forward:
            self.risks += proposal.fast_forward.risks()
        if obstacle:
            self.risks += rollback_plan.risks(current, target)
        if objects.returning or any(report.loosened for report in reports.values()):
            self.risks.append(_RETURNING_ACCESS)
        if self.volumes:
            self.risks += self.volumes.risks()


def _removed_kubelets(system: System, proposal: Proposal) -> set[str]:
    """Return the kubelets that the newest generation has removed. A rollback does not change that generation."""
    if proposal.fast_forward:
        return removed_kubelets(proposal.fast_forward.newest_facts)
    newest = generations.record(system).newest
    return removed_kubelets(newest.facts) if newest else set()


def _revokes(proposal: Proposal, offer: Rollout, current: ClusterTarget, facts_of: rollback_plan.FactsOf) -> bool:
    """Return whether the machines' turns take access away, also if they complete an earlier plan."""
    if offer.has_bundle and list(proposal.rounds.values())[-1].keys.number > offer.keys_finished:
        return True
    if proposal.fast_forward and proposal.fast_forward.revokes:
        return True
    if current.is_finished or current.last_finished is None:
        return False
    before, after = facts_of(current.last_finished), facts_of(current.confirmed)
    return bool(before and after and revokes(before, after))
