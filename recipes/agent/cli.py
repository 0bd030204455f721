"""The command line: nodebake status | health | diagnose | apply | rollback | confirm-empty | repair-etcd"""

from __future__ import annotations

import argparse
import os
import signal
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

from . import apply, endpoints, etcd, node, objects, report, status, warn
from .api import Refused
from .firstboot import FIRST_BOOT
from .system import System

HEALTHY, UNHEALTHY, USAGE = 0, 1, 2
NODEBAKE = "/usr/local/bin/nodebake"
_WARNING = "<4>"  # prefix that gives a line the priority "warning" in the journal, see sd-daemon(3)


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
        problems = status.health(system)
        print(*problems, sep="\n", end="\n" if problems else "", flush=True)
        return UNHEALTHY if problems else HEALTHY
    if options.command == "diagnose":
        return _diagnose(system, options.output)
    if options.command == "confirm-empty":
        return _confirm_empty(system, options.names)
    if options.command in ("repair-etcd", "tend-etcd"):
        return _etcd(system, repair=options.command == "repair-etcd")
    if options.command == "warn":
        return _warn(system)
    if options.command == "rollback":
        return _change([NODEBAKE, "install", "--previous"], "Returning to the previous payload")
    return _apply(options.folder)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="nodebake",
        description="Show, diagnose and update this machine of a Nodebake cluster.",
        epilog="If something fails, read the runbook: less /opt/nodebake/operations.md",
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
    confirmed = commands.add_parser(
        "confirm-empty",
        help="start a new etcd cluster although some members are off",
        description="Let the waiting etcd members start a new cluster without the members NAME. These members join "
        "later. Name only machines that never had data of this cluster, such as machines that were never switched on. "
        "If one of them has the cluster's data, the new cluster starts without that data.",
    )
    confirmed.add_argument("names", metavar="NAME", nargs="+", help="an etcd member that is off and never had data")
    commands.add_parser("repair-etcd", help="make room in etcd's database, so that etcd accepts writes again")
    # Called by systemd timers, and therefore not listed by --help.
    commands.add_parser("tend-etcd")
    commands.add_parser("warn")
    return parser


def _status(system: System, *, as_json: bool) -> int:
    state = status.gather(system)
    if as_json:
        print(state.json(), flush=True)
    else:
        print(*report.lines(state, colour=report.may_colour()), sep="\n", flush=True)
    return HEALTHY if state.healthy else UNHEALTHY


def _diagnose(system: System, output: Path | None) -> int:
    from . import diagnose

    try:
        diagnosis = diagnose.write(system, output)
    except OSError as error:
        return _fail(f"cannot write the archive: {error.strerror}: {error.filename}", UNHEALTHY)
    print(diagnosis.path, flush=True)
    if diagnosis.missing:
        more = "" if os.geteuid() == 0 else ". For a complete one: sudo nodebake diagnose"
        print(f"the archive is incomplete: about.txt in it lists what is missing{more}", file=sys.stderr)
    return HEALTHY


def _confirm_empty(system: System, names: Sequence[str]) -> int:
    environment = node.environment(system)
    if "INITIAL_CLUSTER" not in environment:
        return _fail("this machine has no etcd member: run this command on a machine that has one", USAGE)
    from .member.confirm import refusal

    try:
        refused = refusal(environment, names)
    except PermissionError:
        refused = f"you are not root. Use: sudo nodebake confirm-empty {' '.join(names)}"
    if refused:
        return _fail(f"cannot start the etcd cluster without {', '.join(names)}: {refused}", UNHEALTHY)
    print(
        f"The etcd cluster starts without {', '.join(names)}. Members that are off join when they are on.", flush=True
    )
    return HEALTHY


def _warn(system: System) -> int:
    now = datetime.now(UTC)
    state = status.gather(system, now)
    lines = warn.warnings(state)
    for line in lines:
        print(f"{_WARNING}{line}", flush=True)
    try:
        warn.set_condition(system, state.machine.node, lines, now)
    except (OSError, Refused) as error:
        return _fail(f"cannot write the condition {warn.CONDITION} of this Node: {error}", UNHEALTHY)
    return HEALTHY


def _etcd(system: System, *, repair: bool) -> int:
    try:
        cluster = etcd.Etcd(system)
    except PermissionError:
        return _fail(f"cannot read etcd's key: you are not root. Use: {endpoints.REPAIR_ETCD}", USAGE)
    except FileNotFoundError:
        return _fail("this machine has no etcd member: run this command on a machine that has one", USAGE)
    if not repair:
        etcd.tend(cluster, lambda text: print(f"{_WARNING}{text}", flush=True))
        return HEALTHY
    try:
        etcd.repair(cluster, lambda text: print(text, flush=True))
    except etcd.EtcdError as error:
        return _fail(str(error), UNHEALTHY)
    return HEALTHY


def _apply(folder: Path) -> int:
    if not folder.is_dir():
        return _fail(f"cannot read {folder}: no such directory", USAGE)
    return _change([FIRST_BOOT, "install", "--medium", str(folder.absolute())], "Applying the artifact")


def _change(program: Sequence[str], title: str) -> int:
    try:
        if code := apply.run_in_unit(System(), program, title):
            return code
    except apply.NotStarted as error:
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
