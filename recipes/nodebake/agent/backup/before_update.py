"""Keep the data of claims as it is before an update, and find that data for a rollback. This runs on a control plane.

Each claim gets a clone that stays on its node, and a copy at the backup target if there is one.
"""

from __future__ import annotations

import logging
import re
import time
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from nodebake.protocol import paths
from nodebake.protocol.backups import claims
from nodebake.protocol.errors import AgentError

from ..backup_store import bound_claims, lease, proofs
from ..backup_store.bound_claims import Claim
from ..backup_store.repository import Copy
from ..host.log import printable
from ..host.system import System
from ..kube import masters
from ..kube.client import Api, ApiError, get_object
from ..volumes.calls import CloneResult, FindClones, FoundClone, Question
from ..volumes.directory import LocalVolume
from ..volumes.set_aside import Entry
from . import copy_from_node, instant, node_client, restore_point, save
from .call_channel import Vote
from .copy_from_node import CloneOrder
from .set_aside_data import Kept

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Trace:
    """The facts that find() needs about a claim's earlier state. An undo record keeps them.

    Attributes:
        clone: The name of the clone, or "".
        fingerprint: The fingerprint that the volume had, or "".
    """

    clone: str = ""
    fingerprint: str = ""


@dataclass(frozen=True)
class Outcome:
    """The result for one claim.

    Attributes:
        name: NAMESPACE/CLAIM.
        time: The time of the data, in seconds since 1970.
        trace: The argument for find().
        clone: The new clone, or None.
        no_clone: Why there is no new clone, or "".
        saved: The result at the backup target, or None if the cluster has no target.
    """

    name: str
    time: float
    trace: Trace
    clone: Kept | None
    no_clone: str
    saved: restore_point.Outcome | None

    @property
    def copy(self) -> Copy | None:
        """The new copy at the backup target if it is consistent, or None."""
        return self.saved.copy if self.saved and not self.saved.problem else None

    def describe(self) -> str:
        """Return the lines for the operator."""
        clone = f"clone {self.clone.describe()}" if self.clone else f"no clone: {self.no_clone}"
        return "\n".join([f"{self.name}: {clone}", *([self.saved.describe()] if self.saved else [])])


@dataclass(frozen=True)
class Found:
    """The present state of a claim.

    Attributes:
        clone: The clone, which restore.replace() takes by a rename. None if it is used up, deleted or damaged.
        has_changed: False only if the volume is known to be as it was.
        problem: Why the claim's node could not be asked, or "".
    """

    clone: Kept | None = None
    has_changed: bool = True
    problem: str = ""


def take(
    system: System,
    names: Collection[str],
    rollback_generation: int | None,
    before: int,
    *,
    attempted: Collection[str] = (),
    mixed: dict[str, str] | None = None,
) -> Iterator[Outcome]:
    """Clone and copy claims, and yield an outcome for each.

    Args:
        system: This control plane.
        names: NAMESPACE/CLAIM of claims that are covered according to bound_claims.read(api, True).
        rollback_generation: The generation to which a rollback would return, or None if no rollback is possible.
        before: The number of the generation that the update installs.
        attempted: The claims that an earlier attempt may have migrated. They keep their clones, and get no new ones.
        mixed: Gets namespace -> why its claims were not saved at one instant.

    Raises:
        ApiError, OSError: The claims cannot be listed.
    """
    mixed = {} if mixed is None else mixed
    with masters.connect(system, lease.USER) as api:
        chosen = {claim.name: claim for claim in bound_claims.read(api, True) if claim.name in names}
        obstacles = {name: _obstacle(chosen.get(name), rollback_generation, attempted) for name in names}
        clone_order = CloneOrder(rollback_generation or 0, {name for name in names if not obstacles[name]})
        saved = {}
        for result in _copy(system, names, before, clone_order, mixed):
            saved[result.name] = result
            if result.name in clone_order.results:
                outcome = _outcome(chosen[result.name], clone_order.results[result.name], result, time.time())
                if outcome.clone and outcome.copy:
                    _pair(api, outcome.clone, outcome.copy, mixed)
                yield outcome
        # A clone needs no backup target, and so must not fail with one.
        by_namespace = defaultdict(list)
        for name in sorted(set(clone_order.names) - clone_order.results.keys()):
            by_namespace[chosen[name].namespace].append(chosen[name])
        for name, clone in clone_order.results.items():
            if clone.name and (later := by_namespace.get(chosen[name].namespace)):
                mixed.setdefault(chosen[name].namespace, f"the copy of {later[0].name} has failed")
        for step in (step for members in by_namespace.values() for step in instant.steps(members)):
            for claim, began in _clone(system, api, step, clone_order, mixed):
                yield _outcome(claim, clone_order.results[claim.name], saved.get(claim.name), began)
    for name, obstacle in obstacles.items():
        if obstacle:
            yield _outcome_without_clone(name, obstacle, "", saved.get(name), time.time())


