"""Choose the data that a restore brings back, and apply the guards. All five kinds of restores do that here.

A restore gets its data from for_claim(), for_namespace(), for_machine(), for_site() or for_rollback(). These refuse to
guess if newer data may exist. Then check() looks for what would make the restore fail, and require_trust() asks about
retired keys. require_one_instant() asks before claims get data from different times. Pods stop only afterwards. No
guard stops a rollback itself, because it comes here only for the data. It replaces the running update, so
for_rollback() checks only the room.

All names of claims are NAMESPACE/CLAIM. The functions raise Refusal, other AgentErrors, or OSError.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.backups.claims import Method
from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes.workloads import custom_owner
from nodebake.protocol.updates.rollout import WORKING_STATES

from ..backup_store import catalog, series
from ..backup_store.bound_claims import Claim
from ..backup_store.catalog import Catalog
from ..backup_store.index import Contents, Instant
from ..backup_store.repository import Copy, last_good
from ..backup_store.target_status import TargetStatus
from ..controller import stored_approvals
from ..controller.charts import managed_releases
from ..host.log import abbreviate, printable
from ..host.question import confirm
from ..host.system import System
from ..kube.client import Api, get_object
from ..volumes.directory import EXISTING
from ..volumes.set_aside import BEFORE, DELETED
from ..volumes.swap import REPLACED
from . import namespace_restores, restore, set_aside_data
from .hold_owner import Owner
from .restore import PAGE, Source, VolumeState
from .set_aside_data import Kept

log = logging.getLogger(__name__)

TIME_WARNINGS = {
    Instant.SEVERAL: "the claims' data is NOT FROM ONE INSTANT, so it may not fit together",
    Instant.COMMANDS: "the claims' data is not from one instant, because backup commands have copied a part of it",
    Instant.UNKNOWN: "the claims' data may not be from one instant, because Nodebake 0.5 or earlier has listed it",
}


class Refusal(AgentError):
    """Only the operator can choose the data, or a guard stops the restore."""


class Choice(NamedTuple):
    """The data for a claim. `state` is None unless the claim has a local volume."""

    name: str
    source: Source
    state: VolumeState | None


@dataclass(frozen=True)
class SavedClaim:
    """A claim in the backup of a namespace.

    Attributes:
        name: NAMESPACE/CLAIM.
        copy: Its copy in the chosen restore point, or None.
        newest: The newest consistent copy of its series, or None.
        is_local: Its volume was local.
        is_opted_out: Its annotation leaves it out of the backup.
        wants_newest: It gets its newest data, and not that of the restore point.
    """

    name: str
    copy: Copy | None
    newest: Copy | None
    is_local: bool
    is_opted_out: bool
    wants_newest: bool


@dataclass
class Remains:
    """The data of a saved claim that the nodes still have.

    Attributes:
        state: The local volume of the present claim, or None.
        is_in_place: The present claim, or the retained volume, has the newest data of the restore point's series.
        deleted: The newest set-aside data of that series, or None.
        candidates: The set-aside data of all deleted claims with this name.
        remarks: Lines about nodes that cannot be asked.
        is_certain: No node has newer data than is known here.
    """

    state: VolumeState | None = None
    is_in_place: bool = False
    deleted: Kept | str | None = None
    candidates: list[Kept] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)
    is_certain: bool = True


class LostClaim(NamedTuple):
    """A claim whose machine is dead, or has lost its data.

    Attributes:
        claim: The claim.
        state: Its volume, or None if the machine is dead.
        member: Describes another member of the claim's owner that still has its data, or is "".
        rebuild: The command that deletes the claim and its pods, so that the owner creates a new member.
    """

    claim: Claim
    state: VolumeState | None
    member: str
    rebuild: str


class BeforeUpdate(NamedTuple):
    """The data that an update has kept of a claim.

    Attributes:
        claim: The claim.
        clone: The clone if it still exists, or None.
        copy_id: The ID of the copy, or "".
        time: The time of the data, in seconds since 1970.
        machine: The only control plane that could reach the copy, or "".
    """

    claim: Claim
    clone: Kept | None
    copy_id: str
    time: float
    machine: str


def for_claim(system: System, api: Api, name: str, copy_id: str, state: VolumeState | None, stack: ExitStack) -> Source:
    """Return the data for `nodebake restore NAMESPACE/CLAIM`.

    Args:
        system: This control plane.
        api: A client with all permissions.
        name: The claim that had the data.
        copy_id: The value of --copy, or "".
        state: The volume that gets the data, or None if its claim is missing or not bound.
        stack: Keeps the backup target attached, if the data is a copy.
    """
    source = _on_nodes(system, api, name, copy_id, state) or at_target(
        system, TargetStatus.read(api), name, copy_id, stack
    )
    if state and not copy_id and state.restored != restore.label_of(source):
        _require_no_peers(api, name, state, source)
    return source


def is_on_a_node(copy_id: str) -> bool:
    """Return whether the value of --copy names data on a node, and not at the backup target."""
    return copy_id.startswith((DELETED, REPLACED, BEFORE, EXISTING))


def at_target(system: System, status: TargetStatus, name: str, copy_id: str, stack: ExitStack) -> Copy:
    """Return a claim's copy. See for_claim()."""
    without_data = f"Read {PAGE}. To continue without the data, run: kubectl nodebake restore {name} --empty"
    if not system.exists(paths.BACKUP_TARGET):
        problem = f"this cluster has no backup target, and no node reports data of a deleted claim {name}"
        raise Refusal(problem, without_data)
    found = stack.enter_context(catalog.opened(system))
    for problem in found.problems:
        log.warning("WARNING: %s", problem)
    copy = last_good([copy for copy in found.copies if copy_id in ("", copy.id)], name)
    if copy is None:
        problem = f"{name} has no readable copy {copy_id}".strip()
        if disk := _other_disk(status, found.target, 0):
            problem += f" here. It may be on {disk}"
        raise Refusal(problem, f"See `kubectl nodebake backup list`. {without_data}")
    if not copy_id and (refusal := objection(found, copy, status)):
        raise refusal
    return copy


