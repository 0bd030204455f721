"""Report the claims that no backup covers, and the state of the others' copies. Only root on a control plane can."""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from nodebake.protocol import intervals, paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.typed_json import UnreadableRecord

from ..etcd import backup_target
from ..host.log import abbreviate
from ..host.system import System
from ..kube import masters
from ..kube.client import Api
from ..volumes import survey
from ..volumes.repository import REMEDY
from ..volumes.survey import Claim, Record

log = logging.getLogger(__name__)

_NEW_TARGET_S = 48 * 3600  # for so long, status says that a target was found empty
_CHECK = "To try again: sudo nodebake backup check"
_RETRY = "To try again, and to see each reason: sudo nodebake backup volumes"


def read(system: System) -> tuple[Record, list[Claim]] | None:
    """Return the cluster's record and its claims, or None if they cannot be read."""
    has_target = bool(system.exists(paths.BACKUP_TARGET))
    try:
        with masters.connect(system, "nodebake:status") as api:
            return _record(api) if has_target else Record(), survey.read(api, has_target)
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
    record, claims = read(system) or (Record(), [])
    covered = [claim for claim in claims if claim.is_covered]
    warnings = [*_of_target(record), *_unprotected(claims), *_ignored_commands(claims), *_failures(system, covered)]
    if not covered:
        return State("", warnings, [])
    copied = [claim for claim in covered if claim.result.copied]
    line = f"{len(copied)} of {len(covered)} claims have a copy"
    if waiting := [claim.name for claim in covered if not claim.result.copied]:
        line += f"; none yet: {abbreviate(waiting)}"
    if live := [claim.name for claim in copied if not claim.result.is_consistent]:
        line += f"; not consistent: {abbreviate(live)}"
    problems = []
    if doubtful := [claim for claim in copied if claim.result.doubt]:
        names = abbreviate([claim.name for claim in doubtful])
        problems.append(f"the last copy of {names} is not consistent. {doubtful[0].name}: {doubtful[0].result.doubt}")
    return State(line, warnings, problems)


def max_age(system: System, claim: Claim) -> timedelta:
    """Return the age above which a claim's last copy is overdue."""
    return intervals.max_age(timedelta(seconds=claim.result.interval_s) or backup_target.interval(system))


def _record(api: Api) -> Record:
    try:
        return Record.read(api)
    except UnreadableRecord as error:  # no claim is copied until the record is repaired
        return Record(problem=str(error))


def _of_target(record: Record) -> list[str]:
    warnings = list(filter(None, (record.problem, record.damage)))
    if abs(time.time() - record.begun_again) < _NEW_TARGET_S:
        when = datetime.fromtimestamp(record.begun_again, UTC)
        warnings.append(
            f"the backup target was empty on {when:%Y-%m-%d at %H:%M} UTC, so a new backup has begun there."
            " Unless it is a new disk or bucket, the earlier copies are lost"
        )
    if names := sorted(record.unsaved):
        reason = f"{names[0]}: {record.unsaved[names[0]]}"
        warnings.append(f"the objects of {abbreviate(names)} are not saved as they should be. {reason}. {_RETRY}")
    if names := sorted(record.untended):
        reason = record.untended[names[0]]
        warnings.append(f"the daily upkeep of the backup target has failed: {reason}. {_CHECK}")
    return warnings


def _unprotected(claims: Sequence[Claim]) -> list[str]:
    names = defaultdict(list)
    for claim in claims:
        if claim.coverage.reason:
            names[claim.coverage.reason].append(claim.name)
    return [f"no backup covers {abbreviate(names[reason])}: {reason}. {REMEDY}" for reason in names]


def _ignored_commands(claims: Sequence[Claim]) -> list[str]:
    affected = [claim for claim in claims if claim.coverage.ignored]
    if not affected:
        return []
    names = abbreviate([claim.name for claim in affected])
    return [f"no backup command copies {names}, because {affected[0].coverage.ignored}. {REMEDY}"]


def _failures(system: System, covered: Sequence[Claim]) -> list[str]:
    warnings = []
    if failed := [claim for claim in covered if claim.result.problem]:
        names = abbreviate([claim.name for claim in failed])
        warnings.append(f"the last copy of {names} has failed. {failed[0].name}: {failed[0].result.problem}. {_RETRY}")
    ages = {claim.name: timedelta(seconds=abs(time.time() - claim.last_time)) for claim in covered}
    if overdue := [claim.name for claim in covered if ages[claim.name] > max_age(system, claim)]:
        warnings.append(f"the backup target has no recent copy of {abbreviate(overdue)}. {_RETRY}")
    return warnings
