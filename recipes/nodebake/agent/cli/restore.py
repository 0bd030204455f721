"""The command `nodebake restore`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from nodebake.protocol.errors import UsageError

from ..host.system import System
from . import restore_machine, restore_namespace
from .requirements import local_content_service
from .update import exit_on_signals


def restore(
    subject: str,
    name: str,
    target: str,
    absent: Sequence[str],
    copy_id: str,
    other_name: str,
    output: Path | None,
    *,
    empty: bool,
    keep_data: bool,
    dry_run: bool,
    yes: bool,
    cancel: bool,
) -> None:
    """Restore the site, a machine, a namespace or a claim. The parser's help describes the options."""
    if cancel and (subject in ("site", "machine") or other_name or output):
        raise UsageError(
            "--cancel is only for a claim or a namespace", "Run: kubectl nodebake restore NAMESPACE/CLAIM --cancel"
        )
    if subject == "namespace":
        if target or empty or other_name or output:
            remedy = "Remove the option"
            raise UsageError("`nodebake restore namespace` has no --target, --empty, --as or --output", remedy)
        exit_on_signals()
        restore_namespace.restore(name, copy_id, absent, keep_data=keep_data, cancel=cancel, dry_run=dry_run, yes=yes)
        return
    if subject == "machine":
        if target or keep_data or other_name or output:
            remedy = "Remove the option"
            raise UsageError("`nodebake restore machine` has no --target, --keep-data, --as or --output", remedy)
        exit_on_signals()
        restore_machine.restore(name, copy_id, absent, empty=empty, dry_run=dry_run, yes=yes)
        return
    if name or keep_data:
        raise UsageError("a second name and --keep-data are only for a namespace", "Write: restore namespace NAME")
    if subject != "site":
        if target or absent:
            raise UsageError("the restore of a claim has no --target or --without", "Remove the option")
        local_content_service()
        from . import restore_claim  # needs `cryptography`, which only control planes have

        exit_on_signals()
        if cancel:
            restore_claim.cancel(subject, dry_run=dry_run, yes=yes)
        else:
            restore_claim.restore(subject, copy_id, other_name, output, empty=empty, dry_run=dry_run, yes=yes)
        return
    if empty or other_name or output:
        raise UsageError("`nodebake restore site` has no --empty, --as or --output", "Remove the option")
    local_content_service()
    from ..restore import site  # needs `cryptography`, which only control planes have

    exit_on_signals()
    site.restore(System(), site.Options(target, copy_id, absent, dry_run, yes))
