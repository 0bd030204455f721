"""The command `nodebake status --cluster`. One list of problems decides its headline, its JSON and --strict."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime

from nodebake.protocol.errors import AgentError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.updates import deadlines

from ..host import generations
from ..host.system import System
from ..status import cluster_objects, terminal
from ..status.cluster.overview import Kind, Overview, Problem
from ..status.target import (
    finished_generation,
    next_bundle_advice,
    pause_warnings,
    recovery_warnings,
    unfinished_restore,
)
from . import cluster_screen, machine_rows
from .machine_rows import MachineRow


@dataclass(frozen=True)
class ClusterStatus:
    """The findings of one check.

    Attributes:
        rows: The machines.
        overview: The applications, and all problems.
        since: The generation to carry back to the build host, or None.
        dates: The renewals that a person must begin, the earliest first.
    """

    rows: list[MachineRow]
    overview: Overview
    since: int | None
    dates: list[deadlines.Deadline]

    @property
    def is_healthy(self) -> bool:
        """True if no machine needs attention."""
        return not any(row.needs_attention for row in self.rows)

    def exit_code(self, *, is_strict: bool) -> ExitCode:
        """Return FAILURE if a machine needs attention, or with `is_strict` for any problem.

        A site's restart waits for the first exit code while all Nodes are cordoned, so applications must not count.
        """
        return ExitCode.OK if self.is_healthy and not (is_strict and self.overview.problems) else ExitCode.FAILURE

    def json(self) -> str:
        """Return the output of --json."""
        overview = self.overview
        warnings = [problem.text for problem in overview.problems if problem.kind in (Kind.CLUSTER, Kind.BACKUP)]
        document = {
            "ok": not overview.problems,
            "healthy": self.is_healthy,
            "problems": list(map(asdict, overview.problems)),
            "machines": list(map(asdict, self.rows)),
            "applications": list(map(asdict, overview.applications)),
            "etcd_backup": overview.etcd_backup,
            "warnings": warnings + overview.notes,
            "since": self.since,
            "deadlines": [{"action": action, "date": f"{time:%Y-%m-%d}"} for time, action in self.dates],
        }
        return json.dumps(document, indent=1, default="{:%Y-%m-%dT%H:%M:%SZ}".format)

    def text(self, *, colour: bool) -> str:
        """Return the output for a terminal."""
        screen = cluster_screen.text(self.rows, self.overview, colour=colour)
        renewals = [f"Certificates: {deadline}." for deadline in self.dates]
        days = [row.certificate_expires or "" for row in self.rows if row.role == "worker" and row.kubelet]
        if first_day := min(days, default=""):  # no promise while a worker has not published its day
            renewals.append(f"Certificates: workers may stay off until {first_day}.")
        return "\n".join([screen, *renewals, *next_bundle_advice(self.since)])


def show(*, as_json: bool, is_strict: bool = False) -> ExitCode:
    """Print the state of the cluster, and return its exit code."""
    status = read()
    print(status.json() if as_json else status.text(colour=terminal.supports_colour()))
    return status.exit_code(is_strict=is_strict)


def read() -> ClusterStatus:
    """Check the cluster.

    Raises:
        AgentError: This is not root on a control plane, or the content service does not answer.
    """
    rows = machine_rows.read()
    overview = read_overview(rows)
    since = finished_generation(generations.record(System()).target)
    head = generations.of_node_files(System())
    return ClusterStatus(rows, overview, since, sorted(deadlines.in_facts(head.facts if head else {})))


def read_overview(rows: Sequence[MachineRow]) -> Overview:
    """Return the applications, and all problems in the order of their kinds."""
    system = System()
    overview = _read_applications(system, rows)
    target = generations.record(system).target
    texts = [*pause_warnings(system), *recovery_warnings(system, target)]
    if target and not target.is_finished and not texts:  # after an abort, all machines may be at the target
        texts.append("the last update or rollback has not finished. For the next steps, run: sudo nodebake update")
    texts += [cluster_objects.waiting(system), *cluster_objects.read_report(system).problems]
    overview.problems += [Problem(Kind.RESTORE, [], text) for text in unfinished_restore(system)]
    overview.problems += [Problem(Kind.CLUSTER, [], text) for text in texts if text]
    overview.problems += machine_rows.problems(rows)
    overview.problems.sort(key=lambda problem: list(Kind).index(problem.kind))
    return overview


def _read_applications(system: System, rows: Sequence[MachineRow]) -> Overview:
    from ..kube import masters  # these modules need `cryptography`, which only control planes have
    from ..status.cluster import applications

    reason = "this machine's API server does not answer, or has no Node"
    if any(row.kubelet for row in rows):  # otherwise each check would wait for its own timeout
        try:
            with masters.connect(system, "nodebake:status") as api:
                return applications.read(system, api, datetime.now(UTC))
        except (AgentError, OSError, ValueError) as error:
            reason = str(error)
    return Overview([Problem(Kind.CLUSTER, [], f"cannot check the applications and backups: {reason}")])
