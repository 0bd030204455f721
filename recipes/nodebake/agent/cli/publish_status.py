"""The program `nodebake publish-status`, which prepares the answers for users with read-only access.

A problem's text may quote Helm, a webhook, a container or a backup command, and no pattern finds every secret in such
output. So these users learn what has a problem, but not the reason.
"""

from __future__ import annotations

import time
from dataclasses import replace
from datetime import UTC, datetime

from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.tables import table

from ..host.log import abbreviate
from ..host.system import System
from ..status.cluster import published
from ..status.cluster.overview import Kind, Overview, Problem
from ..status.cluster.published import Answer
from . import cluster_status
from .cluster_status import ClusterStatus

_SUMMARIES = {
    Kind.MACHINE: "not healthy, or not at the target generation",
    Kind.CLUSTER: "an update, a recovery or the cluster's objects need attention",
    Kind.RESTORE: "a restore may be unfinished",
    Kind.SPACE: "a claim or a disk is nearly full",
    Kind.RELEASE: "a Helm release is missing, has failed, or differs from the target generation",
    Kind.WORKLOAD: "pods do not run as they should, or an object or its data is missing",
    Kind.BACKUP: "a backup is missing, is old, has failed, or is not consistent",
}


def publish() -> None:
    """Check the cluster, and write the answers to the API server."""
    started = time.time()
    status = cluster_status.read()
    with published.connect(System()) as api:
        published.write(api, answers(status), started)


def answers(status: ClusterStatus) -> dict[str, Answer]:
    """Return the answer to each command that read-only access allows."""
    status = _without_reasons(status)
    text = status.text(colour=False)
    document = status.json()
    return {
        "status --cluster": Answer(text, status.exit_code(is_strict=False)),
        "status --cluster --strict": Answer(text, status.exit_code(is_strict=True)),
        "status --cluster --json": Answer(document, status.exit_code(is_strict=False)),
        "status --cluster --json --strict": Answer(document, status.exit_code(is_strict=True)),
        "backup list": _last_backups(status.overview),
    }


def _without_reasons(status: ClusterStatus) -> ClusterStatus:
    rows = [replace(row, problem="", reason="", set_aside=replace(row.set_aside, entries=[])) for row in status.rows]
    problems = {(problem.kind, *problem.names): _summary(problem) for problem in status.overview.problems}
    return replace(status, rows=rows, overview=replace(status.overview, problems=list(problems.values())))


def _summary(problem: Problem) -> Problem:
    subject = f"{abbreviate(problem.names)}: " if problem.names else ""
    return replace(problem, text=subject + _SUMMARIES[problem.kind])


def _last_backups(overview: Overview) -> Answer:
    """Return the newest backups that the runs have recorded. Only the backup target knows the older ones."""
    if not overview.has_target:
        return Answer("The cluster has no backup target, or its backups could not be checked.", ExitCode.FAILURE)
    rows = [("BACKUP OF", "LAST GOOD COPY"), ("etcd", _time(overview.etcd_backup))]
    rows += [(f"namespace {item.namespace}", _time(item.last_good_copy)) for item in overview.applications]
    if problems := [[problem.text] for problem in overview.problems if problem.kind == Kind.BACKUP]:
        return Answer(f"{table(rows)}\n\nproblems\n{table(problems, indent=2)}", ExitCode.FAILURE)
    return Answer(table(rows), ExitCode.OK)


def _time(moment: datetime | None) -> str:
    return f"{moment.astimezone(UTC):%Y-%m-%d %H:%M} UTC" if moment else "none"
