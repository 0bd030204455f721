"""Open the backup target for writing, and let status speak of the target that is attached.

Any empty disk or bucket begins a new backup, and only another installation's target is refused. So an office can
rotate its disks, and each of them has everything.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial

from nodebake.protocol.errors import AgentError

from ..etcd import backup_target, target_owner
from ..etcd.backup_target import Target
from ..host.identity import identity
from ..host.log import abbreviate
from ..host.system import System
from ..kube import masters
from ..kube.client import Api
from ..kube.resources import NAMESPACE
from . import bound_claims, catalog, lease, proofs, target_status
from .bound_claims import Claim, Result
from .index import Contents, Index, RestorePoint
from .repository import REMEDY, Copy, digest_in, last_good
from .target_status import TargetStatus

log = logging.getLogger(__name__)

_WRITER_S = 3600  # for so long after a machine has used the target, the problems of other machines do not count
_KNOWN_TARGETS = 8


@dataclass(frozen=True)
class Session:
    """The backup target, while this process has its lease.

    Attributes:
        system: This control plane.
        api: A client with all permissions, for the thread that has opened the session.
        contents: The target.
        should_end: Set when the work should end soon.
    """

    system: System
    api: Api
    contents: Contents
    should_end: threading.Event


@contextmanager
def writing(system: System, *, is_scheduled: bool = False) -> Iterator[Session]:
    """Acquire the lease, and yield the session.

    Raises:
        AgentError: The target is missing, or a guard refuses it. See also lease.acquired().
        OSError: The API server does not answer.
    """
    with ExitStack() as stack:
        api = stack.enter_context(masters.connect(system, lease.USER))
        own_lease = stack.enter_context(lease.acquired(system, api, is_scheduled=is_scheduled))
        node = identity(system).node
        status = TargetStatus.read(api)
        try:
            contents = _opened(stack.enter_context(backup_target.attached(system)), api, own_lease)
        except AgentError as error:
            if status.writer not in ("", node) and abs(time.time() - status.written) < _WRITER_S:
                remedy = f"{status.writer} can use the target, so run the command there"
                raise AgentError(error.problem, remedy) from error  # a mounted disk may be on one machine only
            target_status.update(api, problem=f"{node} {error}")
            raise
        _publish(api, contents, status)
        yield Session(system, api, contents, own_lease.should_end)
        with suppress(AgentError, OSError):  # the next run then repeats the checks
            contents.store_notes()
        target_status.update(api, written=time.time(), **_facts(status, contents))


def start_over(system: System) -> str:
    """Set the target's backups aside. Return the new name of their directory."""
    with masters.connect(system, lease.USER) as api, lease.acquired(system, api, is_scheduled=False):
        proofs.withdraw(api)
        with backup_target.attached(system) as target:
            name = target_owner.set_aside(target, datetime.now(UTC))
        target_status.update(
            api, repositories={}, problem="", damage="", targets={}, begun_again=0, untended={}, moments={}
        )
        for claim in bound_claims.read(api, True):
            bound_claims.record_result(api, claim, Result())
    return name


def damage(contents: Contents) -> str:
    """Return a warning about the damaged repositories, or ""."""
    claims = {entry.repository: entry.claim for _, entry in contents.index.entries()}
    current = [name for name in contents.index.damaged if digest_in(name) == contents.keys[-1].digest]
    findings = []
    if names := sorted(claims.get(name, name) for name in current if contents.snapshots(name)):
        findings.append(f"the backup of {abbreviate(names)} is damaged, so copies may be unusable")
    if names := sorted(contents.unreadable):
        findings.append(f"damage has made the copies in {abbreviate(names)} unreadable")
    return ". ".join([*findings, REMEDY]) if findings else ""


def last_points(contents: Contents) -> dict[str, float]:
    """Return namespace -> the time of its last whole restore point."""
    return {point.namespace: point.time for point in contents.index.moments if point.is_whole}