def for_namespace(claim: SavedClaim, remains: Remains) -> Copy | None:
    """Return the copy for a claim of `restore namespace`, or None if the claim uses what remains, or stays empty."""
    without = f"To go on without this claim's data, add: --without {claim.name}"
    has_remains = remains.is_in_place or remains.deleted
    if not claim.wants_newest:
        if claim.copy and claim.is_local:
            return claim.copy
        problem = f"the restore point has no copy of {claim.name}"
        remedies = ["To use the newest data of all claims, add: --keep-data", without] if has_remains else [without]
        if claim.copy:
            problem = f"Nodebake cannot write to the volume of {claim.name}, which is not local"
            remedies.append(f"To get the copy {claim.copy.id} as an archive, read {PAGE}")
        raise Refusal(problem, "\n  ".join(["Nothing was changed.", *remedies]))
    if has_remains:
        return None
    if not remains.is_certain:
        remedy = "\n  ".join(["Nothing was changed.", *remains.remarks, without])
        raise Refusal(f"the newest data of {claim.name} may be on a machine that does not answer", remedy)
    if claim.newest and claim.is_local:
        return claim.newest
    if claim.is_opted_out:
        return None
    raise Refusal(f"no node has the data of {claim.name}, and no copy can be restored", without)


def require_no_mix(copies: Sequence[Copy], kept: Sequence[str]) -> None:
    """Refuse to give some claims of a namespace a copy while the claims `kept` get their newer data.

    An operator may take the copy for the truth, and rewind the others. A node sets no empty volume aside, so an empty
    copy is no older than their data.
    """
    lost = [copy.name for copy in copies if not copy.is_empty]
    if lost and kept:
        without = " ".join(f"--without {name}" for name in lost)
        lines = [
            f"Nothing was changed. A copy would be older than the data of {abbreviate(kept)}.",
            f"To use that newest data, and go on without the lost data, add: {without}",
            "To give all claims their copies, and set the newer data aside, remove: --keep-data",
        ]
        raise Refusal(f"no node has the newest data of {abbreviate(lost)}", "\n  ".join(lines))


def instant_of(copies: Sequence[Copy], instants: Mapping[int, Instant]) -> Instant:
    """Return how the copies of one namespace are related in time. `instants` is Catalog.instants."""
    if len(copies) <= 1:
        return Instant.ONE
    # Version 0.4.0 has counted its runs by itself, so the index may have the same number for another run.
    if len({(copy.run, copy.repository.is_of_claim) for copy in copies}) > 1:
        return Instant.SEVERAL
    return instants.get(copies[0].run, Instant.UNKNOWN) if copies[0].repository.is_of_claim else Instant.UNKNOWN


def require_one_instant(namespace: str, instant: Instant, remedy: str) -> None:
    """Ask before the claims of a namespace get data from different times. --yes does not answer this question.

    The other TIME_WARNINGS only precede the plan's own question, so that the scripts for version 0.5.0 keep working.
    """
    if instant == Instant.SEVERAL:
        print(f"In the namespace {namespace}, {TIME_WARNINGS[instant]}.")
        if not confirm("Restore it nevertheless?"):
            problem = f"the claims of {namespace} would have data from different times, and you have not accepted that"
            raise Refusal(problem, f"{remedy}. Or answer y. --yes is not enough")


