"""Ask for the backup target at the console, because an ISO may predate the target or its key."""

from __future__ import annotations

import getpass
import re
import sys

from nodebake.protocol import paths
from nodebake.protocol.backups import rclone
from nodebake.protocol.errors import UsageError

from ..host import question
from ..host.files import write_atomic
from ..host.system import System


def ask(system: System, location: str) -> None:
    """Keep a target in memory, where it overrides that of the node files. Without a location, ask for that too."""
    location = location or question.ask("Mount point of the backup target, or URL of its bucket: ")
    if location.startswith("/"):
        text = rclone.configuration(location)
    elif re.fullmatch(r"https?://[^/@\s]+/\S+", location):
        user = question.ask("Access key ID: ")
        prompt = "Secret access key: "
        password = getpass.getpass(prompt) if sys.stdin.isatty() else question.ask(prompt)
        text = rclone.configuration(location, question.ask("Region [us-east-1]: ") or "us-east-1", (user, password))
    else:
        raise UsageError(
            "cannot use the backup target: it is neither an absolute path nor the URL of a bucket without a login",
            "Write it as in the cluster file, such as /mnt/backups or https://s3.example.internal/backups",
        )
    write_atomic(system.path(paths.TYPED_BACKUP_TARGET), text, mode=0o600)
