"""The command `nodebake update`, which updates the whole cluster."""

from __future__ import annotations

import json
import signal
import sys

from ..protocol.errors import UsageError
from ..protocol.exit_codes import ExitCode
from ..update import progress
from .requirements import local_content_service


def update(file: str | None, *, dry_run: bool, yes: bool, wave: int, timeout: int, as_json: bool) -> ExitCode:
    """Start or steer a rollout. Without a file, print the progress."""
    if file is None:
        orders = progress.seen()
        print(json.dumps(progress.document(orders), indent=1) if as_json else "\n".join(progress.lines(orders)))
        return ExitCode.OK
    if dry_run and file in ("pause", "continue", "back"):
        raise UsageError(f"`nodebake update {file}` has no dry run", "Leave out --dry-run")
    content = local_content_service()
    from ..update import command  # needs the package cryptography, which only control planes have

    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):  # withdraw an update that has not started
        signal.signal(number, lambda number, frame: sys.exit(128 + number))
    options = command.Options(file, dry_run, yes, wave, timeout)
    return ExitCode.OK if command.run(options, content, print) else ExitCode.FAILURE