def require_newest_point(contents: Contents, status: TargetStatus, time: float, option: str) -> None:
    """Refuse a default restore point if there may be a newer one. `option` says how the operator can name it."""
    if contents.problems or contents.unknown_keys:
        problem = "the newest restore point may be among those that cannot be read"
        raise Refusal(problem, f"`kubectl nodebake backup list` shows the cause. Or, {option}")
    if disk := _other_disk(status, contents.index.id, time):
        raise Refusal(f"the newest restore point may be on {disk}", f"Attach that disk. Or, {option}")


def for_site(api: Api, found: Catalog, claim: Claim, state: VolumeState, *, is_trusted: bool) -> Copy:
    """Return the copy for a claim of `restore site` whose data is gone. `is_trusted` is the result of are_trusted()."""
    command = f"sudo nodebake restore {claim.name}"
    _require_gone(api, claim, state, command)
    status = TargetStatus.read(api)
    copy = last_good(found.copies, claim.name)
    if copy is None:
        problem = "its data is gone, and it has no readable copy"
        if disk := _other_disk(status, found.target, 0):
            problem += f" here. It may be on {disk}"
        raise Refusal(problem, f"To go on with an empty volume, run: {command} --empty")
    if refusal := objection(found, copy, status):
        raise Refusal(refusal.problem, f"To see the choices, run: {command}")
    remedy = f"To restore the copy {copy.describe()}, run: {command} --copy {copy.id}"
    if not series.belongs_to(copy, claim.volume):  # another tenant's data, or a new claim's initial files
        raise Refusal("its newest copy is of another claim with this name", remedy)
    if copy.repository.is_retired and not is_trusted:
        raise Refusal("only a retired key opens its copy", remedy)
    return copy


def for_machine(
    api: Api, found: Catalog, lost: LostClaim, copy_ids: Collection[str], *, allows_empty: bool
) -> Copy | None:
    """Return the copy for a claim of `restore machine`, or None for an empty volume. `copy_ids` are from --copy."""
    claim = lost.claim
    if named := last_good([copy for copy in found.copies if copy.id in copy_ids], claim.name):
        return named
    if lost.state:
        _require_gone(api, claim, lost.state, f"kubectl nodebake restore {claim.name}")
    status = TargetStatus.read(api)
    copy = last_good(found.copies, claim.name)
    ways = [f"To restore the copy {copy.describe()}, add: --copy {copy.id}"] if copy else []
    if lost.member:
        problem = f"{lost.member} has newer data, and an old copy can harm a replicated database"
        ways.insert(0, f"If the members replicate their data, have a new one built: {lost.rebuild}")
    elif copy and series.belongs_to(copy, claim.volume) and claim.coverage.method != Method.OPTED_OUT:
        if refusal := objection(found, copy, status):
            raise refusal
        return copy
    else:
        problem = (
            "its newest copy is of another claim, or it has opted out since" if copy else "it has no readable copy"
        )
        if disk := _other_disk(status, found.target, copy.time.timestamp() if copy else 0):
            problem += f". A copy may be on {disk}"
        if custom_owner(claim.manifest):  # an operator would not fill an empty volume
            ways.append(f"To let its operator begin again without the data: {lost.rebuild}")
        elif allows_empty:
            return None
        else:
            ways.append("To give all such claims empty volumes, add: --empty")
    raise Refusal(
        problem, "\n  ".join(["You can wait for the machine's repair." if not lost.state else "Choose:", *ways])
    )


def for_rollback(
    system: System, api: Api, kept: Sequence[BeforeUpdate], stack: ExitStack
) -> tuple[list[Choice], dict[str, str]]:
    """Return the data for a rollback, and claim -> the reason for the claims that cannot get theirs.

    A clone returns by a rename. The backup target is asked only for the other claims, and `stack` keeps it attached.
    """
    choices = [Choice(data.claim.name, data.clone, None) for data in kept if data.clone]
    problems = {
        data.claim.name: "its clone is gone, and the backup target has no copy" for data in kept if not data.clone
    }
    needed = [data for data in kept if data.copy_id and not data.clone]
    try:
        found = stack.enter_context(catalog.opened(system)) if needed else Catalog()
    except AgentError as error:
        for data in needed:
            place = f". The backup disk was attached to {data.machine}" if data.machine else ""
            problems[data.claim.name] = error.problem + place
        return choices, problems
    for data in needed:
        name = data.claim.name
        copy = next((copy for copy in reversed(found.copies) if (copy.name, copy.id) == (name, data.copy_id)), None)
        if copy is None:
            problems[name] = f"the backup target has no readable copy {data.copy_id}"
            if disk := _other_disk(TargetStatus.read(api), found.target, data.time):
                problems[name] += f". It may be on {disk}"
        elif not copy.is_consistent:
            problems[name] = f"the copy {copy.id} is not consistent. To use it nevertheless, read {PAGE}"
        else:
            choices.append(Choice(name, copy, restore.inspect(api, data.claim.manifest)))
            del problems[name]
    return choices, problems | {name: str(refusal) for name, refusal in _without_room(choices).items()}


