"""Run the jobs of several namespaces side by side, so that no tenant can stop the copies of the others."""

from __future__ import annotations

import logging
import queue
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial

from nodebake.protocol.errors import AgentError

from ..backup_store import bound_claims, catalog, lease, maintenance, objects, proofs, session, target_status
from ..backup_store.bound_claims import Claim
from ..backup_store.session import Session
from ..backup_store.target_status import TargetStatus
from ..host.system import System
from ..kube import masters
from ..kube.client import Api
from . import node_client, schedule
from .copy_from_node import CloneOrder
from .object_collector import Survey
from .restore_point import AnyOutcome, InstantOutcome, ObjectsOutcome, Outcome, Saver
from .schedule import Job

log = logging.getLogger(__name__)

_SLOTS = 2
_LONG_S = 120  # a job that has run for longer no longer takes a slot
_MAX_JOBS = 8
_RESCHEDULE_S = 120  # while long jobs run, the other namespaces become due again
_POLL_S = 0.05
_NOTING = threading.Lock()  # all jobs change one field of the target's status


def save(
    system: System,
    names: Collection[str] | None = None,
    *,
    before: int | None = None,
    clone_order: CloneOrder | None = None,
) -> Iterator[AnyOutcome]:
    """Copy the claims that the backup covers, save their namespaces' objects, and yield an outcome for each.

    Args:
        system: This control plane, which has a backup target.
        names: NAMESPACE/CLAIM of the claims to copy, or None for all claims and all namespaces.
        before: The number of the generation that an update is about to install.
        clone_order: The clones that this update keeps.

    Raises:
        ApiError, OSError: The claims cannot be listed.
        AgentError: The target cannot be used, and there is no claim whose outcome could say so.
    """
    with masters.connect(system, lease.USER) as api:
        missing = {claim.name: claim for claim in bound_claims.read(api, True) if _is_chosen(claim, names)}
    if names is not None and not missing:
        return
    problem = "another control plane has taken over the backup target"
    try:
        with _writing(system) as opened:
            jobs = [replace(job, clone_order=clone_order) for job in schedule.requested(opened, names, before)]
            for outcome in _run(opened, jobs):
                missing.pop(outcome.name, None)
                yield outcome
            if not opened.should_end.is_set():
                problem = "the backup no longer covers the claim"
            elif names is None:  # a namespace without claims has no outcome that could say so
                raise lease.TakenError(problem)
    except (AgentError, OSError) as error:
        if not missing:
            raise
        problem = str(error)
    yield from (Outcome(name, None, problem, claim.result.last_good) for name, claim in missing.items())


def make_due(system: System, names: Collection[str]) -> None:
    """Let the next scheduled run copy the claims NAMESPACE/CLAIM."""
    with masters.connect(system, lease.USER) as api:
        for claim in bound_claims.read(api, True):
            if _is_chosen(claim, names):
                bound_claims.record_result(api, claim, replace(claim.result, attempted=0))


def save_due(system: System) -> Iterator[AnyOutcome]:
    """Save the namespaces whose time has come, and look after the repositories. The timer runs this.

    Raises:
        TakenError: Another process works at the target, or this run has given way to one.
    """
    with _writing(system, is_scheduled=True) as opened:
        yield from _run(opened, schedule.due(opened), partial(schedule.due, opened))
        if not opened.should_end.is_set():
            if maintenance.is_check_due(opened.contents, maintenance.CLUSTER):
                _look_after_cluster(opened, is_thorough=False)
            proofs.renew(opened.api, catalog.listed_copies(opened.contents), opened.contents.index.damaged)
    if opened.should_end.is_set():
        raise lease.TakenError("the run has given way to a command, and continues later")


def check(system: System) -> list[str]:
    """Read all copies, repair the repositories, and delete what has expired. Return the problems that remain."""
    with _writing(system) as opened:
        contents = opened.contents
        jobs = [replace(schedule.maintenance_only(job), is_thorough=True) for job in schedule.everything(opened)]
        before = set(catalog.listed_copies(contents))
        list(_run(opened, jobs))
        _look_after_cluster(opened, is_thorough=True)
        if contents.index.damaged:
            names = {copy.name for copy in before if copy.repository.name in contents.index.damaged}
            for outcome in _run(opened, schedule.requested(opened, names, None)):
                log.info("%s", outcome.describe())
            namespaces = {name.partition("/")[0] for name in names}
            list(_run(opened, [job for job in jobs if job.namespace in namespaces]))
            _look_after_cluster(opened, is_thorough=True)
        lost = [copy for copy in catalog.listed_copies(contents) if copy.doubt == catalog.DAMAGED]
        problems = [f"{copy.name}: copy {copy.describe()}: {copy.doubt}" for copy in lost if copy not in before]
        problems += maintenance.read_the_rest(contents)
        contents.require_lease()  # otherwise some jobs have not run
        return list(
            filter(None, [*TargetStatus.read(opened.api).untended.values(), session.damage(contents), *problems])
        )


@contextmanager
def _writing(system: System, *, is_scheduled: bool = False) -> Iterator[Session]:
    with (
        session.writing(system, is_scheduled=is_scheduled) as opened,
        node_client.connections(opened.api, is_restore=False),
    ):
        yield opened


