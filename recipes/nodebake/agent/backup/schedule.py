"""Decide what each namespace needs from a run. The attached target's own index says which copies are due."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta

from nodebake.protocol.backups import claims, intervals
from nodebake.protocol.types import Json

from ..backup_store import bound_claims, catalog, maintenance
from ..backup_store.bound_claims import Claim
from ..backup_store.index import Contents
from ..backup_store.repository import Copy
from ..backup_store.session import Session
from ..etcd import backup_target
from ..host import generations
from . import namespace_restores, object_collector
from .copy_from_node import CloneOrder

_RETRY_S = 3600


@dataclass(frozen=True)
class Job:
    """The work for one namespace.

    Attributes:
        namespace: Its name.
        manifest: The Namespace, or {} if only the target still knows it.
        interval_s: The seconds between its restore points.
        mistake: What is wrong with its own interval, or "".
        covered: All its claims that the backup covers.
        chosen: The claims to copy.
        saves_objects: Save its objects.
        has_maintenance: Afterwards, check and clean its repositories if that is due.
        is_thorough: Read all data in that check, whether it is due or not.
        before: The number of the generation that an update is about to install, or None.
        clone_order: The clones that this update keeps, or None.
        verified: The files of saved objects that this run has found intact.
    """

    namespace: str
    manifest: Json = field(default_factory=dict)
    interval_s: float = 0
    mistake: str = ""
    covered: Sequence[Claim] = ()
    chosen: Sequence[Claim] = ()
    saves_objects: bool = False
    has_maintenance: bool = False
    is_thorough: bool = False
    before: int | None = None
    clone_order: CloneOrder | None = None
    verified: Collection[str] = ()


def everything(session: Session) -> list[Job]:
    """Return a job for each namespace that exists or has a backup. It saves all that the backup covers."""
    covered = defaultdict(list)
    for claim in bound_claims.read(session.api, True):
        if claim.is_covered:
            covered[claim.namespace].append(claim)
    with_objects = {namespace["metadata"]["name"] for namespace in object_collector.namespaces(session.api)}
    default = backup_target.interval(session.system)
    jobs = {point.namespace: Job(point.namespace) for point in session.contents.index.moments}
    for manifest in session.api.items("/api/v1/namespaces"):
        name = manifest["metadata"]["name"]
        job = Job(name, manifest, default.total_seconds(), "", covered[name], covered[name], name in with_objects)
        try:
            job = replace(job, interval_s=claims.interval(manifest, default).total_seconds())
        except ValueError as error:
            job = replace(job, mistake=str(error))
        if job.chosen or job.saves_objects:
            jobs[name] = job
    return [jobs[name] for name in sorted(jobs)]


def requested(session: Session, names: Collection[str] | None, before: int | None) -> list[Job]:
    """Return the jobs that save these claims, as NAMESPACE/CLAIM, with their namespaces' objects. None means all."""
    jobs = []
    for job in everything(session):
        chosen = [claim for claim in job.covered if names is None or claim.name in names]
        if chosen or (names is None and job.saves_objects):
            jobs.append(replace(job, chosen=chosen, before=before))
    return jobs


def due(session: Session) -> list[Job]:
    """Return the jobs of a scheduled run. A namespace is saved as a whole, so that its parts fit each other."""
    plan = generations.completed_plan(session.system)
    restores = namespace_restores.read(session.api)
    jobs = []
    for job in sorted(everything(session), key=_last_attempt):
        if job.namespace in restores and not restores[job.namespace].has_data:
            continue  # half of an application must not become its newest restore point
        if _needs_point(session.contents, job, plan):
            jobs.append(replace(job, has_maintenance=True))
        elif maintenance.is_due(session.contents, job.namespace):
            jobs.append(maintenance_only(job))
    return jobs


def maintenance_only(job: Job) -> Job:
    """Return a job that saves nothing."""
    return replace(job, chosen=(), saves_objects=False, has_maintenance=True)


def needs_healing(contents: Contents, last: Copy) -> bool:
    """Return whether a claim's next copy must read all files, given its last copy."""
    found_at = contents.index.damaged.get(last.repository.name)
    return last.doubt in (catalog.DAMAGED, catalog.UNLISTED) or (found_at or 0) > last.time.timestamp()


def _needs_point(contents: Contents, job: Job, plan: int) -> bool:
    """An update outdates all copies: it may have migrated the data, or retired the key of their repository."""
    points = {point.run: point for point in contents.index.moments if point.namespace == job.namespace}
    retry_s = min(_RETRY_S, job.interval_s)
    if job.saves_objects:
        last = points[max(points)] if points else None
        if last is None or last.plan < plan or _has_passed(last.time, job.interval_s if last.objects else retry_s):
            return True
    last_copies = {copy.uid: copy for copy in catalog.listed_copies(contents, job.namespace)}
    for claim in job.covered:
        copy = last_copies.get(claim.uid)
        if claim.result.problem:
            is_due = _has_passed(claim.result.attempted, retry_s)
        elif copy is None or copy.repository.is_retired or not claim.result.attempted:
            is_due = True
        else:
            point = points[copy.run]
            is_due = point.plan < plan or needs_healing(contents, copy) or _has_passed(point.time, job.interval_s)
        if is_due:
            return True
    return False


def _has_passed(since: float, seconds: float) -> bool:
    return intervals.is_due(timedelta(seconds=time.time() - since), timedelta(seconds=seconds))


def _last_attempt(job: Job) -> float:
    """A claim that has ended the last run comes last in the next one."""
    return max((max(claim.result.attempted, claim.result.unfinished_since) for claim in job.covered), default=0)