def objection(found: Catalog, copy: Copy, status: TargetStatus) -> Refusal | None:
    """Return why only the operator may choose this result of last_good(), or None."""
    if rivals := series.rivals(found.copies, copy.name):
        lines = ["A claim that was created again often has only a new, blank database."]
        lines.append(f"For the newest claim's copy {rivals[0].describe()}, add: --copy {rivals[0].id}")
        lines += [f"For an earlier claim's copy {old.describe()}, add: --copy {old.id}" for old in rivals[1:]]
        return Refusal(f"only you can choose among the claims that were named {copy.name}", "\n  ".join(lines))
    option = f"to restore the copy {copy.describe()}, add: --copy {copy.id}"
    if copy.repository in found.doubtful or (copy.is_empty and found.problems):
        problem = f"the newest copy of {copy.name} may be among those that cannot be read"
        return Refusal(problem, f"Remove the cause. Or, {option}")
    if disk := _other_disk(status, found.target, copy.time.timestamp()):
        return Refusal(f"the newest copy of {copy.name} may be on {disk}", f"Attach that disk. Or, {option}")
    if not copy.is_consistent:
        remedy = f"A database in it may be corrupt. Nevertheless, {option}"
        if good := last_good([other for other in found.copies if other.is_consistent], copy.name):
            remedy += f"\n  To restore the older copy {good.describe()}, add: --copy {good.id}"
        return Refusal(f"the newest copy of {copy.name} is not consistent", remedy)
    return None


def check(api: Api, owner: Owner, choices: Iterable[Choice]) -> None:
    """Refuse a restore while an update runs, or if a disk lacks the room for the data of all its claims."""
    require_no_update(api, owner)
    if refusals := _without_room(choices):
        raise next(iter(refusals.values()))


def require_no_update(api: Api, owner: Owner) -> None:
    """Refuse a restore while a rollout may run hooks and restart machines."""
    rollout = stored_approvals.rollout(api)
    is_running = rollout is not None and rollout.target is not None and rollout.is_running
    # A paused rollout may still wait for a machine, and that machine may wait for the data of a claim.
    if rollout and is_running and (rollout.state in WORKING_STATES or owner == Owner.NAMESPACE):
        raise Refusal(
            f"the {rollout.title} is running",
            "Wait until it has finished, or pause it: kubectl nodebake update pause. Then try again",
        )
    if owner == Owner.NAMESPACE:  # that restore also writes Helm's records
        managed_releases.require_idle(managed_releases.get(api))


def require_trust(sources: Iterable[Source], also: str = "") -> None:
    """Refuse data that only a retired key opens, unless the operator trusts it. See are_trusted()."""
    if not are_trusted(sources, also):
        remedy = "Answer y if no key was stolen, or choose other data. --yes is not enough"
        raise Refusal("only a retired key opens the data, and you have not accepted that", remedy)


def are_trusted(sources: Iterable[Source], also: str = "") -> bool:
    """Ask once about all copies that only a retired key opens, if there are any. `also` names other such data."""
    retired = [source for source in sources if isinstance(source, Copy) and source.repository.is_retired]
    subject = ", ".join(filter(None, [also, *(f"the copy {copy.id} of {copy.name}" for copy in retired)]))
    return not subject or ask_about_retired_key(subject)


def ask_about_retired_key(subject: str) -> bool:
    """Ask whether to restore something that only a retired key opens. --yes does not answer this question."""
    print(f"Only a retired backup key opens {printable(subject, 2000)}.")
    print("A thief with an earlier ISO and with write access to the backup target could have forged that data.")
    return confirm("Restore it nevertheless?")


