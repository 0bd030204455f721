"""The main program of `doit`, in a site and in Nodebake's checkout."""

import json
import sys
import traceback
from collections.abc import Mapping, Sequence
from importlib.metadata import version
from typing import Any

from nodebake.builder.commands import graph, table
from nodebake.builder.commands.arguments import command_line
from nodebake.builder.commands.completion import complete
from nodebake.builder.commands.parser import Parser
from nodebake.builder.commands.result import ExitCode, Result, error_document
from nodebake.builder.sources.components import load_components
from nodebake.builder.util.atomic import full_disk_errors
from nodebake.builder.util.errors import BakeError, single_errors
from nodebake.builder.util.installation import PROJECT
from nodebake.protocol import output
from nodebake.protocol.versions import NODEBAKE_VERSION


def main(words: Sequence[str]) -> int:
    """Run a command line, given without the program's name. Return the exit code."""
    try:
        return _run(words)
    except KeyboardInterrupt:
        print("Interrupted. Run the command again to continue.", file=sys.stderr)
        return ExitCode.INTERRUPTED
    except Exception as error:  # Python would exit with 1, which pipelines take for the differences of `doit diff`
        if not output.discard_if_closed(error):  # as in `doit info | head`
            traceback.print_exc()
        return ExitCode.ERROR


def _run(words: Sequence[str]) -> int:
    try:
        with full_disk_errors():
            result = _execute(words)
    except BakeError as error:
        result = Result("", {}, single_errors(error))
    code = _report(result, as_json="--json" in words) if isinstance(result, Result) else result or ExitCode.SUCCESS
    sys.stdout.flush()  # at exit, a closed pipe would cause a message
    return code


def _execute(words: Sequence[str]) -> Result | int | None:
    if len(words) == 2 and words[0] == "--complete":
        return Result("\n".join(complete(words[1])), {})
    if "--version" in words:
        kubernetes = load_components()["kubernetes"].version
        return Result(f"Nodebake {NODEBAKE_VERSION} (Kubernetes {kubernetes}, doit {version('doit')})", {})
    if "-h" in words or "--help" in words:
        index = table.find_name(words)
        words = ["help"] if index is None else ["help", words[index]]
    command, rest = table.select(words)
    command_line.options = command.parser().read(rest)
    command_line.needs_all_files = command.name in ("run", "diff", "rehearse", "reveal", "export")
    return command.run(*map(command_line.options.pop, command.operands))


def _report(result: Result, *, as_json: bool) -> ExitCode:
    if as_json:
        print(json.dumps({**result.document, "errors": list(map(error_document, result.errors))}, indent=1))
    elif result.text:
        print(result.text, flush=True)
    for error in result.errors:
        print(f"ERROR: {error}", file=sys.stderr)
    if result.errors:
        return ExitCode.ERROR
    is_different = "exit_code" in command_line.options and result.document["changed"]
    return ExitCode.DIFFERENCES if is_different or result.has_failures else ExitCode.SUCCESS


def load_site(defaults: Mapping[str, str]) -> dict[str, Any]:
    """Run Nodebake's own dodo.py with a site's default arguments. Return the names that the site's dodo.py needs.

    Raises:
        BakeError: If an argument or the cluster file is invalid, or if the download cache cannot be created.
    """
    words = [f"{name}={value}" for name, value in defaults.items() if name not in command_line.options]
    command_line.options |= Parser("doit", table.ARGUMENTS).read(words)
    names = graph.load(PROJECT / "dodo.py")
    return {name: value for name, value in names.items() if name.startswith(("task_", "DOIT_CONFIG", "build"))}
