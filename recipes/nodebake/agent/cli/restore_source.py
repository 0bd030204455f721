"""Choose the data that `nodebake restore` brings into a claim: a copy at the backup target, or set-aside data."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError

from ..host.log import printable
from ..host.system import System
from ..kube.client import Api
from ..volumes import catalog, recall, repository
from ..volumes.directory import EXISTING
from ..volumes.recall import Kept
from ..volumes.repository import Copy
from ..volumes.restore import PAGE, VolumeState, label_of
from ..volumes.set_aside import BEFORE, DELETED
from ..volumes.survey import Record
from ..volumes.swap import REPLACED

log = logging.getLogger(__name__)


def is_on_a_node(copy_id: str) -> bool:
    """Return whether the value of --copy names data on a node, and not at the backup target."""
    return copy_id.startswith((DELETED, REPLACED, BEFORE, EXISTING))


def on_nodes(system: System, api: Api, name: str, copy_id: str, state: VolumeState | None) -> Kept | str | None:
    """Return the data on a node that a restore uses, or None if it uses the backup target.

    Args:
        system: This control plane.
        api: A client with all permissions.
        name: NAMESPACE/CLAIM of the claim that had the data.
        copy_id: The value of --copy, or "".
        state: The volume that gets the data, or None if its claim is missing or not bound.

    Raises:
        AgentError: The named data does not exist, or the operator has to choose.
    """
    if state and state.restored not in ("", label_of(None)) and copy_id in ("", state.restored):
        return state.restored
    own = state.replaced if state else []
    if copy_id == EXISTING or copy_id in own:
        return copy_id
    if copy_id and not is_on_a_node(copy_id):
        return None
    found, doubts = recall.find(api, name)
    if copy_id:
        return _named(found, copy_id, own, doubts)
    deleted: dict[str, Kept | str] = {entry: entry for entry in own if entry.startswith(DELETED)}
    choices = {entry: f"{entry}, which an interrupted restore has taken" for entry in deleted}
    for kept in found:
        if kept.entry.is_deleted:
            deleted[kept.entry.name] = kept
            choices[kept.entry.name] = f"the data of a deleted claim: {kept.describe()}"
    if not deleted and not doubts:
        return None
    if system.exists(paths.BACKUP_TARGET):
        try:
            with catalog.opened(system) as contents:
                doubts += contents.problems
            choices |= {copy.id: f"the copy {copy.describe()}" for copy in _last_of_each_claim(contents, name)}
        except AgentError as error:
            doubts.append(error.problem)
    if len(choices) == 1 and not doubts:
        return next(iter(deleted.values()))
    lines = [*doubts, *(f"For {text}, add: --copy {option}" for option, text in choices.items())]
    raise AgentError(f"only you can choose the data for {name}", "\n  ".join(["Nothing was changed.", *lines]))


@contextmanager
def at_target(system: System, api: Api | None, name: str, copy_id: str) -> Iterator[Copy]:
    """Yield the copy of NAMESPACE/CLAIM that a restore uses. It can be read until the block ends.

    Args:
        system: This control plane.
        api: A client that can read which other disks the cluster has used, or None.
        name: NAMESPACE/CLAIM.
        copy_id: The value of --copy, or "".
    """
    if not system.exists(paths.BACKUP_TARGET):
        problem = f"this cluster has no backup target, and no node reports data of a deleted claim {name}"
        raise AgentError(problem, _without_data(name))
    with catalog.opened(system) as found:
        yield _choose_copy(found, name, copy_id, Record.read(api).targets if api else {})


def _named(found: Sequence[Kept], copy_id: str, own: Sequence[str], doubts: Sequence[str]) -> Kept:
    matches = [kept for kept in found if kept.entry.name == copy_id]
    if len(matches) == 1:
        return matches[0]
    if matches:
        places = ", ".join(kept.node for kept in matches)
        raise AgentError(f"{copy_id} exists more than once, on {places}", f"Read {PAGE}")
    names = ", ".join(sorted({*own, *(kept.entry.name for kept in found)})) or "no set-aside data"
    raise AgentError(f"the claim has no {printable(copy_id)}", "\n  ".join([f"It has: {names}", *doubts]))


def _last_of_each_claim(contents: catalog.Catalog, name: str) -> list[Copy]:
    uids = dict.fromkeys(copy.uid for copy in contents.copies if copy.name == name)
    series = ([copy for copy in contents.copies if copy.uid == uid] for uid in uids)
    return list(filter(None, (repository.last_good(copies, name) for copies in series)))


def _without_data(name: str) -> str:
    return f"Read {PAGE}. To continue without the data, run: kubectl nodebake restore {name} --empty"


def _choose_copy(found: catalog.Catalog, name: str, copy_id: str, targets: Mapping[str, float]) -> Copy:
    for problem in found.problems:
        log.warning("WARNING: %s", problem)
    copies = [copy for copy in found.copies if copy_id in ("", copy.id)]
    if copy := repository.last_good(copies, name):
        if not copy_id and (objection := found.objection(copy, targets)):
            raise objection
        return copy
    problem = f"{name} has no readable copy {copy_id}".strip()
    raise AgentError(problem, f"See `kubectl nodebake backup list`. {_without_data(name)}")
