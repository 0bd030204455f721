"""The commands of `nodebake` that bring something into the whole cluster: update and images."""

from __future__ import annotations

import argparse
import json
import signal
import sys
from pathlib import Path
from typing import Any

from ..content.client import Client, local
from ..etcd.client import EtcdError
from ..kube.client import ApiError
from ..protocol.errors import UpdateError, UsageError
from ..update import progress
from .etcd import Say

ERRORS = (UpdateError, EtcdError, ApiError, OSError)


def add_to(commands: Any) -> None:
    """Add the commands to argparse's subparsers, like etcd_commands.add_to()."""
    update = commands.add_parser("update", help="update the whole cluster from one file, or show the progress")
    update.set_defaults(task="update the cluster", run=_update)
    add = update.add_argument
    add("file", nargs="?", metavar="FILE|DEVICE|pause|continue|back", help="a file of `doit update`, or what to do")
    add("--dry-run", action="store_true", help="distribute and check, but switch no machine")
    add("--yes", action="store_true", help="start without asking")
    add("--wave", type=_positive, default=10, metavar="PERCENT", help="workers that switch together (default: 10)")
    add("--timeout", type=_positive, default=600, metavar="SECONDS", help="for a machine to recover (default: 600)")
    add("--json", action="store_true", help="print the progress as JSON")
    images = commands.add_parser("images", help="list, add or remove container images that all nodes can pull")
    images.set_defaults(task="use the cluster's images", run=_images)
    actions = images.add_subparsers(dest="action", metavar="ACTION")
    actions.add_parser("add", help="add the images of archives").add_argument("words", nargs="+", metavar="FILE")
    actions.add_parser("remove", help="remove images").add_argument("words", nargs="+", metavar="NAME:TAG")


def _positive(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError("must be a whole number above 0")
    return int(text)


def _update(options: argparse.Namespace, say: Say) -> bool:
    if options.file is None:
        orders = progress.seen()
        say(json.dumps(progress.document(orders), indent=1) if options.json else "\n".join(progress.lines(orders)))
        return True
    if options.dry_run and options.file in ("pause", "continue", "back"):
        raise UsageError(f"{options.file} has no dry run. Leave out --dry-run")
    content = _content()
    from ..update import command  # needs the package cryptography, which only control planes have

    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):  # withdraw an update that has not started
        signal.signal(number, lambda number, frame: sys.exit(128 + number))
    return command.run(options, content, say)


def _images(options: argparse.Namespace, say: Say) -> bool:
    from ..content import images

    content = _content()
    if options.action is None:
        images.show(content, say)
    for word in getattr(options, "words", ()):
        if options.action == "add":
            images.add(content, Path(word), say)
        else:
            images.remove(content, word)
            say(f"removed {word}. Nodes keep their copies while pods use them")
    return True


def _content() -> Client:
    try:
        return local()
    except PermissionError:
        raise UsageError("you are not root. Run the same command with sudo") from None
    except FileNotFoundError:
        raise UsageError("this machine is not a control plane. Run this command on one") from None
