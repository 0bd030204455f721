"""Report the claims that no backup covers, and the state of the others' copies. Only root on a control plane can."""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import Sequence

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.typed_json import UnreadableRecord

from ..etcd.backups import OVERDUE
from ..host.log import abbreviate
from ..host.system import System
from ..kube import masters
from ..kube.client import Api
from ..volumes import survey
from ..volumes.repository import REMEDY
from ..volumes.survey import Claim, Record

log = logging.getLogger(__name__)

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


def state(system: System) -> tuple[str, list[str]]:
    """Return a line for `nodebake status`, or "", and warnings. As problems, they would block a repairing update."""
    record, claims = read(system) or (Record(), [])
    covered = [claim for claim in claims if claim.is_covered]
    warnings = [*filter(None, (record.problem, record.damage)), *_unprotected(claims), *_failures(covered)]
    if not covered:
        return "", warnings
    copied = [claim for claim in covered if claim.result.copied]
    line = f"{len(copied)} of {len(covered)} claims have a copy"
    if waiting := [claim.name for claim in covered if not claim.result.copied]:
        line += f"; none yet: {abbreviate(waiting)}"
    if live := [claim.name for claim in copied if not claim.result.is_consistent]:
        line += f"; not consistent: {abbreviate(live)}"
    return line, warnings


def _record(api: Api) -> Record:
    try:
        return Record.read(api)
    except UnreadableRecord as error:  # no claim is copied until the record is repaired
        return Record(problem=str(error))


def _unprotected(claims: Sequence[Claim]) -> list[str]:
    names = defaultdict(list)
    for claim in claims:
        if claim.coverage.reason:
            names[claim.coverage.reason].append(claim.name)
    return [f"no backup covers {abbreviate(names[reason])}: {reason}. {REMEDY}" for reason in names]


def _failures(covered: Sequence[Claim]) -> list[str]:
    warnings = []
    if failed := [claim for claim in covered if claim.result.problem]:
        names = abbreviate([claim.name for claim in failed])
        warnings.append(f"the last copy of {names} has failed. {failed[0].name}: {failed[0].result.problem}. {_RETRY}")
    if overdue := [claim.name for claim in covered if abs(time.time() - claim.last_time) > OVERDUE.total_seconds()]:
        hours = OVERDUE.total_seconds() / 3600
        warnings.append(f"no copy of {abbreviate(overdue)} was made in the last {hours:.0f} hours. {_RETRY}")
    return warnings
