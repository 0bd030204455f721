"""Implement the commands that show a plan: `nodebake update BUNDLE`, `rollback` and `reapply`, and `nodebake reboot`.

The commands print their progress to standard output, and return whether the rollout or the dry run has succeeded.
`content` is the client for this control plane's content service. All commands raise AgentError or OSError.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from nodebake.protocol.errors import UpdateError
from nodebake.protocol.updates.facts import built_with
from nodebake.protocol.updates.rollout import Rollout
from nodebake.protocol.updates.target import Build, ClusterTarget
from nodebake.protocol.updates.update_round import UpdateRound

from ...backup import node_client
from ...content.client import Client
from ...controller import inventory_configmap
from ...etcd.member import removal
from ...host import generations, identity
from ...host.system import System
from ...install import generation_record, move_from_0_3, version_gap
from ...kube import masters
from .. import progress
from ..bundle import open_bundle
from ..coordinator import transitions
from ..coordinator.rollout_configmap import RolloutConfigMap
from ..machine import catch_up
from . import (
    commit,
    confirmation,
    control,
    machine_list,
    node_files,
    node_plan,
    plan,
    preflight,
    rollback_plan,
    stored_bundles,
)
from .fast_forward import FastForward
from .objects import removal_plan
from .offer import check_may_replace, offered, remaining_rounds, require_offer, wait_until_prepared
from .proposal import Options, Proposal
from .review import Review


def start(system: System, bundle_path: Path, content: Client, options: Options) -> bool:
    """Make the generation of an update bundle the target."""
    node = identity.identity(system).node
    with control.connect(system) as config_map, open_bundle(system, bundle_path) as bundle:
        manifest = bundle.manifest
        current = control.current_target(system, config_map)
        generations.check(system)
        fast_forward = FastForward(system, bundle, current)
        check_may_replace(config_map.confirmed)
        if node not in manifest.machines:
            raise UpdateError(
                f"cannot start the update on {node}: the update bundle does not list this machine",
                "Run this command on a control plane that stays in the cluster. With kubectl, add: --node NAME",
            )
        build = Build(manifest.generation, bundle.digest, manifest.versions["kubernetes"])
        facts_of = partial(node_files.facts, system, content)
        target, instabilities = rollback_plan.propose(system, current, build, options.accepted_workloads, facts_of)
        if target.is_rollback:
            # At a restored site, the withdrawn bundle is only in the entry that distribute() would overwrite.
            stored_bundles.keep(content, current, has_peers=options.has_peers(system))
            stored_bundles.distribute(bundle, content, has_peers=options.has_peers(system))
            proposal = _from_store(system, config_map, content, target, options)
        else:
            rounds = remaining_rounds(system, bundle.rounds(), config_map.confirmed)
            files = bundle.node_files(next(iter(rounds.values())), node)
            rolled_back_to = facts_of(current.build) if current.is_rollback else None
            changes = fast_forward.plan(files, rolled_back_to)
            if current.is_rollback and rolled_back_to is None:
                changes.insert(0, f"compared with the withdrawn generation {current.confirmed.number}:")
            last_files = bundle.node_files(manifest, node) if len(rounds) > 1 else files
            warnings = preflight.check_cluster(
                system, config_map.api, manifest, last_files, has_new_keys=len(rounds) > 1
            )
            stored_bundles.distribute(bundle, content, has_peers=options.has_peers(system))
            warnings += stored_bundles.thin_media_warnings(manifest, content)
            proposal = Proposal(target, rounds, files, changes, [*warnings, *instabilities], fast_forward)
        rollout = _propose(system, config_map, content, proposal, options)
    return rollout is None or progress.follow(system, rollout)


def roll_back(system: System, content: Client, options: Options) -> bool:
    """Make the previous target the target again. A key rotation stops after the round that has begun."""
    with control.connect(system, discards_unreadable=not options.dry_run) as config_map:
        current = control.current_target(system, config_map)
        move_from_0_3.check_rollback(system, current.rollback_build.number if current.rollback_build else 0)
        if current.rollback_build is None:
            raise UpdateError(
                f"cannot roll back: the cluster knows no generation before generation {current.build.number}",
                "To undo `nodebake apply` on a machine, run there: sudo nodebake rollback."
                " To undo any other change, revert it in the cluster file, and update the cluster",
            )
        if not options.dry_run:
            control.halt(system, config_map)
        proposal = _from_store(
            system, config_map, content, current.moved_to(current.rollback_build, time.time()), options
        )
        proposal = replace(proposal, rounds=dict(list(proposal.rounds.items())[:1]))
        rollout = _propose(system, config_map, content, proposal, options)
    return rollout is None or progress.follow(system, rollout)


def reapply(system: System, content: Client, options: Options) -> bool:
    """Confirm the target again, or a later generation that all control planes have got without a plan."""
    with control.connect(system) as config_map:
        current = control.current_target(system, config_map)
        build = unconfirmed_build(system) or current.build
        facts_of = partial(node_files.facts, system, content)
        target, instabilities = rollback_plan.propose(system, current, build, options.accepted_workloads, facts_of)
        proposal = _from_store(system, config_map, content, target, options)
        changes = plan.describe_since(current.build, facts_of(current.build), facts_of(target.build))
        proposal = replace(
            proposal, changes=[*proposal.changes, *changes], warnings=[*proposal.warnings, *instabilities]
        )
        rollout = _propose(system, config_map, content, proposal, options)
    return rollout is None or progress.follow(system, rollout)


def unconfirmed_build(system: System) -> Build | None:
    """Return the generation that all control planes have from ISOs or `nodebake apply`, unless a plan has named it."""
    # The installation may have ended just now.
    record = catch_up.record_installation(system, generation_record.synchronize(system))
    installed = record.finished
    if installed is None or installed.generation != generations.running(system):  # the record never goes back
        return None
    if record.target and installed.generation.number <= record.target.confirmed.number:
        return None
    return Build(installed.generation, kubernetes=installed.versions["kubernetes"])


def reboot(system: System, content: Client, options: Options) -> bool:
    """Restart all machines in the order of an update."""
    action = "restart the machines"
    manifest = machine_list.read(system)
    with control.connect(system) as config_map:
        check_may_replace(config_map.confirmed, is_reboot=True)
        rounds = stored_bundles.distribute_list(manifest, content, has_peers=options.has_peers(system))
        message = "waiting for the machines' reports, and for the confirmation"
        restart = replace(_new_rollout(system, rounds, options), is_reboot=True, message=message)
        with offered(system, config_map, restart) as offer:
            reports = wait_until_prepared(config_map, content, offer)
            preflight.check_machines(manifest, reports, offer, action)
            warnings = list(preflight.outage_warnings(config_map.api, manifest, reports, offer.leader))
            lines = plan.describe_reboot(manifest, reports, options.batch_percent, warnings)
            print(*lines, *node_plan.describe(system, manifest.roles, reports), sep="\n")
            if options.dry_run:
                print("The checks have passed. This was a dry run, so no machine was restarted.")
                return True
            confirmation.require(action, yes=options.yes)
            rollout = control.modify(
                config_map, lambda stored: transitions.start(require_offer(stored, offer), offer.keys_begun)
            )
    return progress.follow(system, rollout)


def _from_store(
    system: System,
    config_map: RolloutConfigMap,
    content: Client,
    target: ClusterTarget,
    options: Options,
) -> Proposal:
    """Propose a target with the bundles that the control planes have kept, or with the cluster's undo records."""
    check_may_replace(config_map.confirmed)
    objects = node_files.find(system, content, target.build)
    has_objects = removal_plan.has_checkpoint(system, target.build) if target.is_rollback else objects is not None
    target = replace(
        target,
        build=stored_bundles.available(system, content, target.build),
        confirmed=stored_bundles.available(system, content, target.confirmed),
        keeps_objects=not has_objects,
    )
    if target.keeps_objects and not target.is_rollback:
        preflight.check_objects(target, inventory_configmap.get(config_map.api))
    if target.confirmed.bundle:
        all_rounds = stored_bundles.rounds(system, content, target.confirmed.bundle)
        rounds = remaining_rounds(system, all_rounds, config_map.confirmed)
    else:
        has_peers = options.has_peers(system)
        rounds = stored_bundles.distribute_list(machine_list.read(system), content, has_peers=has_peers)
    warnings = []
    if target.build.bundle and not target.is_rollback:
        manifest = rounds[target.build.bundle]
        warnings = preflight.check_cluster(system, config_map.api, manifest, objects, has_new_keys=len(rounds) > 1)
    withdrawn, wanted = (node_files.facts(system, content, build) for build in (target.confirmed, target.build))
    if target.is_rollback:
        version_gap.check_rollback(built_with(wanted or {}))
    changes = plan.describe_target(target, withdrawn, wanted, with_data=options.with_data)
    return Proposal(target, rounds, objects, changes, warnings)


