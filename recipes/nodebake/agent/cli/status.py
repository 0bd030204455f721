"""The commands that report on this machine: `nodebake status`, `health`, `diagnose` and `warn`.

They also work if files are missing or damaged, if systemd is not running, or if the installation is incomplete.
Each command imports only its own modules, because the imports take longer than the checks.
"""

from __future__ import annotations

import logging
import os
from datetime import UTC, datetime
from pathlib import Path

from nodebake.protocol.errors import AgentError, UsageError
from nodebake.protocol.exit_codes import ExitCode

from ..host.system import System
from ..kube.client import ApiError
from ..status.health import find_problems
from ..status.network import checks as network_checks

log = logging.getLogger(__name__)


def status(*, as_json: bool, whole_cluster: bool, is_strict: bool = False) -> ExitCode:
    """Print the state of this machine, or of the cluster. Return FAILURE unless the machines are healthy."""
    if is_strict and not whole_cluster:
        raise UsageError("--strict needs --cluster", "Run on a control plane: sudo nodebake status --cluster --strict")
    if whole_cluster:
        from .cluster_status import show

        return show(as_json=as_json, is_strict=is_strict)
    from ..status import collect, terminal

    state = collect.gather(System())
    if as_json:
        print(state.json())
    else:
        print("\n".join(terminal.lines(state, colour=terminal.supports_colour(), summarize=True)))
    return ExitCode.OK if state.healthy else ExitCode.FAILURE


def health() -> ExitCode:
    """Print one line for each problem of this machine. Return FAILURE if there is a problem."""
    system = System()
    problems = find_problems(system) + network_checks.problems(system)
    for problem in problems:
        print(problem)
    return ExitCode.FAILURE if problems else ExitCode.OK


def diagnose(output: Path | None, *, whole_cluster: bool) -> None:
    """Write the archive for support, and print its path."""
    from ..status.diagnostics.diagnose import write
    from .cluster_diagnose import add_machines

    diagnosis = write(System(), output, add_machines if whole_cluster else None)
    print(diagnosis.path)
    if diagnosis.missing:
        remedy = "" if os.geteuid() == 0 else ". For a complete archive, run: sudo nodebake diagnose"
        log.warning("the diagnostic archive is incomplete: its file about.txt lists what is missing%s", remedy)


def warn() -> None:
    """Log this machine's warnings, and write them to a condition of its Node."""
    from ..status import collect, node_condition

    system = System()
    now = datetime.now(UTC)
    state = collect.gather(system, now)
    warnings = node_condition.warnings(state)
    for warning in warnings:
        log.warning("%s", warning)
    try:
        node_condition.set_condition(system, state.machine.node, warnings, now)
    except (OSError, ApiError) as error:
        raise AgentError(f"cannot write the condition {node_condition.CONDITION} of this Node: {error}") from error
