"""The generations on this machine's disk: the running one, the highest that it has had, and the generation record.

A rollback lowers only the first. So nobody can replay an older update afterwards. An installation does not change
the copy of the record, because a machine that is cut off cannot know whether it installs a fork.

A machine has to boot, roll back and repair itself with a damaged file, so most functions leave such a file out.
check() raises an error instead. Call it before a guard or a deletion relies on these functions.
"""

from __future__ import annotations

import fcntl
import logging
import os

from nodebake.protocol import paths
from nodebake.protocol.typed_json import APPLY_AGAIN, Reader, UnreadableRecord
from nodebake.protocol.updates.ancestry import FACTS_FILE, GENERATION_FILE, HEAD, MAX_BYTES, Head
from nodebake.protocol.updates.generation import Generation
from nodebake.protocol.updates.generation_record import RECORD_FILE, GenerationRecord
from nodebake.protocol.updates.target import ClusterTarget, latest

from .files import write_atomic
from .system import System

log = logging.getLogger(__name__)

_SOURCE = HEAD.at(paths.CREDENTIALS_SOURCE, APPLY_AGAIN)
_HIGHEST = HEAD.at(
    paths.HIGHEST_GENERATION,
    f"Make sure that you use the newest build, and run: sudo rm {paths.HIGHEST_GENERATION}",
)
_FINISHED = HEAD.at(paths.FINISHED_GENERATION, "The next finished update replaces the file")


def check(system: System) -> None:
    """Raise UnreadableRecord if the machine cannot tell which generations it and the cluster have had."""
    system.load(paths.HIGHEST_GENERATION, _HIGHEST, MAX_BYTES)
    system.load(paths.GENERATION_RECORD, RECORD_FILE, MAX_BYTES)


def running(system: System) -> Generation | None:
    """Return the generation of the node files. For a worker or a load balancer, it is the last that changed them."""
    head = _if_readable(system, GENERATION_FILE)
    return head.generation if head else None


def of_credentials(system: System) -> Generation | None:
    """Return the generation of of_node_files(), without reading the facts."""
    source = _if_readable(system, _SOURCE)
    return source.generation if source else running(system)


def of_node_files(system: System) -> Head | None:
    """Return the generation of the credentials, with its ancestors and facts. It runs unless it was rolled back."""
    head = _if_readable(system, GENERATION_FILE)
    if head is None:
        return None
    source = _if_readable(system, _SOURCE) or head
    return Head(source.lineage, _if_readable(system, FACTS_FILE) or head.facts)


def highest(system: System) -> Head | None:
    """Return the generation of the last installation that was not a rollback."""
    stored = _if_readable(system, _HIGHEST)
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
    return _if_readable(system, _FINISHED)


def last_followed(system: System) -> Head | None:
    """Return the last update that a worker or a load balancer has had, even if it has changed none of its files.

    Other machines get None: their copy of the cluster's generation comes from etcd, and may be ahead of the rollout.
    """
    return None if system.exists(paths.FACTS) else record(system).newest


def record(system: System) -> GenerationRecord:
    """Return this machine's copy of the generation record. It is empty until the machine has reached the cluster."""
    return _if_readable(system, RECORD_FILE) or GenerationRecord()


def completed_plan(system: System) -> int:
    """Return ClusterTarget.completed_plan from this machine's copy of the record, or 0."""
    target = record(system).target
    return target.completed_plan if target else 0


def remember(system: System, received: GenerationRecord) -> None:
    """Merge a record into this machine's copy. The received record wins a contradiction. Raise OSError."""
    stored = record(system)
    if received.merge(stored) == stored:
        return
    lock_path = system.path(paths.GENERATION_RECORD_LOCK)
    lock_path.parent.mkdir(parents=True, exist_ok=True)
    with os.fdopen(os.open(lock_path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another thread or program may be adding another part
        write_atomic(system.path(paths.GENERATION_RECORD), received.merge(record(system)).to_json(), mode=0o644)


def remember_target(system: System, received: ClusterTarget) -> None:
    """Like remember(), for the target of a rollout or of a control plane. The stored target wins a contradiction."""
    remember(system, GenerationRecord(target=latest([record(system).target, received])))


def hold(system: System) -> None:
    """Keep rollouts from undoing an operator's change of this machine, until the next plan."""
    current = record(system).target
    write_atomic(system.path(paths.CHANGED_BY_HAND), str(current.sequence if current else 0))


def held_under(system: System) -> int | None:
    """Return the target's sequence at the last hold(), if any."""
    text = system.text(paths.CHANGED_BY_HAND) or ""
    return int(text) if text.isdecimal() else None


def _if_readable[T](system: System, reader: Reader[T]) -> T | None:
    """Read the file whose path is the reader's name."""
    try:
        return system.load(reader.name, reader, MAX_BYTES)
    except UnreadableRecord as error:
        log.debug("%s", error)
        return None
