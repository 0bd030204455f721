"""The command `nodebake restore namespace`."""

from __future__ import annotations

import re
from collections.abc import Sequence

from nodebake.protocol.errors import UsageError

from ..host.system import System
from .requirements import local_content_service


def restore(
    name: str, point: str, without: Sequence[str], *, keep_data: bool, cancel: bool, dry_run: bool, yes: bool
) -> None:
    """Restore a namespace, or give up its restore. The parser's help describes the options."""
    if not re.fullmatch("[a-z0-9][a-z0-9-]{0,62}", name):
        raise UsageError("the namespace's name is missing or invalid", "Write: restore namespace NAME")
    local_content_service()
    from ..restore.application import main, plan  # needs `cryptography`, which only control planes have

    run = main.cancel if cancel else main.restore
    run(System(), plan.Options(name, point, keep_data, without, dry_run, yes))
