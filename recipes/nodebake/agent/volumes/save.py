"""Run the jobs of several namespaces side by side, so that no tenant can stop the copies of the others."""

from __future__ import annotations

import logging
import queue
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import cache, partial

from nodebake.protocol.errors import AgentError

from ..host.identity import identity
from ..host.system import System
from ..kube import masters
from . import catalog, proofs, schedule, session, survey, turn, upkeep
from .collector import Collector
from .moment import ObjectsOutcome, Outcome, Saver
from .objects import Objects
from .schedule import Job
from .session import Session
from .survey import Claim, Record

log = logging.getLogger(__name__)

_SLOTS = 2
_LONG_S = 120  # a job that has run for longer no longer takes a slot
_MAX_JOBS = 8
_SURVEY_S = 120  # while long jobs run, the other namespaces become due again
_POLL_S = 0.05
_NOTING = threading.Lock()  # all jobs change one field of the record

AnyOutcome = Outcome | ObjectsOutcome


def save(system: System, names: Collection[str] | None = None, *, before: int | None = None) -> Iterator[AnyOutcome]:
    """Copy the claims that the backup covers, save their namespaces' objects, and yield an outcome for each.

    Args:
        system: This control plane, which has a backup target.
        names: NAMESPACE/CLAIM of the claims to copy, or None for all claims and all namespaces.
        before: The number of the generation that an update is about to install.

    Raises:
        ApiError, OSError: The claims cannot be listed.
        AgentError: The target cannot be used, and there is no claim whose outcome could say so.
    """
    with masters.connect(system, turn.USER) as api:
        missing = {claim.name: claim for claim in survey.read(api, True) if _is_chosen(claim, names)}
    if names is not None and not missing:
        return
    problem = "another control plane has taken over the backup target"
    try:
        with session.writing(system) as opened:
            for outcome in _run(opened, schedule.requested(opened, names, before)):
                missing.pop(outcome.name, None)
                yield outcome
            if not opened.should_end.is_set():
                problem = "the backup no longer covers the claim"
    except (AgentError, OSError) as error:
        if not missing:
            raise
        problem = str(error)
    yield from (Outcome(name, None, problem, claim.result.last_good) for name, claim in missing.items())


def save_restored(system: System, name: str) -> Iterator[AnyOutcome]:
    """Copy a claim like save(). If this process is killed, or the target is missing, the next scheduled run does so."""
    make_due(system, name)
    return save(system, [name])


def make_due(system: System, name: str) -> None:
    """Let the next scheduled run copy the claim NAMESPACE/CLAIM."""
    with masters.connect(system, turn.USER) as api:
        for claim in survey.read(api, True):
            if _is_chosen(claim, [name]):
                survey.record(api, claim, replace(claim.result, attempted=0))


def save_due(system: System) -> Iterator[AnyOutcome]:
    """Save the namespaces whose time has come, and look after the repositories. The timer runs this.

    Raises:
        TakenError: Another process works at the target, or this run has given way to one.
    """
    with session.writing(system, is_scheduled=True) as opened:
        yield from _run(opened, schedule.due(opened), partial(schedule.due, opened))
        if not opened.should_end.is_set():
            if upkeep.is_check_due(opened.contents, upkeep.CLUSTER):
                _look_after_cluster(opened, is_thorough=False)
            proofs.renew(opened.api, catalog.listed_copies(opened.contents), opened.contents.index.damaged)
    if opened.should_end.is_set():
        raise turn.TakenError("the run has given way to a command, and continues later")


def check(system: System) -> list[str]:
    """Read all copies, repair the repositories, and delete what has expired. Return the problems that remain."""
    with session.writing(system) as opened:
        contents = opened.contents
        jobs = [replace(schedule.upkeep_only(job), is_thorough=True) for job in schedule.everything(opened)]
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
        return list(filter(None, [Record.read(opened.api).problem, session.damage(contents), *problems]))


def _is_chosen(claim: Claim, names: Collection[str] | None) -> bool:
    return claim.is_covered and (names is None or claim.name in names)


def _look_after_cluster(opened: Session, *, is_thorough: bool) -> None:
    uids = {claim.uid for claim in survey.read(opened.api, True)}
    try:
        upkeep.of_cluster(opened.contents, uids, is_thorough=is_thorough)
    except AgentError as error:
        _report(opened.system, error)


def _report(system: System, error: Exception) -> None:
    """Let status show why the upkeep has failed. The next run tries again."""
    log.warning("%s", error)
    with masters.connect(system, turn.USER) as api:
        survey.note(api, problem=f"{identity(system).node} {error}")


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
    waiting = list(jobs)
    running: dict[str, _Running] = {}
    long_namespaces: set[str] = set()  # they run only once, so that the run ends
    surveyed_at = time.monotonic()
    with masters.connect(opened.system, turn.USER) as api, ThreadPoolExecutor(_MAX_JOBS) as pool:
        collector = cache(partial(Collector, api))
        collecting = threading.Lock()

        def collect(namespace: str) -> Objects:
            with collecting:
                return collector().collect(namespace)

        try:
            while running or waiting or not outcomes.empty():
                if opened.should_end.is_set():
                    waiting.clear()
                elif running and not waiting and time.monotonic() - surveyed_at > _SURVEY_S:
                    waiting = [job for job in due() if job.namespace not in {*running, *long_namespaces}]
                    surveyed_at = time.monotonic()
                    collector.cache_clear()
                while waiting and _has_slot(running.values()):
                    job = waiting.pop(0)
                    future = pool.submit(_work, opened, job, collect, outcomes.put)
                    running[job.namespace] = _Running(future, time.monotonic())
                for namespace in [name for name, started in running.items() if started.future.done()]:
                    if running[namespace].is_long:
                        long_namespaces.add(namespace)
                    running.pop(namespace).future.result()
                try:
                    outcome = outcomes.get(timeout=_POLL_S)
                except queue.Empty:
                    continue
                yield outcome
        except BaseException:
            opened.should_end.set()  # the pool waits for its threads
            raise


def _has_slot(running: Collection[_Running]) -> bool:
    return len(running) < _MAX_JOBS and sum(not started.is_long for started in running) < _SLOTS


def _work(opened: Session, job: Job, collect: Callable[[str], Objects], report: Callable[[AnyOutcome], None]) -> None:
    with masters.connect(opened.system, turn.USER) as api:
        if job.chosen or job.saves_objects:
            problem = job.mistake
            for outcome in Saver(opened, api, job).run(collect):
                report(outcome)
                if isinstance(outcome, ObjectsOutcome):
                    problem = outcome.problem or problem
            with _NOTING:
                earlier = Record.read(api).unsaved
                unsaved = {name: text for name, text in {**earlier, job.namespace: problem[:500]}.items() if text}
                if unsaved != earlier:
                    survey.note(api, unsaved=unsaved)
        is_due = job.is_thorough or (job.has_upkeep and upkeep.is_due(opened.contents, job.namespace))
        if is_due and not opened.should_end.is_set():
            unfinished = {claim.uid: survey.refreshed(api, claim).result.unfinished_since for claim in job.covered}
            try:
                upkeep.of_namespace(opened.contents, job.namespace, unfinished, is_thorough=job.is_thorough)
            except AgentError as error:
                _report(opened.system, error)
