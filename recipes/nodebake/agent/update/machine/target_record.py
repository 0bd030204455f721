"""Find the target in a rollout, and keep its copies in etcd and on a control plane's disk in step."""

from __future__ import annotations

import logging
from dataclasses import replace

from nodebake.protocol import paths, versions
from nodebake.protocol.generation import Generation
from nodebake.protocol.rollout import Rollout
from nodebake.protocol.target import Build, ClusterTarget, latest

from ...etcd import client as etcd
from ...etcd import finished
from ...host import generations
from ...host.system import System

log = logging.getLogger(__name__)


def of_rollout(rollout: Rollout) -> ClusterTarget | None:
    """Return the target that a rollout proposes or carries out, with the progress of its key rotation."""
    return rollout.target and replace(rollout.target, keys_begun=rollout.keys_begun)


def confirms(recorded: ClusterTarget | None, received: ClusterTarget) -> bool:
    """Return whether a target from etcd has the builds of a received target, or is of a later plan."""
    if recorded is None or recorded.sequence < received.sequence:
        return False
    builds = [(target.build.generation, target.confirmed.generation) for target in (recorded, received)]
    is_replaced = recorded.sequence > received.sequence and recorded.confirmed.number >= received.confirmed.number
    return is_replaced or builds[0] == builds[1]


def synchronize(system: System, member: etcd.Etcd, confirmed: ClusterTarget | None = None) -> ClusterTarget:
    """Raise etcd's copy and this control plane's copy to the latest target, and return that target.

    Args:
        confirmed: The target of the stored rollout, which no copy may have yet.

    Raises:
        EtcdError: etcd has no majority.
    """
    while True:
        recorded, revision, etcd_cluster = finished.read_target(member)
        target = latest([recorded, generations.target(system), confirmed]) or _first(system)
        target = target.found_in(etcd_cluster)
        try:
            if target.is_restored:  # the controller has to know that even if etcd refuses the write
                generations.remember_target(system, target)
            if target != recorded and not finished.swap_target(member, target, revision):
                continue
            generations.remember_target(system, target)
        except (etcd.EtcdError, OSError) as error:  # a full database or disk must not keep the API server down
            log.warning("cannot record the cluster's target: %s", error)
        return target


def _first(system: System) -> ClusterTarget:
    """Return the target of a new cluster, which is this control plane's generation."""
    kubernetes = versions.installed(system.path(paths.VERSIONS))["kubernetes"]
    return ClusterTarget.first(Build(generations.running(system) or Generation(0), kubernetes=kubernetes))