def _require_gone(api: Api, claim: Claim, state: VolumeState, command: str) -> None:
    """Refuse a copy if the node of a lost volume may have newer data. `command` restores only this claim."""
    if state.is_inherited:
        remedy = f"To use that data, run: {command} --copy {EXISTING}. To set it aside and use a copy, run: {command}"
        raise Refusal("its disk has the data of another claim, which may be newer", remedy)
    entries = set_aside_data.on_node(api, state.volume.node, claim.name)
    if deleted := [entry.name for entry in entries if entry.is_deleted and entry.uid == claim.uid]:
        problem = f"the claim was deleted after etcd's backup, and {state.volume.node} still has its last data"
        raise Refusal(problem, f"To use that data, run: {command} --copy {max(deleted)}")


def _other_disk(status: TargetStatus, attached: str, time: float) -> str:
    """Describe the backup disk that the cluster has used after a time, unless that disk is attached. Or return ""."""
    used = max((used for target, used in status.targets.items() if target != attached), default=0)
    if used <= time:
        return ""
    return f"another backup disk, which was in use until {datetime.fromtimestamp(used, UTC):%Y-%m-%d %H:%M} UTC"


def _without_room(choices: Iterable[Choice]) -> dict[str, Refusal]:
    """Return claim -> the refusal, for each claim on a disk that cannot take the data of all its claims."""
    transfers = defaultdict(list)
    for name, source, state in choices:
        if state is None or state.restored == restore.label_of(source):
            continue
        if not (isinstance(source, Kept) and source.can_move_to(state.volume)) and restore.size_of(source):
            disk = state.disk or state.volume.path  # version 0.5 does not say which volumes share a disk
            transfers[state.volume.node, disk].append((name, restore.size_of(source), state))
    refusals = {}
    for (node_name, _), on_disk in transfers.items():
        missing_bytes = sum(size for _, size, _ in on_disk) - max(state.usable_bytes for _, _, state in on_disk)
        remedy = f"Free {missing_bytes / 1e6 + 1:.0f} MB there. The replaced data stays on the disk"
        for name, _, state in on_disk if missing_bytes > 0 else ():
            refusals[name] = Refusal(f"the disk of {state.volume.path} on {node_name} is too full", remedy)
    return refusals


def _on_nodes(system: System, api: Api, name: str, copy_id: str, state: VolumeState | None) -> Kept | str | None:
    """Return the data on a node that the restore of a claim uses, or None if it uses the backup target."""
    if state and state.restored not in ("", restore.label_of(None)) and copy_id in ("", state.restored):
        return state.restored
    own = state.replaced if state else []
    if copy_id == EXISTING or copy_id in own:
        return copy_id
    if copy_id and not is_on_a_node(copy_id):
        return None
    found, doubts = set_aside_data.find(api, name)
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
    raise Refusal(f"only you can choose the data for {name}", "\n  ".join(["Nothing was changed.", *lines]))


def _require_no_peers(api: Api, name: str, state: VolumeState, source: Copy | Kept | str) -> None:
    """Refuse to take one of an operator's claims back in time. The operator may then rewind the others."""
    path = restore.claim_path(name)
    claim = get_object(api, path)
    owner = custom_owner(claim)
    if not owner or claim["spec"].get("volumeName") != state.volume.name:
        return
    if sum(custom_owner(other).get("uid") == owner["uid"] for other in api.items(path.rpartition("/")[0])) > 1:
        lines = [
            "If it is a replica, delete the claim and its pod. Its operator then fills a new one.",
            f"To restore all claims from one instant, run: {namespace_restores.command(name.partition('/')[0])}",
            f"To restore only this claim nevertheless, add: --copy {restore.name_of(source)}",
        ]
        title = printable(f"{owner['kind']} {owner['name']}")
        raise Refusal(f"the other claims of the {title} may have newer data than {name} would get", "\n  ".join(lines))


def _named(found: Sequence[Kept], copy_id: str, own: Sequence[str], doubts: Sequence[str]) -> Kept:
    matches = [kept for kept in found if kept.entry.name == copy_id]
    if len(matches) == 1:
        return matches[0]
    if matches:
        places = ", ".join(kept.node for kept in matches)
        raise Refusal(f"{copy_id} exists more than once, on {places}", f"Read {PAGE}")
    names = ", ".join(sorted({*own, *(kept.entry.name for kept in found)})) or "no set-aside data"
    raise Refusal(f"the claim has no {printable(copy_id)}", "\n  ".join([f"It has: {names}", *doubts]))


def _last_of_each_claim(contents: Catalog, name: str) -> list[Copy]:
    uids = dict.fromkeys(copy.uid for copy in contents.copies if copy.name == name)
    by_claim = ([copy for copy in contents.copies if copy.uid == uid] for uid in uids)
    return list(filter(None, (last_good(copies, name) for copies in by_claim)))
