"""Copy claims to the backup target, and record each result for status."""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace

from nodebake.protocol import claims
from nodebake.protocol.errors import AgentError

from ..host import generations
from ..host.system import System
from ..kube import masters
from ..kube.client import Api
from . import node, proofs, session, survey, transfer, upkeep
from .directory import LocalVolume
from .repository import Copy, Kind, Repository, RepositoryError
from .survey import Claim, Record, Result
from .transfer import Limits

log = logging.getLogger(__name__)

_INTERVAL_S = 6 * 3600
_RETRY_S = 3600
_PROVISIONER = "pv.kubernetes.io/provisioned-by"
_NAMESPACE_SHARE = 3  # times the limit of one claim, after which a namespace's other claims are left out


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
            return f"{self.name}: copy {self.copy.describe()}{f', but {self.problem}' if self.problem else ''}"
        fallback = f"The last good copy is {self.last_good}" if self.last_good else "No earlier copy is known"
        return f"cannot copy {self.name}: {self.problem}. {fallback}"


def save(system: System, names: Collection[str] | None = None, *, before: int | None = None) -> list[Outcome]:
    """Copy the claims that the backup covers, and return an outcome for each.

    Args:
        system: This control plane, which has a backup target.
        names: NAMESPACE/CLAIM of the claims to copy, or None for all.
        before: The number of the generation that an update is about to install.

    Raises:
        ApiError, OSError: The claims cannot be listed.
    """
    with masters.connect(system, session.USER) as api:
        chosen = [claim for claim in _covered(api) if names is None or claim.name in names]
    if not chosen:
        return []
    outcomes: list[Outcome] = []
    try:
        with session.writing(system) as (api, destination):
            for outcome in _save_each(api, destination, chosen, before):
                outcomes.append(outcome)
    except (AgentError, OSError) as error:
        outcomes += [Outcome(claim.name, None, str(error), claim.result.last_good) for claim in chosen[len(outcomes) :]]
    return outcomes


def save_restored(system: System, name: str) -> list[Outcome]:
    """Copy a claim like save(). If this process is killed, or the target is missing, the next scheduled run does so."""
    make_due(system, name)
    return save(system, [name])


def make_due(system: System, name: str) -> None:
    """Let the next scheduled run copy the claim NAMESPACE/CLAIM."""
    with masters.connect(system, session.USER) as api:
        for claim in _covered(api):
            if claim.name == name:
                survey.record(api, claim, replace(claim.result, attempted=0))


def save_due(system: System) -> Iterator[Outcome]:
    """Copy the claims whose time has come, and look after the repository once a day. The timer runs this."""
    with session.writing(system) as (api, destination):
        plan = generations.completed_plan(system)
        due = [claim for claim in _covered(api) if _is_due(claim.result, plan)]
        due.sort(key=lambda claim: claim.result.attempted)
        try:
            yield from _save_each(api, destination, due, None)
        finally:
            upkeep.run_if_due(api, destination)  # this may also free a full target
        proofs.renew(api, destination)


def _covered(api: Api) -> list[Claim]:
    return [claim for claim in survey.read(api, True) if claim.is_covered]


def _is_due(result: Result, plan: int) -> bool:
    """An update outdates all copies: it may have migrated the data, or retired the key of their repository."""
    if result.plan < plan and not result.problem:
        return True
    return abs(time.time() - result.attempted) > (_RETRY_S if result.problem else _INTERVAL_S)


def _save_each(api: Api, destination: Repository, chosen: Sequence[Claim], before: int | None) -> Iterator[Outcome]:
    """Yield an outcome for each claim, or raise RepositoryError if the other claims would fail in the same way."""
    if not chosen:
        return
    tags = {"run": str(max((copy.run for copy in destination.copies()), default=0) + 1)}
    if before is not None:
        tags["before"] = str(before)
    damage = Record.read(api).damage
    spent_s: Counter[str] = Counter()
    for claim in chosen:
        namespace = claim.manifest["metadata"]["namespace"]
        started = time.monotonic()
        plan = generations.completed_plan(destination.system)
        try:
            limits = Limits.of(api.call("GET", f"/api/v1/namespaces/{namespace}"))
            if spent_s[namespace] > _NAMESPACE_SHARE * limits.seconds:
                raise AgentError("the other claims of its namespace have used up the time")
            claim = survey.refreshed(api, claim)  # the other claims, or the wait for the turn, may have taken hours
            # If this process is killed, the claim stays due, but the next run copies the other claims first.
            attempted = max(claim.result.attempted, time.time() - _INTERVAL_S)
            survey.record(api, claim, replace(claim.result, attempted=attempted))
            snapshot = _copy(api, destination, claim, limits, tags)
        except (AgentError, OSError) as error:
            survey.record(api, claim, replace(claim.result, attempted=time.time(), problem=str(error)))
            if isinstance(error, RepositoryError):
                raise
            yield Outcome(claim.name, None, str(error), claim.result.last_good)
        else:
            [copy] = destination.copies(snapshot)
            last_good = claim.result.last_good if copy.is_empty and claim.result.last_good else copy.describe()
            result = Result(time.time(), "", copy.time.timestamp(), copy.is_consistent, last_good, plan)
            survey.record(api, claim, result)
            yield Outcome(claim.name, copy, damage, claim.result.last_good)  # a new copy shares the data of older ones
        spent_s[namespace] += round(time.monotonic() - started)


def _copy(api: Api, destination: Repository, claim: Claim, limits: Limits, run_tags: dict[str, str]) -> str:
    """Copy a claim, and return the ID of its snapshot."""
    command = claim.coverage.command
    volume = LocalVolume.of(claim.volume)
    tags = {"claim": claim.name, "uid": claim.manifest["metadata"]["uid"], "node": volume.node if volume else ""}
    tags |= run_tags
    writers = claims.writers(claim.manifest, claim.pods)

    def confirm() -> None:
        if tags["kind"] == Kind.IDLE_FILES:
            present = claims.writers(claim.manifest, survey.refreshed(api, claim).pods)
            if {pod["metadata"]["uid"] for pod in present} - {pod["metadata"]["uid"] for pod in writers}:
                raise AgentError("a pod has begun to use the claim during the copy")

    log.info("copying %s", claim.name)
    if command:
        # A pod may run on a volume of the cluster file that an empty cluster has filled before etcd was restored.
        is_declared = _PROVISIONER not in claims.annotations_of(claim.volume)
        if volume and is_declared and node.run(api, volume, "inspect")["is_lost"]:
            raise AgentError("the volume's data is gone", f"To restore it: sudo nodebake restore {claim.name}")
        tags |= {"kind": Kind.APPLICATION, "directory": command.directory}
        place = [f"--namespace={claim.manifest['metadata']['namespace']}", f"--container={command.container}"]
        words = [*node.KUBECTL, "exec", *place, f"pod/{command.pod}", "--", *command.words]
        return transfer.store(destination, words, tags, limits, confirm)
    if volume is None:
        raise AgentError(claim.coverage.reason)
    tags["kind"] = Kind.LIVE_FILES if any(map(claims.is_active, writers)) else Kind.IDLE_FILES
    options = ["--idle"] if tags["kind"] == Kind.IDLE_FILES else []
    with node.command(api, volume, "pack", *options) as packing:
        return transfer.store(destination, packing, tags, limits, confirm)