def _is_chosen(claim: Claim, names: Collection[str] | None) -> bool:
    return claim.is_covered and (names is None or claim.name in names)


def _look_after_cluster(opened: Session, *, is_thorough: bool) -> None:
    uids = {claim.uid for claim in bound_claims.read(opened.api, True)}
    work = partial(maintenance.of_cluster, opened.contents, uids, is_thorough=is_thorough)
    _look_after(opened, opened.api, maintenance.CLUSTER, work)


def _look_after(opened: Session, api: Api, namespace: str, work: Callable[[], None]) -> None:
    """Do the maintenance of a namespace. Status shows a failure until the next maintenance succeeds."""
    problem = ""
    try:
        work()
    except AgentError as error:
        if opened.should_end.is_set():
            return
        log.warning("%s", error)
        problem = error.problem
    _note_problem(api, "untended", namespace, problem)


def _note_problem(api: Api, field: str, namespace: str, problem: str) -> None:
    """Change a namespace's entry in a field of the target's status. "" removes the entry."""
    with _NOTING:
        earlier = getattr(TargetStatus.read(api), field)
        problems = {name: text for name, text in {**earlier, namespace: problem[:500]}.items() if text}
        if problems != earlier:
            target_status.update(api, **{field: problems})


@dataclass(frozen=True)
class _Running:
    future: Future[None]
    began: float

    @property
    def is_long(self) -> bool:
        return time.monotonic() - self.began > _LONG_S


def _run(opened: Session, jobs: Sequence[Job], due: Callable[[], list[Job]] = list) -> Iterator[AnyOutcome]:
    """Yield the outcomes of the jobs, and of those that become due meanwhile."""
    outcomes: queue.SimpleQueue[AnyOutcome] = queue.SimpleQueue()
    waiting = _with_verified_files(opened, jobs)
    survey = Survey()
    running: dict[str, _Running] = {}
    first_jobs = {job.namespace for job in jobs}
    slow_namespaces: set[str] = set()
    scheduled_at = time.monotonic()
    with ThreadPoolExecutor(_MAX_JOBS) as pool:
        try:
            while running or waiting or not outcomes.empty():
                if opened.should_end.is_set():
                    waiting.clear()
                elif running and not waiting and time.monotonic() - scheduled_at > _RESCHEDULE_S:
                    # After the first jobs, slow namespaces wait for the next run. Otherwise this one might never end.
                    left_out = {*running, *(() if first_jobs else slow_namespaces)}
                    waiting = [job for job in due() if job.namespace not in left_out]
                    scheduled_at = time.monotonic()
                while waiting and _has_slot(running.values()):
                    job = waiting.pop(0)
                    survey = survey.renewed()
                    future = pool.submit(_work, opened, job, survey, outcomes.put)
                    running[job.namespace] = _Running(future, time.monotonic())
                for namespace in [name for name, started in running.items() if started.future.done()]:
                    if running[namespace].is_long:
                        slow_namespaces.add(namespace)
                    first_jobs.discard(namespace)
                    running.pop(namespace).future.result()
                try:
                    outcome = outcomes.get(timeout=_POLL_S)
                except queue.Empty:
                    continue
                yield outcome
        except BaseException:
            opened.should_end.set()  # the pool waits for its threads
            raise


def _with_verified_files(opened: Session, jobs: Sequence[Job]) -> list[Job]:
    """Read all saved objects at once. Most namespaces still have the objects of their last restore point."""
    last_files = {point.namespace: point.objects for point in opened.contents.index.moments}
    names = {last_files.get(job.namespace, "") for job in jobs if job.saves_objects} - {""}
    verified = objects.intact(opened.contents.target, names)
    return [replace(job, verified=verified) for job in jobs]


def _has_slot(running: Collection[_Running]) -> bool:
    return len(running) < _MAX_JOBS and sum(not started.is_long for started in running) < _SLOTS


def _work(opened: Session, job: Job, survey: Survey, report: Callable[[AnyOutcome], None]) -> None:
    with masters.connect(opened.system, lease.USER) as api:
        if job.chosen or job.saves_objects:
            problem = job.mistake
            instant_problem = ""
            for outcome in Saver(opened, api, job, survey).run():
                report(outcome)
                if isinstance(outcome, ObjectsOutcome):
                    problem = outcome.problem or problem
                elif isinstance(outcome, InstantOutcome):
                    instant_problem = outcome.problem
            if problem or not opened.should_end.is_set():
                _note_problem(api, "unsaved", job.namespace, problem)
            if len(job.chosen) == len(job.covered) and not opened.should_end.is_set():
                _note_problem(api, "mixed", job.namespace, instant_problem)
            with _NOTING:  # another namespace may keep the session open for hours
                target_status.update(api, moments=session.last_points(opened.contents))
        is_due = job.is_thorough or (job.has_maintenance and maintenance.is_due(opened.contents, job.namespace))
        if is_due and not opened.should_end.is_set():
            unfinished = {claim.uid: bound_claims.present_result(api, claim).unfinished_since for claim in job.covered}
            work = partial(
                maintenance.of_namespace, opened.contents, job.namespace, unfinished, is_thorough=job.is_thorough
            )
            _look_after(opened, api, job.namespace, work)
