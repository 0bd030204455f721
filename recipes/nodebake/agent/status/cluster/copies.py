"""Report the claims that no backup covers, and the state of the others' copies. Only root on a control plane can."""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.backups import intervals
from nodebake.protocol.errors import AgentError
from nodebake.protocol.typed_json import UnreadableRecord

from ...backup_store import bound_claims
from ...backup_store.bound_claims import Claim
from ...backup_store.repository import REMEDY
from ...backup_store.target_status import TargetStatus
from ...etcd import backup_target
from ...host.log import abbreviate
from ...host.system import System
from ...kube import masters
from ...kube.client import Api
from .overview import Kind, Problem

log = logging.getLogger(__name__)

_NEW_TARGET_S = 48 * 3600  # for so long, status says that a target was found empty
_CHECK = "To try again: sudo nodebake backup check"
RETRY = "To try again, and to see each reason: sudo nodebake backup volumes"


def read(system: System) -> tuple[TargetStatus, list[Claim]] | None:
    """Return the backup target's status and its claims, or None if they cannot be read."""
    has_target = bool(system.exists(paths.BACKUP_TARGET))
    try:
        with masters.connect(system, "nodebake:status") as api:
            return read_status(api) if has_target else TargetStatus(), bound_claims.read(api, has_target)
    except (AgentError, OSError, ValueError) as error:
        log.debug("cannot read the claims: %s", error)
        return None


class State(NamedTuple):
    """The lines for `nodebake status`.

    Attributes:
        line: The number of claims that have a copy at the attached target, or "".
        warnings: Faults that a later run may remove. As problems, they would block a repairing update.
        problems: The claims whose copies are not consistent. That stays so until the operator acts.
    """

    line: str
    warnings: list[str]
    problems: list[str]


def state(system: System) -> State:
    """Return the state of the copies at the target that the last run has found."""
    status, claims = read(system) or (TargetStatus(), [])
    covered = [claim for claim in claims if claim.is_covered]
    warnings = [*notes(status), *(problem.text for problem in faults(system, status, claims))]
    if not covered:
        return State("", warnings, [])
    copied = [claim for claim in covered if claim.result.copied]
    line = f"{len(copied)} of {len(covered)} claims have a copy"
    if waiting := [claim.name for claim in covered if not claim.result.copied]:
        line += f"; none yet: {abbreviate(waiting)}"
    if live := [claim.name for claim in copied if not claim.result.is_consistent]:
        line += f"; not consistent: {abbreviate(live)}"
    return State(line, warnings, [problem.text for problem in doubts(claims)])


def faults(system: System, status: TargetStatus, claims: Sequence[Claim]) -> list[Problem]:
    """Return what the runs have failed to save, or cannot save."""
    covered = [claim for claim in claims if claim.is_covered]
    return [*_of_target(status), *_unprotected(claims), *_ignored_commands(claims), *_failures(system, covered)]


def doubts(claims: Sequence[Claim]) -> list[Problem]:
    """Return a problem if the last copy of a claim is not consistent."""
    doubtful = [claim for claim in claims if claim.is_covered and claim.result.copied and claim.result.doubt]
    if not doubtful:
        return []
    names = [claim.name for claim in doubtful]
    text = f"the last copy of {abbreviate(names)} is not consistent. {names[0]}: {doubtful[0].result.doubt}"
    return [Problem(Kind.BACKUP, names, text)]


def notes(status: TargetStatus) -> list[str]:
    """Return a line if the target was found empty recently. That is no fault after a change of the disk or bucket."""
    if abs(time.time() - status.begun_again) >= _NEW_TARGET_S:
        return []
    when = datetime.fromtimestamp(status.begun_again, UTC)
    return [
        f"the backup target was empty on {when:%Y-%m-%d at %H:%M} UTC, so a new backup has begun there."
        " Unless it is a new disk or bucket, the earlier copies are lost"
    ]


def max_age(system: System, claim: Claim) -> timedelta:
    """Return the age above which a claim's last copy is overdue."""
    return intervals.max_age(timedelta(seconds=claim.result.interval_s) or backup_target.interval(system))


def read_status(api: Api) -> TargetStatus:
    """Return the backup target's status. An unreadable one has only a problem."""
    try:
        return TargetStatus.read(api)
    except UnreadableRecord as error:  # no claim is copied until the record is repaired
        return TargetStatus(problem=str(error))


def _of_target(status: TargetStatus) -> Iterator[Problem]:
    for text in filter(None, (status.problem, status.damage)):
        yield Problem(Kind.BACKUP, [], text)
    if names := sorted(status.unsaved):
        reason = f"{names[0]}: {status.unsaved[names[0]]}"
        text = f"the objects of {abbreviate(names)} are not saved as they should be. {reason}. {RETRY}"
        yield Problem(Kind.BACKUP, names, text)
    if names := sorted(status.mixed):
        reason = f"{names[0]}: {status.mixed[names[0]]}"
        text = f"the last backup of {abbreviate(names)} is not from one instant. {reason}. {RETRY}"
        yield Problem(Kind.BACKUP, names, text)
    if names := sorted(status.untended):
        reason = status.untended[names[0]]
        yield Problem(Kind.BACKUP, [], f"the daily maintenance of the backup target has failed: {reason}. {_CHECK}")


def _unprotected(claims: Sequence[Claim]) -> Iterator[Problem]:
    by_reason = defaultdict(list)
    for claim in claims:
        if claim.coverage.reason:
            by_reason[claim.coverage.reason].append(claim.name)
    for reason, names in by_reason.items():
        yield Problem(Kind.BACKUP, names, f"no backup covers {abbreviate(names)}: {reason}. {REMEDY}")


def _ignored_commands(claims: Sequence[Claim]) -> Iterator[Problem]:
    if affected := [claim for claim in claims if claim.coverage.ignored]:
        names = [claim.name for claim in affected]
        text = f"no backup command copies {abbreviate(names)}, because {affected[0].coverage.ignored}. {REMEDY}"
        yield Problem(Kind.BACKUP, names, text)


def _failures(system: System, covered: Sequence[Claim]) -> Iterator[Problem]:
    if failed := [claim for claim in covered if claim.result.problem]:
        names = [claim.name for claim in failed]
        text = f"the last copy of {abbreviate(names)} has failed. {names[0]}: {failed[0].result.problem}. {RETRY}"
        yield Problem(Kind.BACKUP, names, text)
    ages = {claim.name: timedelta(seconds=abs(time.time() - claim.last_time)) for claim in covered}
    if overdue := [claim.name for claim in covered if ages[claim.name] > max_age(system, claim)]:
        yield Problem(Kind.BACKUP, overdue, f"the backup target has no recent copy of {abbreviate(overdue)}. {RETRY}")
