"""The command `nodebake restore`."""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.claims import Kind
from nodebake.protocol.errors import AgentError, UsageError
from nodebake.protocol.types import Json

from ..host import files
from ..host.log import printable
from ..host.system import System
from ..kube.client import Api, get_object
from ..update.command.control import ask
from ..volumes import delivery, node, recall, repository, tree
from ..volumes import restore as volumes
from ..volumes.directory import EXISTING
from ..volumes.recall import Kept
from ..volumes.repository import Copy
from ..volumes.restore import Source, VolumeState
from . import restore_source
from .requirements import local_content_service
from .update import exit_on_signals

log = logging.getLogger(__name__)

_NAME = "[a-z0-9][a-z0-9.-]*"


def restore(
    subject: str,
    target: str,
    absent: Sequence[str],
    copy_id: str,
    other_name: str,
    output: Path | None,
    *,
    empty: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    """Restore the site or a claim. The parser's help describes the options."""
    if subject != "site":
        if target or absent:
            raise UsageError("only `nodebake restore site` accepts --target and --without", "Remove the option")
        _restore_claim(subject, copy_id, other_name, output, empty=empty, dry_run=dry_run, yes=yes)
        return
    if empty or other_name or output:
        raise UsageError("`nodebake restore site` has no --empty, --as or --output", "Remove the option")
    local_content_service()
    from ..restore import site  # needs `cryptography`, which only control planes have

    exit_on_signals()
    site.restore(System(), site.Options(target, copy_id, absent, dry_run, yes))


def _restore_claim(
    subject: str, copy_id: str, other_name: str, output: Path | None, *, empty: bool, dry_run: bool, yes: bool
) -> None:
    if not re.fullmatch(f"{_NAME}/{_NAME}", subject) or not re.fullmatch(f"({_NAME})?", other_name):
        raise UsageError("the claim's name is invalid", "Write NAMESPACE/CLAIM, and only CLAIM after --as")
    if (empty or copy_id == EXISTING) and other_name:
        raise UsageError("--as needs a copy, or data that was set aside", "Remove the option")
    if (empty or restore_source.is_on_a_node(copy_id)) and output:
        raise UsageError("--output needs a copy from the backup target", "Remove the option")
    local_content_service()
    from ..kube import masters  # these modules need `cryptography`, which only control planes have
    from ..volumes import save

    system = System()
    if output:
        with restore_source.at_target(system, None, subject, copy_id) as (copy, _):
            _write_archive(copy, output, dry_run=dry_run)
        return
    name = f"{subject.partition('/')[0]}/{other_name}" if other_name else subject
    with masters.connect(system, "nodebake:restore") as api, ExitStack() as stack:
        claim = get_object(api, volumes.claim_path(name))
        state = volumes.inspect(api, claim) if volumes.is_bound(claim) else None
        source: Source = None if empty else restore_source.on_nodes(system, api, subject, copy_id, state)
        needs_copy = source is not None and system.exists(paths.BACKUP_TARGET)
        if source is None and not empty:
            source, found = stack.enter_context(restore_source.at_target(system, api, subject, copy_id))
            needs_copy = repository.last_good(found.copies, name) not in (None, source)
        if not claim and not other_name and not isinstance(source, Kept):
            remedy = "Create the claim first"
            if isinstance(source, Copy):
                remedy += f", or let this command create it: add --as {name.partition('/')[2]}"
            raise AgentError(f"the claim {name} does not exist", remedy)
        plan = _plan(api, name, claim, state, source)
        print(f"Plan for the claim {name}", *(f"  {line}" for line in plan), sep="\n")
        if dry_run:
            return
        if not yes and ask("Continue? [y/N] ") not in ("y", "yes"):
            raise AgentError("the plan was not confirmed", "Run the command again, and answer y or add --yes")
        if not claim:
            claim = _create_claim(api, name, _size_of(source))
        if not volumes.is_bound(claim):
            if isinstance(source, Kept):
                recall.attract(api, claim, source)
            claim = volumes.bind(api, claim, source.node if isinstance(source, Copy | Kept) else "")
        report = volumes.replace(api, claim, source)
    print(f"The claim {name} is {'empty' if empty else 'restored'}.", *report, sep="\n")
    if needs_copy:
        _copy_again(system, name)
    elif isinstance(source, Copy):  # a scheduled run, as after a rollback, may have copied the replaced data meanwhile
        save.make_due(system, name)
    print("Its pods can start.")


def _copy_again(system: System, name: str) -> None:
    """Make the restored data the claim's newest copy. The restore has succeeded, so a failure is only a warning."""
    from ..volumes import save

    print("Copying the claim, so that a later restore does not choose the replaced data. You can interrupt this.")
    for outcome in save.save_restored(system, name):
        print(printable(outcome.describe(), 2000))
        if outcome.problem and outcome.name == name:
            log.warning("WARNING: when the application works, run: kubectl nodebake backup volumes %s", name)


def _plan(api: Api, name: str, claim: Json, state: VolumeState | None, source: Source) -> list[str]:
    """Return the plan. Raise AgentError if it cannot work."""
    lines = [f"new data: {source or 'none. The volume becomes EMPTY'}"]
    if isinstance(source, Kept):
        node.require_ready(api, source.node)
        lines = [f"new data: {source.describe()}"]
    if isinstance(source, Copy):
        lines = [f"new data: the copy {source.describe()}, {source.size / 1e6:.0f} MB"]
        if not source.is_consistent:
            cause = "" if source.kind == Kind.LIVE_FILES else f" ({source.doubt})"
            lines.append(f"warning: this copy is not consistent{cause}. A database in it may be corrupt")
    if isinstance(source, Copy | Kept) and source.directory:
        lines.append(f"replaces only the directory {printable(source.directory)} in the volume")
    if not claim and not get_object(api, _namespace_path(name)):
        lines.append("namespace: a new one, without the labels and the objects that it had")
    if state is None:
        if isinstance(source, str):
            raise AgentError("the claim has no volume", "Choose a copy from `kubectl nodebake backup list`")
        origin = "" if claim else ", for a new claim of the default StorageClass"
        return [*lines, f"volume: a new one, preferably on the data's node{origin}"]
    volumes.require_stopped(api, state.pods)
    if source == EXISTING and state.is_inherited:
        return [
            f"pods get the data that an earlier installation has left in {state.volume.path} on {state.volume.node}"
        ]
    if isinstance(source, str) and source not in state.replaced:
        raise AgentError(f"the volume has no {source}", f"It has: {', '.join(state.replaced) or 'no replaced data'}")
    is_moved = isinstance(source, Kept) and source.can_move_to(state.volume)
    if not is_moved and (missing_bytes := _size_of(source) - state.usable_bytes) > 0:
        remedy = f"Free {missing_bytes / 1e6 + 1:.0f} MB there. The replaced data stays on the disk"
        raise AgentError(f"the disk of {state.volume.path} on {state.volume.node} is too full", remedy)
    lines.append(f"volume: {state.volume.path} on {state.volume.node}")
    is_gone = state.is_lost and not state.is_inherited
    lines.append("old data: gone. Any remains are set aside" if is_gone else "old data: set aside on that node")
    return lines + [f"set aside earlier: {entry}" for entry in state.replaced]


def _size_of(source: Source) -> int:
    """Return the bytes that a transfer of the new data needs, as far as they are known."""
    if isinstance(source, Kept):
        return source.entry.size or 0
    return source.size if isinstance(source, Copy) else 0


def _namespace_path(name: str) -> str:
    return f"/api/v1/namespaces/{name.partition('/')[0]}"


def _create_claim(api: Api, name: str, size: int) -> Json:
    if not get_object(api, _namespace_path(name)):
        api.call("POST", "/api/v1/namespaces", {"metadata": {"name": name.partition("/")[0]}})
    collection, _, claim = volumes.claim_path(name).rpartition("/")
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": f"{(size >> 30) + 1}Gi"}}}
    return dict(api.call("POST", collection, {"metadata": {"name": claim}, "spec": spec}))


def _write_archive(copy: Copy, output: Path, *, dry_run: bool) -> None:
    if output.exists():
        raise UsageError(f"{output} exists", "Choose another file")
    if copy.size > tree.usable_bytes(output.parent):
        raise AgentError(f"the disk has no room for {copy.size / 1e6:.0f} MB", "Log in, and write to a larger disk")
    print(f"The copy {copy.describe()}, belongs in the volume's directory /{printable(copy.directory)}")
    if dry_run:
        return
    partial = files.temporary(output)
    files.remove(partial)
    try:
        partial.touch(mode=0o600, exist_ok=False)
        with partial.open("wb") as file:
            file.writelines(delivery.chunks_of(copy))
        files.rename_durably(partial, output)
    finally:
        files.remove(partial)
    print(f"Wrote the tar archive {output}. It is not encrypted")
