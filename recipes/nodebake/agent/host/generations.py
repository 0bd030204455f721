"""The generations on this machine's disk: the running one, the highest that it has had, and the cluster's.

A rollback lowers only the first. So nobody can replay an older update afterwards. An installation does not change
the copy of the cluster's generation, because a machine that is cut off cannot know whether it installs a fork.
"""

from __future__ import annotations

from nodebake.protocol import paths
from nodebake.protocol.descent import MAX_BYTES, Head
from nodebake.protocol.generation import Generation

from .files import write_atomic
from .system import System


def running(system: System) -> Generation | None:
    """Return the generation of the node files. For a worker or a load balancer, it is the last that changed them."""
    head = Head.parse(system.read(paths.GENERATION))
    return head.generation if head else None


def of_node_files(system: System) -> Head | None:
    """Return the running generation with its ancestors and facts."""
    return Head.from_files(lambda path: system.read(path, MAX_BYTES))


def highest(system: System) -> Head | None:
    """Return the generation of the last installation that was not a rollback."""
    stored = Head.parse(system.read(paths.HIGHEST_GENERATION, MAX_BYTES))
    current = running(system)
    if stored is None or (current is not None and current.number > stored.generation.number):
        return of_node_files(system)  # the installation has not called remember_highest() yet
    return stored


def remember_highest(system: System) -> None:
    """Store the generation that has just been installed."""
    if head := of_node_files(system):
        write_atomic(system.path(paths.HIGHEST_GENERATION), head.to_json(), mode=0o644)


def of_cluster(system: System) -> Head | None:
    """Return this machine's copy of the cluster's generation, or None if the cluster has confirmed none yet."""
    return Head.parse(system.read(paths.CLUSTER_GENERATION, MAX_BYTES))


def last_finished(system: System) -> Head | None:
    """Return the last generation that was finished while this control plane ran it."""
    return Head.parse(system.read(paths.FINISHED_GENERATION, MAX_BYTES))


def last_followed(system: System) -> Head | None:
    """Return the last update that a worker or a load balancer has had, even if it has changed none of its files.

    Other machines get None: their copy of the cluster's generation comes from etcd, and may be ahead of the rollout.
    """
    return None if system.exists(paths.FACTS) else of_cluster(system)


def remember_cluster(system: System, head: Head) -> None:
    """Replace the copy of the cluster's generation."""
    if head != of_cluster(system):
        write_atomic(system.path(paths.CLUSTER_GENERATION), head.to_json(), mode=0o644)
