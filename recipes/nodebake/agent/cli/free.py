"""The command `nodebake free`. It needs no API server and no pod, so it also works on a full disk."""

from __future__ import annotations

from collections.abc import Sequence

from nodebake.protocol.errors import AgentError, UsageError
from nodebake.protocol.tables import table

from ..host.identity import identity
from ..host.log import printable
from ..host.question import confirm
from ..host.system import System
from ..volume_service import set_aside_expiry
from ..volumes import set_aside
from ..volumes.set_aside import Entry
from ..volumes.set_aside_list import describe_size
from .requirements import require_root

_ELSEWHERE = "`kubectl nodebake status --cluster` names the machines that have set-aside data"


def free(names: Sequence[str], *, dry_run: bool, yes: bool) -> None:
    """List this machine's set-aside data, or the named part of it, and delete that data after a confirmation."""
    require_root()
    system = System()
    node = identity(system).node
    entries = set_aside_expiry.entries(system)
    for name in names:
        if not any(name in _names_of(entry) for entry in entries):
            remedy = f"Run the command without a name to see the list. {_ELSEWHERE}"
            raise UsageError(f"{node} has no set-aside data named {printable(name)}", remedy)
    chosen = [entry for entry in entries if not names or _names_of(entry).intersection(names)]
    if not chosen:
        print(f"{node} has no set-aside data.\n{_ELSEWHERE}.")
        return
    print(f"Set aside on {node}", table([("OF", "NAME", "SIZE", "EXPIRES"), *map(_row, chosen)], indent=2), sep="\n")
    if dry_run:
        return
    print("This data may be the only copy. To delete only a part, add its claim or its name.")
    if not confirm("Delete all of the above for good?", yes=yes):
        raise AgentError("the deletion was not confirmed", "Nothing was deleted. Answer y, or add: --yes")
    for entry in chosen:
        set_aside.free(system, entry)
        print(f"Deleted {entry.name} of {entry.claim or entry.volume}")


def _names_of(entry: Entry) -> set[str]:
    return {entry.claim or entry.volume, entry.name}


def _row(entry: Entry) -> tuple[str, ...]:
    term = "never" if entry.rollback_generation is None else "when its update can no longer be rolled back"
    if entry.days_left is not None:
        term = f"in {entry.days_left} days" if entry.days_left > 1 else "within a day"
    return entry.claim or entry.volume, entry.name, describe_size(entry.size), term
