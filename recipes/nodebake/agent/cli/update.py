"""The commands `nodebake update` and `nodebake reboot`, which change the whole cluster."""

from __future__ import annotations

import json
import signal
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from nodebake.protocol.errors import AgentError, InstallError, UpdateError, UsageError
from nodebake.protocol.exit_codes import ExitCode

from ..host import last_rollout
from ..host.system import System
from ..update import progress
from .requirements import local_content_service


def update(
    argument: str | None,
    *,
    dry_run: bool,
    yes: bool,
    force: bool,
    with_data: bool,
    batch_percent: int,
    timeout: int,
    canary_time: int,
    absent: Sequence[str],
    accepted_losses: Sequence[str],
    accepted_workloads: Sequence[str],
    reinstalled: Sequence[str],
    as_json: bool,
) -> ExitCode:
    """Update, roll back or reapply the cluster, or control the rollout. Without an argument, print the progress."""
    if argument is None:
        _print_progress(as_json=as_json)
        return ExitCode.OK
    if dry_run and argument in ("pause", "resume", "abort"):
        raise UsageError(f"`nodebake update {argument}` has no dry run", "Remove --dry-run")
    if absent and argument in ("pause", "resume", "abort"):
        raise UsageError(f"`nodebake update {argument}` has no --without", "Start the update again with that option")
    if force and argument != "resume":
        raise UsageError("only `nodebake update resume` accepts --force", "Remove --force")
    if (accepted_losses or accepted_workloads) and argument in ("pause", "resume", "abort", "rollback"):
        option = "--accept-loss" if accepted_losses else "--accept-unstable"
        raise UsageError(f"`nodebake update {argument}` has no {option}", "Use it with a bundle, or with reapply")
    if reinstalled and argument in ("pause", "resume", "abort"):
        raise UsageError(f"`nodebake update {argument}` has no --reinstall", "Start the update again with that option")
    claims = [name for name in absent if "/" in name]
    if (with_data or claims) and argument != "rollback":
        option = "--with-data" if with_data else "--without NAMESPACE/CLAIM"
        raise UsageError(f"only `nodebake update rollback` accepts {option}", "Remove the option")
    machines = [name for name in absent if name not in claims]
    content = local_content_service()
    from ..update.command import control  # needs the package cryptography, which only control planes have
    from ..update.command import main as command
    from ..update.command.proposal import Options

    exit_on_signals()
    system = System()
    options = Options(
        dry_run,
        yes,
        batch_percent,
        timeout,
        canary_time,
        machines,
        accepted_losses,
        accepted_workloads,
        reinstalled,
        with_data=with_data,
        omitted_claims=claims,
    )
    has_succeeded = True
    try:
        match argument:
            case "pause":
                control.pause(system)
            case "resume":
                control.resume(system, force=force, yes=yes)
            case "abort":
                control.abort(system)
            case "rollback":
                has_succeeded = command.roll_back(system, content, options)
            case "reapply":
                has_succeeded = command.reapply(system, content, options)
            case _:
                start = partial(command.start, system, Path(argument), content, options)
                has_succeeded = _with_receipt(system, Path(argument), start, dry_run=dry_run)
    except InstallError as error:  # the exit codes of first boot are not those of this command
        raise UpdateError(error.problem, error.remedy) from error
    return ExitCode.OK if has_succeeded else ExitCode.FAILURE


def _with_receipt(system: System, bundle: Path, start: Callable[[], bool], *, dry_run: bool) -> bool:
    """Run an update, and leave a receipt. After a refusal, the receipt lets the build host correct the bundle."""
    from . import receipt  # slow to import, and needed only here

    try:
        has_succeeded = start()
    except AgentError:
        receipt.leave_next_to(system, bundle)
        raise
    if not dry_run:
        receipt.leave_next_to(system, bundle)
    return has_succeeded


def reboot(
    *, dry_run: bool, yes: bool, batch_percent: int, timeout: int, canary_time: int, absent: Sequence[str]
) -> ExitCode:
    """Restart all machines of the cluster."""
    content = local_content_service()
    from ..update.command import main as command  # needs the package cryptography, which only control planes have
    from ..update.command.proposal import Options

    exit_on_signals()
    options = Options(dry_run, yes, batch_percent, timeout, canary_time, absent)
    return ExitCode.OK if command.reboot(System(), content, options) else ExitCode.FAILURE


def exit_on_signals() -> None:
    """Let the first signal raise SystemExit, which withdraws an unconfirmed plan. Ignore later signals."""
    is_exiting = False

    def exit_once(number: int, _: object) -> None:
        nonlocal is_exiting
        if not is_exiting:
            is_exiting = True
            sys.exit(128 + number)

    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):
        if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
            signal.signal(number, exit_once)


def _print_progress(*, as_json: bool) -> None:
    rollout = last_rollout.read(System())
    if as_json:
        print(json.dumps(progress.as_json(System(), rollout), indent=1))
    else:
        print(*progress.as_lines(System(), rollout), sep="\n")