def result_for(claim: Claim, listed: Sequence[Copy]) -> Result:
    """Return the result that the target's copies stand for. `listed` begin with the oldest."""
    copies = [copy for copy in listed if copy.uid == claim.uid]
    if not copies:
        return Result()
    last = copies[-1]
    good = last_good([copy for copy in copies if copy.is_consistent], last.name)
    earlier = [copy for copy in listed if copy.name == claim.name and copy.uid != claim.uid and not copy.is_empty]
    return Result(
        attempted=last.time.timestamp(),
        copied=last.time.timestamp(),
        is_consistent=last.is_consistent,
        last_good=good.describe() if good else "",
        doubt=last.doubt,
        has_predecessor=bool(earlier),
        predecessor_copied=earlier[-1].time.timestamp() if earlier else 0,
    )


def _opened(target: Target, api: Api, own_lease: lease.Lease) -> Contents:
    """Return the contents of the target, after giving it an index that has all its copies."""
    target_owner.require_own(target, api.call("GET", f"/api/v1/namespaces/{NAMESPACE}")["metadata"]["uid"])
    contents = Contents(target, own_lease)
    if contents.unknown_keys:
        problem = f"cannot write to the backup target: this machine lacks its key {contents.unknown_keys[0]}"
        raise AgentError(problem, "Update the cluster with the newest bundle")
    for problem in contents.problems:
        log.warning("%s. Going on with an earlier list", problem)
    names = [key.of_cluster(target).name for key in contents.keys]
    earlier = {snapshot for name in names for snapshot in contents.snapshots(name)}
    points, errors = catalog.recovered(contents)
    for name, error in errors.items():
        # Once the repository has a listed copy, its other snapshots would count as forged.
        if not catalog.repository_named(contents, name).cannot_open():
            raise error
        log.warning("%s", error)
    if points or earlier != contents.index.earlier.keys() or not contents.is_stored:
        contents.change(partial(_completed, points, earlier))
    return contents


def _completed(points: list[RestorePoint], earlier: set[str], index: Index) -> Index:
    index = replace(index, earlier={snapshot: index.earlier.get(snapshot, index.run) for snapshot in sorted(earlier)})
    for point in points:
        index = index.with_point(point)
    return index


def _publish(api: Api, contents: Contents, status: TargetStatus) -> None:
    """Record that the target works. If it is another one than before, replace what status knows of the copies."""
    index = contents.index
    begun_again = status.begun_again
    if status.targets:
        has_changed = list(status.targets)[-1] != index.id
    else:
        has_changed = bool(status.repositories) and not status.repositories.keys() & contents.files.keys()
    if has_changed:
        log.info("another backup target is attached")
        proofs.withdraw(api)
        target_status.update(api, untended={}, etcd_backup=0)
        copies = catalog.listed_copies(contents)
        for claim in bound_claims.read(api, True):
            bound_claims.record_result(
                api, claim, replace(result_for(claim, copies), interval_s=claim.result.interval_s)
            )
        begun_again = 0 if index.moments or index.earlier else index.begun
    if status.unsaved or status.mixed:
        names = {namespace["metadata"]["name"] for namespace in api.items("/api/v1/namespaces")}
        unsaved = {name: text for name, text in status.unsaved.items() if name in names}
        mixed = {name: text for name, text in status.mixed.items() if name in names}
        target_status.update(api, unsaved=unsaved, mixed=mixed)
    writer = identity(contents.target.system).node
    target_status.update(
        api, problem="", writer=writer, written=time.time(), begun_again=begun_again, **_facts(status, contents)
    )


def _facts(status: TargetStatus, contents: Contents) -> dict[str, object]:
    return {"targets": _with_attached(status, contents), "damage": damage(contents), "moments": last_points(contents)}


def _with_attached(status: TargetStatus, contents: Contents) -> dict[str, float]:
    others = [(target, used) for target, used in status.targets.items() if target != contents.index.id]
    return dict([*others[1 - _KNOWN_TARGETS :], (contents.index.id, time.time())])
