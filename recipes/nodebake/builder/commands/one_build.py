"""Run the tasks of one cluster, and print the result."""

import sys
from collections.abc import Sequence
from typing import Any

from nodebake.builder.commands import report
from nodebake.builder.commands.arguments import command_line
from nodebake.builder.commands.main import finish
from nodebake.builder.commands.result import ExitCode
from nodebake.builder.site.context import Build
from nodebake.builder.tasks.doit_plugin import runner
from nodebake.builder.tasks.doit_plugin.tasks import error_message
from nodebake.builder.util.errors import BakeError


def plan(build: Build, tasks: Sequence[Any], names: Sequence[str]) -> runner.Run:
    """Return the run of the named tasks, with the command line's options."""
    flags = command_line.options
    build.host.progress.warning_log.is_deferred = True
    folder = build.paths.folder
    return runner.Run(tasks, names, folder, always="always_execute" in flags, keep_going="continue" in flags)


def complete(build: Build, run: runner.Run) -> int:
    """Run the remaining tasks, and return the exit code. Print warnings and errors last, so that they stay in view."""
    is_idle = False
    try:
        outcome = run.complete()
        if outcome.exit_code == ExitCode.SUCCESS:
            # The report depends on all machines and on the warnings, so no warning is new if the report is up to date.
            is_idle = {"node", "report"} <= set(outcome.selected) and not outcome.has_worked
            finish(build, outcome.selected, outcome.task_values, is_idle=is_idle)
    except BakeError as error:
        outcome = runner.Outcome(ExitCode.BUILD_ERROR, errors=[error_message(error)])
    finally:
        sys.stdout.flush()
        for line in report.warnings(build, names_only=is_idle):
            print(line, file=sys.stderr)
    for message in outcome.errors:
        print(f"ERROR: {message}", file=sys.stderr)
    return outcome.exit_code
