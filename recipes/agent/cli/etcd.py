"""The commands of `nodebake` that work on etcd."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ..etcd import backups
from ..etcd import client as etcd
from ..etcd.maintenance import maintain, repair
from ..host import identity
from ..host.system import System
from ..protocol.errors import UsageError
from ..status import node_condition

Say = Callable[[str], None]


def add_to(commands: Any) -> None:
    """Add the commands to argparse's subparsers. Each sets the options `run`, and `task` for error messages."""

    def add(name: str, task: str, **texts: str) -> Any:
        parser = commands.add_parser(name, **texts)
        parser.set_defaults(task=task, run=_run)
        return parser

    add("backup", "back up etcd", help=f"write an encrypted backup of etcd to {backups.FOLDER}")
    restore = add("restore", "restore the backup", help="return the whole cluster to a backup of etcd")
    restore.add_argument("file", metavar="FILE", type=Path, help="a file of `nodebake backup`")
    restore.add_argument("--replace", action="store_true", help="also if etcd works; all later changes are lost")
    add(
        "confirm-empty",
        "start etcd without these members",
        help="start etcd although some members are off",
        description="Let etcd start without the members NAME, which join later. Name only machines that are off and "
        "have no data of this cluster: they were never switched on, or their disks are lost.",
    ).add_argument("names", metavar="NAME", nargs="+", help="an etcd member that is off and has no data")
    add(
        "confirm-new",
        "start an empty cluster",
        help="start an empty cluster instead of restoring a backup",
        description="Let etcd start without data, although the cluster has run before. Nodes then end all their pods.",
    ).add_argument("names", metavar="NAME", nargs="*", help="an etcd member that is off and has no data")
    add("repair-etcd", "make room", help="make room in etcd's database, so that etcd accepts writes again")
    add("tend-etcd", "check the database")  # for a timer, and therefore not listed by --help


def _run(options: argparse.Namespace, say: Say) -> bool:
    """Run one of the commands. Raises UsageError, EtcdError or OSError."""
    from ..etcd.member import confirm, restore

    command = options.command
    environment = identity.environment(System())
    try:
        Path(backups.KEY if command == "backup" else etcd.PEER.key).open("rb").close()
    except PermissionError:
        raise UsageError("you are not root. Run the same command with sudo") from None
    except FileNotFoundError:
        raise UsageError("this machine has no etcd member. Run this command on a machine that has one") from None
    if command == "backup":
        say(f"Wrote {backups.create(environment, say)}. Copy it to a place outside of the cluster.")
    elif command == "restore":
        restore.restore(environment["NODE_NAME"], options.file, say, replace=options.replace)
    elif command == "repair-etcd":
        repair(etcd.Etcd(etcd.CLIENT), say)
    elif command == "tend-etcd":
        maintain(etcd.Etcd(etcd.CLIENT), lambda text: say(f"{node_condition.PRIORITY}{text}"))
    elif reason := confirm.refusal(environment["NODE_NAME"], options.names, is_new=command == "confirm-new"):
        raise etcd.EtcdError(reason)
    else:
        say(f"The etcd cluster starts without {', '.join(options.names) or 'data'}. To follow it: nodebake status")
    return True