def find(api: Api, traces: Mapping[str, Trace]) -> dict[str, Found]:
    """Ask each node once, and return NAMESPACE/CLAIM -> its state. Raise ApiError or OSError."""
    states = dict.fromkeys(traces, Found())
    by_node: defaultdict[str, list[Question]] = defaultdict(list)
    for claim in bound_claims.read(api, True):
        trace = traces.get(claim.name, Trace())
        if trace != Trace() and (volume := LocalVolume.of(claim.volume)):
            by_node[volume.node].append(Question(claim.name, volume, trace.clone, trace.fingerprint))
    for node_name, questions in by_node.items():
        try:
            answers = node_client.call(api, node_name, FindClones(questions))
        except AgentError as error:
            states |= {question.claim: Found(problem=str(error)) for question in questions}
            continue
        for question in questions:
            states[question.claim] = _found(question, answers.get(question.claim, FoundClone()))
    return states


def _obstacle(claim: Claim | None, rollback_generation: int | None, attempted: Collection[str]) -> str:
    """Return why a claim's node is not asked for a clone, or ""."""
    if rollback_generation is None:
        return "this update cannot be rolled back"
    if claim is None:
        return "the claim no longer has a volume"
    if claim.name in attempted:
        return (
            "an earlier attempt may have changed the data, so a rollback returns to the data from before that attempt"
        )
    return "" if LocalVolume.of(claim.volume) else "the volume is not a local file system"


def _copy(
    system: System, names: Collection[str], before: int, clone_order: CloneOrder, mixed: dict[str, str]
) -> Iterator[restore_point.Outcome]:
    """Copy the claims to the backup target, if there is one."""
    if system.exists(paths.BACKUP_TARGET):
        for outcome in save.save(system, names, before=before, clone_order=clone_order):
            if isinstance(outcome, restore_point.Outcome):
                yield outcome
            elif isinstance(outcome, restore_point.InstantOutcome):
                mixed[outcome.name] = outcome.problem
            elif outcome.problem:
                log.warning("%s", printable(outcome.describe(), 2000))


def _clone(
    system: System, api: Api, step: Sequence[Claim], clone_order: CloneOrder, mixed: dict[str, str]
) -> Iterator[tuple[Claim, float]]:
    """Give each claim a result, at one instant if that is possible. Yield the claim, and the time of its clone."""

    def clone(api: Api, group: Sequence[Claim], vote: Vote | None = None) -> None:
        pause_s = restore_point.setting(claims.pause_s, get_object(api, f"/api/v1/namespaces/{group[0].namespace}"))
        copy_from_node.clone(api, [bound_claims.refreshed(api, claim) for claim in group], pause_s, clone_order, vote)
        _note_failure(group, "the node has not cloned the claim", clone_order)

    log.info("cloning %s", ", ".join(claim.name for claim in step))
    began = time.time()
    left, cause = instant.together(system, step, clone)
    if cause:
        mixed[step[0].namespace] = cause
    yield from ((claim, began) for claim in step if claim.name in clone_order.results)
    for group in instant.groups(left):
        began = time.time()
        try:
            clone(api, group)
        except (AgentError, OSError) as error:
            _note_failure(group, str(error), clone_order)
        yield from ((claim, began) for claim in group)


def _note_failure(group: Sequence[Claim], problem: str, clone_order: CloneOrder) -> None:
    """Give the claims a result that have none."""
    for claim in group:
        clone_order.results.setdefault(claim.name, CloneResult(problem=problem))


def _outcome(claim: Claim, result: CloneResult, saved: restore_point.Outcome | None, at: float) -> Outcome:
    """Check the node's word."""
    volume = LocalVolume.of(claim.volume)
    fingerprint = result.fingerprint if re.fullmatch("[0-9a-f]{32}", result.fingerprint) else ""
    entry = Entry(volume.path if volume else "", result.name, result.size)
    if not (volume and _is_clone(entry)):
        problem = printable(result.problem, 1000) or "the node's description of the clone is invalid"
        return _outcome_without_clone(claim.name, problem, fingerprint, saved, at)
    if saved and saved.copy and saved.copy.id == entry.copy:
        at = saved.copy.time.timestamp()
    return Outcome(claim.name, at, Trace(entry.name, fingerprint), Kept(volume.node, entry), "", saved)


def _outcome_without_clone(
    name: str, problem: str, fingerprint: str, saved: restore_point.Outcome | None, at: float
) -> Outcome:
    if saved and saved.copy:
        fingerprint = fingerprint or saved.copy.fingerprint
        at = saved.copy.time.timestamp()
    return Outcome(name, at, Trace("", fingerprint), None, problem, saved)


def _pair(api: Api, clone: Kept, copy: Copy, mixed: dict[str, str]) -> None:
    """Tell the node that the target has its clone's data, or else note that the copy is from a later instant.

    All nodes repeat their copies if a volume without a clone changes meanwhile. A rollback uses that volume's copy.
    """
    if clone.entry.copy == copy.id:
        with suppress(ApiError, OSError):  # the next scheduled run renews all proofs
            proofs.add(api, clone.node, copy)
    else:
        mixed.setdefault(copy.name.partition("/")[0], f"the copies are newer than the clone of {copy.name}")


def _found(question: Question, answer: FoundClone) -> Found:
    """Check the node's word."""
    entry = answer.clone
    if entry is None or entry.name != question.clone or not _is_clone(entry):
        return Found(None, answer.has_changed)
    is_own = entry.volume == question.volume.path or entry.claim == question.claim
    return Found(Kept(question.volume.node, entry) if is_own else None, answer.has_changed)


def _is_clone(entry: Entry) -> bool:
    return entry.is_valid and entry.rollback_generation is not None and 0 <= (entry.size or 0) < 1 << 63
