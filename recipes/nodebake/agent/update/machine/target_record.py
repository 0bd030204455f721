"""Find the target in a rollout, and keep its copies in etcd and on a control plane's disk in step."""

from __future__ import annotations

import logging
from dataclasses import replace

from nodebake.protocol import paths, versions
from nodebake.protocol.generation import Generation
from nodebake.protocol.rollout import Rollout, RolloutState
from nodebake.protocol.target import Build, ClusterTarget, latest
from nodebake.protocol.update_round import UpdateRound

from ...etcd import client as etcd
from ...etcd import finished
from ...host import generations
from ...host.system import System

log = logging.getLogger(__name__)


def of_rollout(rollout: Rollout, manifest: UpdateRound | None) -> ClusterTarget | None:
    """Return the target that a rollout proposes or carries out. For Nodebake 0.2's rollouts, derive it."""
    is_declined = rollout.state == RolloutState.ABORTED and not rollout.provisional_generation
    if rollout.target or manifest is None or is_declined:
        return rollout.target and replace(rollout.target, keys_begun=rollout.keys_begun)
    bundle = rollout.rounds[-1] if rollout.rounds else rollout.manifest
    build = Build(Generation(rollout.generation, manifest.generation.digest), bundle, manifest.versions["kubernetes"])
    before = Build(Generation(manifest.generation.number - rollout.round))
    target = ClusterTarget(build, build, before, sequence=int(rollout.started))
    if rollout.is_rollback:
        return replace(target.moved_to(before, rollout.started), keeps_objects=True)
    return replace(target, is_finished=rollout.is_started and not rollout.provisional_generation)


def synchronize(system: System, member: etcd.Etcd, confirmed: ClusterTarget | None = None) -> ClusterTarget:
    """Raise etcd's copy and this control plane's copy to the latest target, and return that target.

    Args:
        confirmed: The target of the stored rollout, which no copy may have yet.

    Raises:
        EtcdError: etcd has no majority.
    """
    while True:
        recorded, revision, etcd_cluster = finished.read_target(member)
        target = latest([recorded, generations.target(system), confirmed]) or _first(system, member)
        target = _with_version_of_way_back(target.found_in(etcd_cluster), recorded, member)
        try:
            if target.is_restored:  # the controller has to know that even if etcd refuses the write
                generations.remember_target(system, target)
            if target != recorded and not finished.swap_target(member, target, revision):
                continue
            generations.remember_target(system, target)
        except (etcd.EtcdError, OSError) as error:  # a full database or disk must not keep the API server down
            log.warning("cannot record the cluster's target: %s", error)
        return target


def _with_version_of_way_back(
    target: ClusterTarget, recorded: ClusterTarget | None, member: etcd.Etcd
) -> ClusterTarget:
    """Add the Kubernetes version that Nodebake 0.2 ran. The target that is derived from its rollout lacks it.

    After a rollback, behind.too_far_ahead() needs it to stop a new control plane with a withdrawn minor version.
    """
    way_back = target.way_back
    if way_back is None or way_back.kubernetes or (record := finished.read(member)) is None:
        return target
    number = record.generation.number
    kubernetes = record.versions["kubernetes"] if number <= way_back.number else ""
    has_rollback = target.is_rollback or (recorded and recorded.is_rollback)  # which may have finished a key round
    if recorded and recorded.way_back and has_rollback and number <= recorded.confirmed.number:
        kubernetes = recorded.way_back.kubernetes or kubernetes
    build = way_back._replace(kubernetes=kubernetes)
    return replace(target, build=build) if target.is_rollback else replace(target, previous=build)


def _first(system: System, member: etcd.Etcd) -> ClusterTarget:
    """Return what a cluster of Nodebake 0.2 has finished last. A new cluster takes this control plane's generation."""
    if record := finished.read(member):
        return ClusterTarget.first(Build(record.generation))
    kubernetes = versions.installed(system.path(paths.VERSIONS))["kubernetes"]
    return ClusterTarget.first(Build(generations.running(system) or Generation(0), kubernetes=kubernetes))
