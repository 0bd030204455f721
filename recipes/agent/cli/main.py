"""The command line: nodebake status | health | diagnose | apply | rollback, and those of *_commands.py"""

from __future__ import annotations

import argparse
import os
import signal
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from ..host.system import System
from ..install import transient_unit
from ..kube.client import ApiError
from ..protocol.errors import UsageError
from ..protocol.paths import FIRST_BOOT
from ..status import collect, node_condition, objects, terminal
from . import cluster, etcd

HEALTHY = 0
UNHEALTHY = 1
USAGE = 2
NODEBAKE = "/usr/local/bin/nodebake"


def main(arguments: Sequence[str]) -> int:
    """Run a command. Returns the exit code."""
    try:
        return _run(arguments)
    except BrokenPipeError:  # not an error, for example in `nodebake status | head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return UNHEALTHY


def _run(arguments: Sequence[str]) -> int:
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    for stream in (sys.stdout, sys.stderr):
        if hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="replace")
    options = _parser().parse_args(arguments)
    system = System(Path(getattr(options, "root", "/")).absolute())
    if not system.root.is_dir():
        return _fail(f"cannot read {system.root}: no such directory", USAGE)
    if options.command == "status":
        return _status(system, as_json=options.json)
    if options.command == "health":
        problems = collect.health(system)
        print(*problems, sep="\n", end="\n" if problems else "", flush=True)
        return UNHEALTHY if problems else HEALTHY
    if options.command == "diagnose":
        return _diagnose(system, options.output)
    if "task" in options:
        return _task(options)
    if options.command == "warn":
        return _warn(system)
    if options.command == "rollback":
        return _change([NODEBAKE, "install", "--previous"], "Returning to the previous payload")
    return _apply(options.folder)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="nodebake",
        description="Show, diagnose and update this machine of a Nodebake cluster.",
        epilog="If something fails, read the runbook: less /opt/nodebake/runbook/README.md",
    )
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    shown = commands.add_parser(
        "status",
        help="show problems, progress of first boot, services and certificates",
        epilog="Exit code: 0 installed and healthy, 1 not installed or not healthy, 2 wrong usage.",
    )
    shown.add_argument("--json", action="store_true", help="print JSON")
    commands.add_parser("health", help="print one line for each problem. Exit code: 0 no problem, 1 problems")
    diagnosed = commands.add_parser("diagnose", help="write an archive for support, without secrets")
    diagnosed.add_argument(
        "--output",
        metavar="FILE",
        type=Path,
        help="default: nodebake-<node>-<time>.tar.gz in /root, or here",
    )
    for subparser in (shown, diagnosed):
        subparser.add_argument(
            "--root", metavar="DIR", default="/", help="examine a machine that is off, mounted at DIR"
        )
    applied = commands.add_parser("apply", help="update this machine from an artifact")
    applied.add_argument("folder", metavar="DIR", type=Path, help="directory that contains node.tar")
    commands.add_parser(
        "rollback",
        help="return to the previous payload and its settings",
        description="Return to the previous payload and its settings. Certificates, keys, tokens and"
        " denials stay the newest.",
    )
    cluster.add_to(commands)
    etcd.add_to(commands)
    commands.add_parser("warn")  # for a timer, and therefore not listed by --help
    return parser


def _status(system: System, *, as_json: bool) -> int:
    state = collect.gather(system)
    if as_json:
        print(state.json(), flush=True)
    else:
        print(*terminal.lines(state, colour=terminal.may_colour()), sep="\n", flush=True)
    return HEALTHY if state.healthy else UNHEALTHY


def _diagnose(system: System, output: Path | None) -> int:
    from ..status import diagnose

    try:
        diagnosis = diagnose.write(system, output)
    except OSError as error:
        return _fail(f"cannot write the archive: {error.strerror}: {error.filename}", UNHEALTHY)
    print(diagnosis.path, flush=True)
    if diagnosis.missing:
        more = "" if os.geteuid() == 0 else ". For a complete one: sudo nodebake diagnose"
        print(f"the archive is incomplete: about.txt in it lists what is missing{more}", file=sys.stderr)
    return HEALTHY


def _warn(system: System) -> int:
    now = datetime.now(UTC)
    state = collect.gather(system, now)
    lines = node_condition.warnings(state)
    for line in lines:
        print(f"{node_condition.PRIORITY}{line}", flush=True)
    try:
        node_condition.set_condition(system, state.machine.node, lines, now)
    except (OSError, ApiError) as error:
        return _fail(f"cannot write the condition {node_condition.CONDITION} of this Node: {error}", UNHEALTHY)
    return HEALTHY


def _task(options: argparse.Namespace) -> int:
    try:
        return HEALTHY if options.run(options, partial(print, flush=True)) else UNHEALTHY
    except UsageError as error:
        return _fail(f"cannot {options.task}: {error}", USAGE)
    except cluster.ERRORS as error:
        reason = f"{error.filename}: {error.strerror}" if isinstance(error, OSError) and error.filename else error
        return _fail(f"cannot {options.task}: {reason}", UNHEALTHY)


def _apply(folder: Path) -> int:
    if not folder.is_dir():
        return _fail(f"cannot read {folder}: no such directory", USAGE)
    return _change([FIRST_BOOT, "install", "--media", str(folder.absolute())], "Applying the artifact")


def _change(program: Sequence[str], title: str) -> int:
    try:
        if code := transient_unit.run_in_unit(System(), program, title):
            return code
    except transient_unit.NotStartedError as error:
        return _fail(f"cannot change this machine: {error}", UNHEALTHY)
    applied = objects.wait(System())
    if applied.state:
        print(f"cluster objects: {applied.state}", flush=True)
    for line in (*applied.problems, *applied.warnings):
        print(f"nodebake: {line}", file=sys.stderr)
    return UNHEALTHY if applied.problems else HEALTHY


def _fail(text: str, code: int) -> int:
    print(f"nodebake: {text}", file=sys.stderr)
    return code