def _new_rollout(system: System, rounds: Mapping[str, UpdateRound], options: Options) -> Rollout:
    return Rollout(
        manifest=next(iter(rounds)),
        generation=list(rounds.values())[-1].generation.number,
        started=time.time(),
        batch_percent=options.batch_percent,
        timeout=options.timeout,
        canary_time=options.canary_time,
        rounds=tuple(rounds),
        leader=identity.identity(system).node,
        absent=tuple(options.absent),
    )


def _propose(
    system: System, config_map: RolloutConfigMap, content: Client, proposal: Proposal, options: Options
) -> Rollout | None:
    """Print the plan. Return the rollout that the confirmation has started, or None after a dry run."""
    target = proposal.target
    action = "start the rollback" if target.is_rollback else "start the update"
    rounds = list(proposal.rounds.values())
    rollout = replace(
        _new_rollout(system, proposal.rounds, options),
        generation=target.confirmed.number,
        target=target,
        is_rollback=target.is_rollback,
    )
    preflight.check_absent(system, rounds, rollout)
    staying = removal.staying(rounds[0]) if rollout.has_bundle and not target.is_rollback else None
    objects = removal_plan.create(
        system, target, proposal.objects, staying, options.reinstalled, options.accepted_losses
    )
    with (
        offered(system, config_map, rollout, may_halt=target.is_rollback and not options.dry_run) as offer,
        masters.connect(system) as api,
        node_client.connections(api, is_restore=target.is_rollback),
    ):
        reports = wait_until_prepared(config_map, content, offer)
        preflight.check_machines(rounds[0], reports, offer, action)
        review = Review(system, config_map, content, proposal, options, objects=objects, offer=offer, reports=reports)
        print(*review.lines, *review.risks, sep="\n")
        if options.dry_run:
            print("The checks have passed. This was a dry run, so no machine was updated.")
            return None
        confirmation.require(action, review.risks, yes=options.yes)
        if review.data:
            review.data.confirm()
        return commit.carry_out(system, config_map, content, proposal, options, offer=offer, review=review)
