"""The agent's entry point: configure logging, run one command, report its error, and return the exit code."""

from __future__ import annotations

import logging
import signal
import sys
from collections.abc import Sequence
from importlib import import_module
from typing import Any

from nodebake.protocol import output
from nodebake.protocol.errors import AgentError, InstallError
from nodebake.protocol.exit_codes import ExitCode

from ..host.log import configure
from . import parser

log = logging.getLogger(__name__)


def main(arguments: Sequence[str] | None = None) -> ExitCode:
    """Run a command line, by default that of this process."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    for stream in (sys.stdout, sys.stderr):
        if hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="replace", line_buffering=True)
    parameters = vars(parser.build().parse_args(arguments))
    command: parser.Command = parameters.pop("command")
    configure(debug=parameters.pop("debug"), prefix=command.log_prefix)
    try:
        return _run(command, parameters)
    except (AgentError, OSError) as error:
        log.debug("traceback of the error", exc_info=error)
        if not output.discard_if_closed(error):
            _report(error, command.action)
        return error.exit_code if isinstance(error, AgentError) else ExitCode.FAILURE


def _run(command: parser.Command, parameters: dict[str, Any]) -> ExitCode:
    log.debug("running %s", command.function)
    module_name, _, function_name = command.function.partition(":")
    function = getattr(import_module(f"..{module_name}", __package__), function_name)
    return function(**parameters) or ExitCode.OK


def _report(error: AgentError | OSError, action: str) -> None:
    """Log an error as "cannot ACTION: REASON. REMEDY". An error that begins with "cannot" names its own action."""
    if isinstance(error, InstallError):  # in the format of the shell program first-boot, which shares the console
        problem, *details = error.problem.split("\n")
        log.error("%s", problem, extra={"details": [*details, f"  -> {error.remedy}"]})
        return
    message = f"{error.filename}: {error.strerror}" if isinstance(error, OSError) and error.filename else str(error)
    if not message.startswith("cannot "):
        message = f"cannot {action}: {message}"
    first_line, *details = message.split("\n")
    log.error("%s", first_line, extra={"details": details})
