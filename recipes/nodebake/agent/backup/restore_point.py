"""Save one namespace as one restore point: its objects and its claims. Record each result for status."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from nodebake.protocol.backups import claims
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ..backup_store import bound_claims, catalog, lease, maintenance, objects, repair, series
from ..backup_store.bound_claims import Claim
from ..backup_store.index import Entry, Index, Instant, RestorePoint
from ..backup_store.repository import Copy, Repository, RepositoryError, Taken
from ..backup_store.session import Session, result_for
from ..host import generations
from ..kube import masters
from ..kube.client import Api
from . import copy_from_node, instant, schedule
from .call_channel import Vote
from .copy_from_node import Order
from .object_collector import Collector, Survey
from .schedule import Job

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Outcome:
    """The result for one claim.

    Attributes:
        name: NAMESPACE/CLAIM.
        copy: The new copy, or None.
        problem: Why there is no new copy, or why it may be unusable. "" after a success.
        last_good: The description of the last good copy, or "". It is known even if the target is missing.
    """

    name: str
    copy: Copy | None
    problem: str = ""
    last_good: str = ""

    def describe(self) -> str:
        """Return one line for the operator."""
        if self.copy:
            return f"{self.name}: copy {self.copy.describe()}{f': {self.problem}' if self.problem else ''}"
        fallback = f"The last good copy is {self.last_good}" if self.last_good else "No earlier copy is known"
        return f"cannot copy {self.name}: {self.problem}. {fallback}"


@dataclass(frozen=True)
class ObjectsOutcome:
    """The result for the objects of the namespace `name`. `problem` is "" after a success."""

    name: str
    problem: str = ""

    def describe(self) -> str:
        """Return one line for the operator."""
        if self.problem:
            return f"cannot save all objects of the namespace {self.name}: {self.problem}"
        return f"{self.name}: objects saved"


@dataclass(frozen=True)
class InstantOutcome:
    """The volumes of the namespace `name` were not copied at one instant, because of `problem`."""

    name: str
    problem: str

    def describe(self) -> str:
        """Return one line for the operator."""
        return f"cannot copy the claims of the namespace {self.name} at one instant: {self.problem}"


AnyOutcome = Outcome | ObjectsOutcome | InstantOutcome


class Saver:
    """Does the saving of one job.

    Args:
        session: The target.
        api: A client for this thread.
        job: The job.
        survey: The answers that recent jobs share. Its time becomes that of the restore point.
    """

    def __init__(self, session: Session, api: Api, job: Job, survey: Survey) -> None:
        self._session = session
        self._contents = session.contents
        self._api = api
        self._job = job
        self._survey = survey
        self._objects_problem = ""
        self._instant_problem = ""
        self._saving_objects = threading.Thread(target=self._save_objects)
        plan = generations.completed_plan(session.system)
        self._point = RestorePoint(self._contents.next_run(), job.namespace, survey.began, plan, job.before)

    def run(self) -> Iterator[AnyOutcome]:
        """Yield each outcome. The claims and objects that the end of the session has left unsaved have none."""
        self._saving_objects.start()  # meanwhile, a node starts its pod and reads its volumes
        try:
            for step in instant.steps(self._job.chosen):
                if not self._session.should_end.is_set():
                    yield from self._copy(step)
        finally:
            self._saving_objects.join()
        if self._instant_problem and not self._session.should_end.is_set():
            yield InstantOutcome(self._job.namespace, self._instant_problem)
        if self._job.saves_objects and (self._point.entries or not self._session.should_end.is_set()):
            try:
                if not self._point.entries:
                    self._store([])
            except (AgentError, OSError) as error:
                self._objects_problem = str(error)
            yield ObjectsOutcome(self._job.namespace, self._objects_problem)

    def _save_objects(self) -> None:
        if not self._job.saves_objects:
            return
        self._objects_problem = "the work on them has ended unexpectedly"
        try:
            with masters.connect(self._session.system, lease.USER) as api:
                collected = Collector(api, self._survey).collect(self._job.namespace)
                if "deletionTimestamp" in api.call("GET", f"/api/v1/namespaces/{self._job.namespace}")["metadata"]:
                    raise AgentError("the namespace is being deleted")  # some of its objects may be gone already
            name = objects.save(self._contents.target, collected, self._job.verified)
            self._point = replace(self._point, objects=name)
            self._objects_problem = "; ".join(collected.gaps)
        except (AgentError, OSError) as error:
            self._objects_problem = str(error)

    def _copy(self, step: Sequence[Claim]) -> Iterator[Outcome]:
        """Copy claims at one instant. Those for which that fails are copied pod by pod."""
        orders = {}
        for claim in step:
            try:
                orders[claim.name] = self._order(claim)
            except (AgentError, OSError) as error:
                if not self._session.should_end.is_set():
                    yield self._failed(claim, error)
        if not orders:
            return
        log.info("copying %s", ", ".join(orders))
        results: dict[str, Taken | AgentError] = {}

        def take(api: Api, group: Sequence[Claim], vote: Vote | None = None) -> None:
            names = [claim.name for claim in group]
            pause_s = setting(claims.pause_s, self._job.manifest)
            stop = self._session.should_end
            taken = copy_from_node.take(
                api, [orders[name] for name in names], pause_s, stop, self._job.clone_order, vote
            )
            results.update(zip(names, taken, strict=True))

        began = time.time()
        left, cause = instant.together(self._session.system, [order.claim for order in orders.values()], take)
        self._instant_problem = cause or self._instant_problem
        yield from self._record([(orders[name], results[name]) for name in orders if name in results], began)
        for group in instant.groups(left):
            if self._session.should_end.is_set():
                return
            began = time.time()
            try:
                take(self._api, group)
            except AgentError as error:
                results |= {claim.name: error for claim in group}
            yield from self._record([(orders[claim.name], results[claim.name]) for claim in group], began)

    def _record(self, results: Sequence[tuple[Order, Taken | AgentError]], began: float) -> Iterator[Outcome]:
        try:
            if entries := [_entry(order, began, result) for order, result in results if isinstance(result, Taken)]:
                self._store(entries)
        except (AgentError, OSError) as error:
            failure = error if isinstance(error, AgentError) else AgentError(str(error))
            results = [(order, failure) for order, _ in results]
        for order, result in results:
            if isinstance(result, Taken):
                yield self._succeeded(order.claim)
            elif not self._session.should_end.is_set():
                yield self._failed(order.claim, result, order.repository)

    def _order(self, claim: Claim) -> Order:
        limit = setting(claims.limit, self._job.manifest)
        has_own_step = claim.coverage.command and len(self._job.chosen) > 1
        # The other claims, or the wait for the lease, may have taken hours.
        claim = bound_claims.refreshed(self._api, claim)
        if has_own_step and not claim.coverage.command:
            self._instant_problem = f"{claim.name} has lost its backup command during the run"
        repository = catalog.current_repository(self._contents, claim.uid)
        repair.prepare(self._contents, repository, is_unfinished=bool(claim.result.unfinished_since))
        unfinished = replace(claim.result, unfinished_since=claim.result.unfinished_since or time.time())
        bound_claims.record_result(self._api, claim, unfinished)  # this process may be killed
        command = claim.coverage.command
        tags = {"claim": claim.name, "uid": claim.uid, "node": instant.node_of(claim)}
        tags["directory"] = command.directory if command else ""
        entries = self._contents.index.entries()
        siblings = {entry.repository for point, entry in entries if point.namespace == claim.namespace}
        siblings.discard(repository.name)
        return Order(claim, repository, tags, self._parent(claim, repository), limit, tuple(sorted(siblings)))

    def _parent(self, claim: Claim, repository: Repository) -> Taken | None:
        copies = [copy for copy in self._copies(claim) if copy.repository == repository]
        if not copies or schedule.needs_healing(self._contents, copies[-1]):
            return None
        entries = self._contents.index.entries()
        return next(entry.taken for point, entry in entries if (point.run, entry.uid) == (copies[-1].run, claim.uid))

    def _store(self, entries: list[Entry]) -> None:
        """Add copies to the restore point, and write the index."""
        self._saving_objects.join()
        point = replace(self._point, entries=[*self._point.entries, *entries])
        consistent = [entry for entry in point.entries if entry.taken.kind != claims.Kind.LIVE_FILES]
        has_all = len(consistent) == len(self._job.covered)
        if self._instant_problem or not has_all:
            relation = Instant.SEVERAL
        elif len(consistent) > 1 and any(entry.taken.kind == claims.Kind.APPLICATION for entry in consistent):
            relation = Instant.COMMANDS
        else:
            relation = Instant.ONE
        has_objects = bool(point.objects) and not self._objects_problem
        point = replace(point, is_whole=has_all and has_objects, instant=relation)

        def changed(index: Index) -> Index:
            checked = {point.namespace: time.time(), **index.checked}
            if any(entry.repository in index.damaged for entry in entries):
                checked[point.namespace] = 0  # the next check finishes the repair
            names = {entry.repository for entry in entries}
            awaited = [name for name in index.awaited if name not in names]
            return replace(index.with_point(point), checked=checked, awaited=awaited)

        self._contents.change(changed)
        self._point = point
        for entry in entries:
            self._contents.files[entry.repository].add(f"snapshots/{entry.taken.snapshot}")

    def _succeeded(self, claim: Claim) -> Outcome:
        copies = self._copies(claim)
        result = result_for(claim, catalog.listed_copies(self._contents, claim.name))
        last_good = result.last_good
        if not last_good or (copies[-1].is_empty and claim.result.last_good):  # version 0.4.0 may have written it
            last_good = claim.result.last_good
        result = replace(result, last_good=last_good, interval_s=self._job.interval_s)
        bound_claims.record_result(self._api, claim, replace(result, attempted=time.time()))
        return Outcome(claim.name, copies[-1], copies[-1].doubt, claim.result.last_good)

    def _failed(self, claim: Claim, error: Exception, repository: Repository | None = None) -> Outcome:
        unfinished_since = claim.result.unfinished_since or time.time()
        is_garbage = claim.coverage.command and not isinstance(error, RepositoryError)  # it may be endless output
        if repository and (is_garbage or maintenance.is_short(self._contents.target)):
            with suppress(AgentError, OSError):  # the next claim may need the space
                self._contents.list_again(repository.name)
                if repository.name not in self._contents.index.damaged:
                    maintenance.prune(self._contents, repository)
        result = replace(claim.result, attempted=time.time(), problem=str(error), unfinished_since=unfinished_since)
        bound_claims.record_result(self._api, claim, replace(result, interval_s=self._job.interval_s))
        return Outcome(claim.name, None, str(error), claim.result.last_good)

    def _copies(self, claim: Claim) -> list[Copy]:
        return [copy for copy in catalog.listed_copies(self._contents, claim.name) if copy.uid == claim.uid]


def _entry(order: Order, began: float, taken: Taken) -> Entry:
    claim = order.claim
    return Entry(
        claim.name,
        claim.uid,
        instant.node_of(claim),
        order.repository.name,
        began,
        taken,
        series.continued_by(claim.volume),
    )


def setting[T](read: Callable[[Json], T], namespace: Json) -> T:
    """Return the value of a namespace's annotation, or raise AgentError."""
    try:
        return read(namespace)
    except ValueError as error:
        raise AgentError(str(error)) from None
