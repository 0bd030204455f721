"""The command `nodebake status --cluster`. One list of problems decides its headline, its JSON and --strict."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict
from datetime import UTC, datetime

from nodebake.protocol import deadlines
from nodebake.protocol.errors import AgentError
from nodebake.protocol.exit_codes import ExitCode

from ..host import generations
from ..host.system import System
from ..status import cluster_objects, terminal
from ..status.overview import Kind, Overview, Problem
from ..status.target import (
    finished_generation,
    next_bundle_advice,
    pause_warnings,
    recovery_warnings,
    unfinished_restore,
)
from . import cluster_screen, machine_rows
from .machine_rows import MachineRow


def show(*, as_json: bool, is_strict: bool = False) -> ExitCode:
    """Print the state of the cluster. Return FAILURE if a machine needs attention, or with `is_strict` for any problem.

    The restart of a site waits for the first exit code while all Nodes are cordoned, so applications must not count.

    Raises:
        AgentError: This is not root on a control plane, or the content service does not answer.
    """
    rows = machine_rows.read()
    overview = read_overview(rows)
    is_healthy = not any(row.needs_attention for row in rows)
    since = finished_generation(generations.record(System()).target)
    head = generations.of_node_files(System())
    dates = sorted(deadlines.in_facts(head.facts if head else {}))
    if as_json:
        warnings = [problem.text for problem in overview.problems if problem.kind in (Kind.CLUSTER, Kind.BACKUP)]
        document = {
            "ok": not overview.problems,
            "healthy": is_healthy,
            "problems": list(map(asdict, overview.problems)),
            "machines": list(map(asdict, rows)),
            "applications": list(map(asdict, overview.applications)),
            "etcd_backup": overview.etcd_backup,
            "warnings": warnings + overview.notes,
            "since": since,
            "deadlines": [{"action": action, "date": f"{time:%Y-%m-%d}"} for time, action in dates],
        }
        print(json.dumps(document, indent=1, default="{:%Y-%m-%dT%H:%M:%SZ}".format))
    else:
        print(
            cluster_screen.text(rows, overview, colour=terminal.supports_colour()),
            *(f"Certificates: {deadline}." for deadline in dates),
            *next_bundle_advice(since),
            sep="\n",
        )
    return ExitCode.OK if is_healthy and not (is_strict and overview.problems) else ExitCode.FAILURE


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
    from ..status import applications

    reason = "this machine's API server does not answer, or has no Node"
    if any(row.kubelet for row in rows):  # otherwise each check would wait for its own timeout
        try:
            with masters.connect(system, "nodebake:status") as api:
                return applications.read(system, api, datetime.now(UTC))
        except (AgentError, OSError, ValueError) as error:
            reason = str(error)
    return Overview([Problem(Kind.CLUSTER, [], f"cannot check the applications and backups: {reason}")])
