"""Implement the commands that show a plan: `nodebake update BUNDLE`, `rollback` and `reapply`, and `nodebake reboot`.

The commands print their progress to standard output, and return whether the rollout or the dry run has succeeded.
`content` is the client for this control plane's content service. All commands raise AgentError or OSError.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from nodebake.protocol import descent, paths
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.facts import removed_kubelets
from nodebake.protocol.rollout import Rollout
from nodebake.protocol.target import Build, ClusterTarget
from nodebake.protocol.update_round import UpdateRound

from ...content.client import Client
from ...controller import inventory_configmap
from ...etcd import backups
from ...etcd.client import EtcdError
from ...etcd.member import removal
from ...host import generations, identity
from ...host.log import short_reason
from ...host.system import System
from ...install import cluster_record, move_from_0_3
from ...kube import api_servers
from ...kube.client import ApiError
from .. import progress
from ..bundle import open_bundle
from ..coordinator import readiness, transitions
from ..coordinator.rollout_configmap import RolloutConfigMap
from ..machine import catch_up
from . import (
    confirmation,
    control,
    image_plan,
    machine_list,
    node_files,
    node_plan,
    plan,
    preflight,
    removal_plan,
    stored_bundles,
    volume_plan,
    way_back,
)
from .data_rollback import DataRollback, Scope
from .fast_forward import FastForward
from .offer import check_may_replace, kept_open, offered, remaining_rounds, require_offer, wait_until_prepared


@dataclass(frozen=True)
class Options:
    """The options of these commands.

    Attributes:
        dry_run: Distribute and check the bundle, but update no machine.
        yes: Start without asking.
        batch_percent: Percentage of the workers that activate the update at the same time.
        timeout: Seconds in which a machine has to become healthy.
        canary_time: Seconds for which the canary has to stay healthy.
        absent: The machines other than workers that may be offline.
        accepted_losses: Names of the CustomResourceDefinitions that may lose fields or stored versions.
        accepted_workloads: NAMESPACE/NAME of the unstable workloads that do not keep the way back from advancing.
        reinstalled: The namespaces whose missing applications may be installed from scratch.
        with_data: A rollback returns the data of the claims that the update has changed.
        omitted_claims: NAMESPACE/CLAIM of the claims that keep their present data nevertheless.
    """

    dry_run: bool
    yes: bool
    batch_percent: int
    timeout: int
    canary_time: int
    absent: Sequence[str] = ()
    accepted_losses: Sequence[str] = ()
    accepted_workloads: Sequence[str] = ()
    reinstalled: Sequence[str] = ()
    with_data: bool = False
    omitted_claims: Sequence[str] = ()


@dataclass(frozen=True)
class _Proposal:
    """A change of the target.

    Attributes:
        rounds: Digest -> manifest for the rounds of the newest confirmed bundle that the cluster has to go through.
        objects: Path -> content of a control plane's node files with the target's objects, or None.
        changes: The first lines of the plan.
        fast_forward: Only for a bundle that the operator has brought.
    """

    target: ClusterTarget
    rounds: Mapping[str, UpdateRound]
    objects: Mapping[str, bytes] | None
    changes: Sequence[str]
    warnings: Sequence[str] = ()
    fast_forward: FastForward | None = None


def start(system: System, bundle_path: Path, content: Client, options: Options) -> bool:
    """Make the generation of an update bundle the target."""
    node = identity.identity(system).node
    with control.connect(system) as config_map, open_bundle(system, bundle_path) as bundle:
        manifest = bundle.manifest
        current = _current_target(system, config_map)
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
        target, instabilities = way_back.propose(system, current, build, options.accepted_workloads, facts_of)
        if target.is_rollback:
            # At a restored site, the withdrawn bundle is only in the entry that distribute() would overwrite.
            stored_bundles.keep(content, current, has_peers=_has_peers(system, options))
            stored_bundles.distribute(bundle, content, has_peers=_has_peers(system, options))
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
            stored_bundles.distribute(bundle, content, has_peers=_has_peers(system, options))
            warnings += stored_bundles.thin_media_warnings(manifest, content)
            proposal = _Proposal(target, rounds, files, changes, [*warnings, *instabilities], fast_forward)
        rollout = _propose(system, config_map, content, proposal, options)
    return rollout is None or progress.follow(system, rollout)


def roll_back(system: System, content: Client, options: Options) -> bool:
    """Make the previous target the target again. A key rotation stops after the round that has begun."""
    with control.connect(system, discards_unreadable=not options.dry_run) as config_map:
        current = _current_target(system, config_map)
        move_from_0_3.check_rollback(system, current.way_back.number if current.way_back else 0)
        if current.way_back is None:
            raise UpdateError(
                f"cannot roll back: the cluster knows no other target than generation {current.build.number}",
                "To undo `nodebake apply` on a machine, run there: sudo nodebake rollback."
                " To undo any other change, revert it in the cluster file, and update the cluster",
            )
        if not options.dry_run:
            control.halt(system, config_map)
        proposal = _from_store(system, config_map, content, current.moved_to(current.way_back, time.time()), options)
        proposal = replace(proposal, rounds=dict(list(proposal.rounds.items())[:1]))
        rollout = _propose(system, config_map, content, proposal, options)
    return rollout is None or progress.follow(system, rollout)


def reapply(system: System, content: Client, options: Options) -> bool:
    """Confirm the target again, or a later generation that all control planes have got without a plan."""
    with control.connect(system) as config_map:
        current = _current_target(system, config_map)
        build = unconfirmed_build(system) or current.build
        facts_of = partial(node_files.facts, system, content)
        target, instabilities = way_back.propose(system, current, build, options.accepted_workloads, facts_of)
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
    record = catch_up.record_installation(system, cluster_record.synchronize(system))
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
        rounds = stored_bundles.distribute_list(manifest, content, has_peers=_has_peers(system, options))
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
            if not options.yes:
                confirmation.ask(action)
            rollout = control.modify(
                config_map, lambda stored: transitions.start(require_offer(stored, offer), offer.keys_begun)
            )
    return progress.follow(system, rollout)


def _current_target(system: System, config_map: RolloutConfigMap) -> ClusterTarget:
    target = cluster_record.synchronize(system, config_map.confirmed.target if config_map.confirmed else None).target
    if target is None:
        raise UpdateError("cannot read the target: this machine is not a control plane", "Use a control plane")
    return target


def _has_peers(system: System, options: Options) -> bool:
    """Return False if the operator has declared all other control planes offline."""
    names = {server.name for server in api_servers.listed(system.text(paths.API_SERVERS) or "")}
    return bool(names - {identity.identity(system).node, *options.absent})


def _from_store(
    system: System,
    config_map: RolloutConfigMap,
    content: Client,
    target: ClusterTarget,
    options: Options,
) -> _Proposal:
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
        has_peers = _has_peers(system, options)
        rounds = stored_bundles.distribute_list(machine_list.read(system), content, has_peers=has_peers)
    warnings = []
    if target.build.bundle and not target.is_rollback:
        manifest = rounds[target.build.bundle]
        warnings = preflight.check_cluster(system, config_map.api, manifest, objects, has_new_keys=len(rounds) > 1)
    withdrawn, wanted = (node_files.facts(system, content, build) for build in (target.confirmed, target.build))
    changes = plan.describe_target(target, withdrawn, wanted, with_data=options.with_data)
    return _Proposal(target, rounds, objects, changes, warnings)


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
    system: System, config_map: RolloutConfigMap, content: Client, proposal: _Proposal, options: Options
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
    with offered(system, config_map, rollout, may_halt=target.is_rollback and not options.dry_run) as offer:
        reports = wait_until_prepared(config_map, content, offer)
        preflight.check_machines(rounds[0], reports, offer, action)
        warnings = [*proposal.warnings, *preflight.outage_warnings(config_map.api, rounds[0], reports, offer.leader)]
        print(*proposal.changes, *plan.describe(system, rounds, reports, offer, warnings), *objects.lines, sep="\n")
        images = image_plan.create(system, reports[offer.leader].phase, config_map.confirmed)
        obstacle = way_back.obstacle(target, proposal.objects, reports, partial(node_files.facts, system, content))
        has_records = target.way_back is None or removal_plan.has_checkpoint(system, target.way_back)
        namespaces = objects.namespaces | images.namespaces
        volumes = None
        data = None
        current = _current_target(system, config_map)
        if target.is_rollback:
            scope = Scope(namespaces, options.omitted_claims, has_images=bool(images.images))
            data = DataRollback(system, current, target, scope)
            volume_lines = data.describe(with_data=options.with_data)
        else:
            volumes = volume_plan.VolumePlan(system, current, target, namespaces, is_urgent=_is_urgent(proposal, offer))
            volume_lines = volumes.describe()
        node_lines = node_plan.describe(system, rounds[0].roles, reports, _removed_kubelets(system, proposal))
        way_back_lines = way_back.describe(target, obstacle, has_records=has_records)
        for line in (*images.lines, *volume_lines, *node_lines, *way_back_lines):
            print(line)
        if options.dry_run:
            print("The checks have passed. This was a dry run, so no machine was updated.")
            return None
        needs_id = proposal.fast_forward is not None and proposal.fast_forward.id_to_type
        typed_id = control.ask(descent.PROMPT) if needs_id else ""
        has_agreed = bool(obstacle) and way_back.confirm_loss(_current_target(system, config_map), target)
        with_data = options.with_data
        offers_data = data is not None and data.is_possible and not (with_data or options.yes)
        if objects.returning or any(report.loosened for report in reports.values()):
            with_data |= confirmation.ask_to_restore(action, offers_data=offers_data)
        elif not (options.yes or needs_id or has_agreed):
            with_data |= confirmation.ask(action, offers_data=offers_data)
        if data and not with_data:
            data.check_without_data()
        require_offer(config_map.read(), offer)
        if volumes:
            with kept_open(config_map, offer):
                volumes.copy()
            require_offer(config_map.read(), offer)
            volumes.conclude()
        if not (data and data.held):  # pods that wait for held claims must not count as already down
            readiness.record_baseline(system, _current_target(system, config_map), target)
        print(f"etcd is backed up in {backups.create(identity.environment(system), is_before_update=True)}")
        if proposal.fast_forward:
            proposal.fast_forward.commit(typed_id)
        if objects.repairs:
            try:
                removal_plan.save_repairs(system, target.build, objects.repairs)
            except (ApiError, TimeoutError) as error:  # the rollback may remove the webhook that refuses Secrets
                print(f"WARNING: to repair Nodebake's own objects, roll back again afterwards: {short_reason(error)}")
        if target.way_back and not target.is_rollback:
            node_files.save(system, content, target.way_back)
        stored_bundles.keep(content, target, has_peers=_has_peers(system, options))
        objects.record_reinstallations(system)
        keys_begun = rounds[0].keys.number if offer.has_bundle else offer.keys_begun
        if data and with_data:  # last, because the downtime begins here
            with kept_open(config_map, offer):
                data.carry_out()

        def begin(stored: Rollout | None) -> Rollout:
            confirmed = replace(require_offer(stored, offer), images=images.images)
            if data:
                confirmed = replace(confirmed, advice="" if with_data else data.advice, held_claims=data.held)
            begun = transitions.start(confirmed, keys_begun, removes_helm=image_plan.removes_helm(system))
            return transitions.confirm(begun, objects.announced, objects.revision)

        started = control.modify(config_map, begin)  # this write moves the target
        with suppress(EtcdError):  # for control planes without an API server. The others repeat this write
            cluster_record.synchronize(system, started.target)
        return started


def _removed_kubelets(system: System, proposal: _Proposal) -> set[str]:
    """Return the kubelets that the newest generation has removed. A rollback does not change that generation."""
    if proposal.fast_forward:
        return removed_kubelets(proposal.fast_forward.newest_facts)
    newest = generations.record(system).newest
    return removed_kubelets(newest.facts) if newest else set()


def _is_urgent(proposal: _Proposal, offer: Rollout) -> bool:
    rotates_keys = offer.has_bundle and list(proposal.rounds.values())[-1].keys.number > offer.keys_finished
    revokes = proposal.fast_forward is not None and proposal.fast_forward.revokes
    return rotates_keys or revokes
