"""The command `nodebake restore machine`."""

from __future__ import annotations

import re
from collections.abc import Sequence

from nodebake.protocol.errors import UsageError

from ..host.system import System
from .requirements import local_content_service


def restore(name: str, copy_ids: str, without: Sequence[str], *, empty: bool, dry_run: bool, yes: bool) -> None:
    """Restore a machine's claims. The parser's help describes the options."""
    if not re.fullmatch("[a-z0-9][a-z0-9.-]{0,252}", name):
        raise UsageError("the machine's name is missing or invalid", "Write: restore machine NAME")
    local_content_service()
    from ..restore.machine import main, plan  # needs `cryptography`, which only control planes have

    main.restore(System(), plan.Options(name, copy_ids.replace(",", " ").split(), without, empty, dry_run, yes))
