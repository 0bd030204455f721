"""Carry out a confirmed plan up to the start of its rollout. The functions raise AgentError or OSError."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from nodebake.protocol.updates.rollout import Rollout

from ...content.client import Client
from ...etcd import backups
from ...etcd.client import EtcdError
from ...host import identity
from ...host.log import short_reason
from ...host.system import System
from ...install import generation_record
from ...kube.client import ApiError
from ..coordinator import readiness, transitions
from ..coordinator.rollout_configmap import RolloutConfigMap
from . import control, image_plan, node_files, stored_bundles
from .objects import removal_plan
from .offer import kept_open, require_offer
from .proposal import Options, Proposal
from .review import Review


def carry_out(
    system: System,
    config_map: RolloutConfigMap,
    content: Client,
    proposal: Proposal,
    options: Options,
    *,
    offer: Rollout,
    review: Review,
) -> Rollout:
    """Save the cluster's state for a rollback, move the target, and return the rollout that has started."""
    target = proposal.target
    objects = review.objects
    data = review.data
    require_offer(config_map.read(), offer)
    if review.volumes:
        review.volumes.forget_earlier_attempts()
    if not (data and data.held):  # pods that wait for held claims must not count as already down
        readiness.record_baseline(system, control.current_target(system, config_map), target)
    print(f"etcd is backed up in {backups.create(identity.environment(system), is_before_update=True)}")
    if proposal.fast_forward:
        proposal.fast_forward.commit()
    if objects.repairs:
        try:
            removal_plan.save_repairs(system, target.build, objects.repairs)
        except (ApiError, TimeoutError) as error:  # the rollback may remove the webhook that refuses Secrets
            print(f"WARNING: to repair Nodebake's own objects, roll back again afterwards: {short_reason(error)}")
    if target.rollback_build and not target.is_rollback:
        node_files.save(system, content, target.rollback_build)
    stored_bundles.keep(content, target, has_peers=options.has_peers(system))
    objects.record_reinstallations(system)
    keys_begun = next(iter(proposal.rounds.values())).keys.number if offer.has_bundle else offer.keys_begun
    if data and options.with_data:  # last, because the downtime begins here
        with kept_open(config_map, offer):
            data.carry_out()

    def begin(stored: Rollout | None) -> Rollout:
        confirmed = replace(require_offer(stored, offer), images=review.images.images)
        if data:
            confirmed = replace(confirmed, advice="" if options.with_data else data.advice, held_claims=data.held)
        begun = transitions.start(confirmed, keys_begun, removes_helm=image_plan.removes_helm(system))
        unsaved = review.volumes.unsaved if review.volumes else None
        return transitions.confirm(begun, objects.announced, objects.revision).with_unsaved(unsaved)

    started = control.modify(config_map, begin)  # this write moves the target
    with suppress(EtcdError):  # for control planes without an API server. The others repeat this write
        generation_record.synchronize(system, started.target)
    return started
