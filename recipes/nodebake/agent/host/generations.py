"""The generations on this machine's disk: the running one, the highest that it has had, and the cluster's record.

A rollback lowers only the first. So nobody can replay an older update afterwards. An installation does not change
the copy of the record, because a machine that is cut off cannot know whether it installs a fork.
"""

from __future__ import annotations

import fcntl
import os
from dataclasses import replace

from nodebake.protocol import paths
from nodebake.protocol.descent import MAX_BYTES, Head
from nodebake.protocol.generation import Generation
from nodebake.protocol.record import ClusterRecord
from nodebake.protocol.target import ClusterTarget, latest

from .files import write_atomic
from .system import System


def running(system: System) -> Generation | None:
    """Return the generation of the node files. For a worker or a load balancer, it is the last that changed them."""
    head = Head.parse(system.read(paths.GENERATION))
    return head.generation if head else None


def of_credentials(system: System) -> Generation | None:
    """Return the generation of of_node_files(), without reading the facts."""
    head = Head.parse(system.read(paths.CREDENTIALS_SOURCE) or system.read(paths.GENERATION))
    return head.generation if head else None


def of_node_files(system: System) -> Head | None:
    """Return the generation of the credentials, with its ancestors and facts. It runs unless it was rolled back."""
    head = Head.from_files(lambda path: system.read(path, MAX_BYTES))
    source = Head.parse(system.read(paths.CREDENTIALS_SOURCE))
    return replace(head, lineage=source.lineage) if head and source else head


def highest(system: System) -> Head | None:
    """Return the generation of the last installation that was not a rollback."""
    stored = Head.parse(system.read(paths.HIGHEST_GENERATION, MAX_BYTES))
    current = of_credentials(system)
    if stored is None or (current is not None and current.number > stored.generation.number):
        return of_node_files(system)  # the installation has not called remember_highest() yet
    return stored


def remember_highest(system: System) -> None:
    """Store the generation that has just been installed."""
    if head := of_node_files(system):
        write_atomic(system.path(paths.HIGHEST_GENERATION), head.to_json(), mode=0o644)


def last_finished(system: System) -> Head | None:
    """Return the last generation that was finished while this control plane ran it."""
    return Head.parse(system.read(paths.FINISHED_GENERATION, MAX_BYTES))


def last_followed(system: System) -> Head | None:
    """Return the last update that a worker or a load balancer has had, even if it has changed none of its files.

    Other machines get None: their copy of the cluster's generation comes from etcd, and may be ahead of the rollout.
    """
    return None if system.exists(paths.FACTS) else record(system).newest


def record(system: System) -> ClusterRecord:
    """Return this machine's copy of the cluster's record, which is empty until the machine has reached the cluster."""
    return ClusterRecord.parse(system.read(paths.CLUSTER_RECORD, MAX_BYTES))


def completed_plan(system: System) -> int:
    """Return ClusterTarget.completed_plan from this machine's copy of the record, or 0."""
    target = record(system).target
    return target.completed_plan if target else 0


def remember(system: System, received: ClusterRecord) -> None:
    """Merge a record into this machine's copy. The received record wins a contradiction. Raise OSError."""
    stored = record(system)
    if received.merge(stored) == stored:
        return
    lock_path = system.path(paths.CLUSTER_RECORD_LOCK)
    lock_path.parent.mkdir(parents=True, exist_ok=True)
    with os.fdopen(os.open(lock_path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another thread or program may be adding another part
        write_atomic(system.path(paths.CLUSTER_RECORD), received.merge(record(system)).to_json(), mode=0o644)


def remember_target(system: System, received: ClusterTarget) -> None:
    """Like remember(), for the target of a rollout or of a control plane. The stored target wins a contradiction."""
    remember(system, ClusterRecord(target=latest([record(system).target, received])))


def hold(system: System) -> None:
    """Keep rollouts from undoing an operator's change of this machine, until the next plan."""
    current = record(system).target
    write_atomic(system.path(paths.CHANGED_BY_HAND), str(current.sequence if current else 0))


def held_under(system: System) -> int | None:
    """Return the target's sequence at the last hold(), if any."""
    text = system.text(paths.CHANGED_BY_HAND) or ""
    return int(text) if text.isdecimal() else None
