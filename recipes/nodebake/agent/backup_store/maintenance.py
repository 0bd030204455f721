"""Check the repositories, repair them, and delete what has expired. Nothing expires in a damaged repository.

All functions raise AgentError or OSError. The caller has the lease, and no node writes to the namespace.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable
from dataclasses import replace
from datetime import UTC, datetime

from nodebake.protocol.errors import AgentError

from ..etcd.backup_target import Target
from ..host import generations
from ..host.system import System
from . import catalog, objects, repair, retention
from .index import Contents, Index, RestorePoint
from .repository import Repository, digest_in
from .write_limit import RESERVE

CLUSTER = ""  # instead of a namespace: the cluster's repository, and all that no namespace refers to any more
_DAY_S = 24 * 3600
_PARTS = 28  # a daily check reads one of them
_SHORT = 0.15  # of a mounted target. With less free space beside the reserve, copies expire at once and not daily
_PRUNING_S = 7 * _DAY_S  # also without a known cause, because a node can add data that no snapshot needs
_UNFINISHED_S = 3 * _DAY_S  # for so long, the data of an unfinished copy waits for the next attempt


def is_check_due(contents: Contents, namespace: str) -> bool:
    """Return whether a day has passed since the last maintenance."""
    return abs(time.time() - contents.index.checked.get(namespace, contents.index.begun)) > _DAY_S


def is_due(contents: Contents, namespace: str) -> bool:
    """Return whether a check is due, or the target needs the space of a namespace's expired copies."""
    if is_check_due(contents, namespace):
        return True
    return is_short(contents.target) and _remaining(contents, namespace) != _points(contents.index, namespace)


def is_short(target: Target) -> bool:
    """Return whether a mounted target is nearly full."""
    space = target.space()
    return space is not None and space.free < RESERVE + _SHORT * space.total


def of_namespace(contents: Contents, namespace: str, unfinished: dict[str, float], *, is_thorough: bool) -> None:
    """Look after the repositories of a namespace's present and earlier claims.

    Args:
        contents: The target.
        namespace: The name of the namespace.
        unfinished: The UID of a claim -> the time since which its copy is unfinished.
        is_thorough: Read all data, and not only today's part.
    """
    repositories = _repositories(contents, namespace)
    errors: dict[str, AgentError] = {}
    is_checked = is_thorough or is_check_due(contents, namespace)
    for name, repository in repositories.items():
        try:
            _delete_unlisted(contents, repository)
            if is_checked:
                repair.check(contents, repository, _subset(is_thorough))
        except AgentError as error:  # the other claims need their maintenance all the same
            errors[name] = error
    if errors and contents.lease and contents.lease.should_end.is_set():
        return
    kept = _remaining(contents, namespace, errors)
    listed = {(entry.repository, entry.taken.snapshot) for point in kept for entry in point.entries}
    intact = [name for name in repositories if name not in errors and name not in contents.index.damaged]
    for name in intact:  # first, because a snapshot without an entry could be taken for a lost one
        expired = [snapshot for snapshot in contents.snapshots(name) if (name, snapshot) not in listed]
        _delete_snapshots(contents, name, expired)
    # An operator, or an interrupted maintenance, may have deleted snapshots too.
    shrunk = {name for name in intact if _listed_snapshots(contents, name) - contents.snapshots(name)}
    record = contents.note if kept == _points(contents.index, namespace) else contents.change
    record(lambda index: _with_points(namespace, kept, is_checked, index).with_garbage(shrunk))
    for name in intact:
        unfinished_since = unfinished.get(name.partition("/")[2], 0)
        is_awaited = time.time() - unfinished_since < _UNFINISHED_S
        has_garbage = unfinished_since or abs(time.time() - contents.index.pruned.get(name, 0)) > _PRUNING_S
        try:
            if is_short(contents.target) or (has_garbage and not is_awaited):
                prune(contents, repositories[name])
        except AgentError as error:
            errors[name] = error
    if errors:
        raise next(iter(errors.values()))


def of_cluster(contents: Contents, claim_uids: Collection[str], *, is_thorough: bool) -> None:
    """Look after the cluster's repository, and delete the files that nothing needs. No other job may be running.

    Args:
        contents: The target.
        claim_uids: The claims that exist.
        is_thorough: Read all data, and not only today's part.
    """
    listed = {entry.repository for _, entry in contents.index.entries()}
    for name in [name for name in contents.files if "/" in name and contents.files[name]]:
        has_no_copy = name in contents.index.awaited or not contents.snapshots(name)
        if has_no_copy and name not in listed and name.partition("/")[2] not in claim_uids:
            contents.require_lease()
            contents.target.rclone("delete from", "purge", contents.target.path(f"{name}/"))
            del contents.files[name]
    awaited = [name for name in contents.index.awaited if contents.files.get(name)]
    contents.note(lambda index: index.with_garbage(index.pruned.keys() - contents.files.keys()))
    contents.change(lambda index: replace(index, awaited=awaited, checked={**index.checked, CLUSTER: time.time()}))
    # After the loss of an index, any file may belong to one of the recovered copies.
    if all(entry.taken.doubt != catalog.UNLISTED for _, entry in contents.index.entries()):
        objects.delete_except(contents.target, {point.objects for point in contents.index.moments})
    repository = contents.keys[-1].of_cluster(contents.target)
    if "config" in contents.files.get(repository.name, ()):
        repository = replace(repository, stop=contents.lease.should_end if contents.lease else None)
        repair.check(contents, repository, _subset(is_thorough))
        if repository.name not in contents.index.damaged:
            expired = retention.expired(
                catalog.read(contents).copies, _rollback_generation(contents.target.system), _now()
            )
            snapshots = [copy.snapshot for copy in expired if copy.repository == repository]
            _delete_snapshots(contents, repository.name, snapshots)
            prune(contents, repository)


def read_the_rest(contents: Contents) -> list[str]:
    """Read the saved objects and the copies of retired keys, which never change. Return a line for each fault."""
    found = catalog.read(contents)
    problems = found.problems
    retired = {copy.repository for copy in found.copies if copy.repository.is_retired}
    for repository in sorted(retired, key=lambda repository: repository.name):
        try:
            if repository.check("1/1") is not None:
                problems.append(f"the repository {repository.name} of a retired key is damaged")
        except AgentError as error:
            problems.append(error.problem)
    names = {point.objects for point in contents.index.moments} - {""}
    for name in sorted(names - objects.intact(contents.target, names)):
        try:
            objects.load(contents.target, name)
        except AgentError as error:
            problems.append(error.problem)
    return problems


def prune(contents: Contents, repository: Repository) -> None:
    """Delete the data that no snapshot needs. Repacking writes before it deletes, so that comes second."""
    repair.unlock(contents, repository)
    # Of data that is stored twice, restic keeps either copy. A node could have forged one, to destroy the other.
    if repository.has_duplicates():
        repair.check(contents, repository, "1/1")
    if repository.name in contents.index.damaged:
        return
    contents.require_lease()
    repository.run("prune", "--quiet", "--max-repack-size=0")
    space = repository.target.space()
    if space is None:
        repository.run("prune", "--quiet")
    elif (spare_mib := (space.free - RESERVE) // 2 >> 20) > 0:
        repository.run("prune", "--quiet", f"--max-repack-size={spare_mib}M")
    if not is_short(repository.target):  # otherwise the repacking may be incomplete
        contents.note(lambda index: index.with_pruned(repository.name))


def _repositories(contents: Contents, namespace: str) -> dict[str, Repository]:
    """Return the repositories of the current key that have a copy of one of the namespace's claims."""
    copies = catalog.listed_copies(contents, namespace)
    current = contents.keys[-1].digest
    return {copy.repository.name: copy.repository for copy in copies if digest_in(copy.repository.name) == current}


def _delete_unlisted(contents: Contents, repository: Repository) -> None:
    """Delete the snapshots that no control plane has recorded: those of interrupted runs, and forged ones."""
    if repository.name in contents.index.damaged:  # an interrupted repair may have written new snapshots
        return
    contents.list_again(repository.name)
    listed = _listed_snapshots(contents, repository.name)
    if not listed & contents.snapshots(repository.name):
        raise AgentError(f"the copies in {repository.name} have vanished during the run", "Check the target's disk")
    _delete_snapshots(contents, repository.name, contents.snapshots(repository.name) - listed)


def _listed_snapshots(contents: Contents, name: str) -> set[str]:
    return {entry.taken.snapshot for _, entry in contents.index.entries() if entry.repository == name}


def _delete_snapshots(contents: Contents, name: str, ids: Iterable[str]) -> None:
    """Delete files, as `restic forget` does. That command needs room for a lock, and cannot delete a damaged file."""
    files = {f"snapshots/{snapshot}" for snapshot in ids}
    contents.require_lease()
    if files:
        contents.note(lambda index: index.with_garbage([name]))
    contents.target.delete([f"{name}/{file}" for file in files])
    contents.files[name] = contents.files[name] - files


def _remaining(contents: Contents, namespace: str, unchecked: Iterable[str] = ()) -> list[RestorePoint]:
    points = _points(contents.index, namespace)
    copies = catalog.listed_copies(contents, namespace)
    damaged = {*unchecked, *(name for name in contents.index.damaged if contents.snapshots(name))}
    return retention.remaining(points, copies, _rollback_generation(contents.target.system), _now(), damaged)


def _points(index: Index, namespace: str) -> list[RestorePoint]:
    return [point for point in index.moments if point.namespace == namespace]


def _with_points(namespace: str, kept: list[RestorePoint], is_checked: bool, index: Index) -> Index:
    others = [point for point in index.moments if point.namespace != namespace]
    checked = {**index.checked, namespace: time.time()} if is_checked else index.checked
    return replace(index, moments=sorted([*others, *kept], key=lambda point: point.run), checked=checked)


def _subset(is_thorough: bool) -> str:
    return "1/1" if is_thorough else f"{int(time.time() // _DAY_S) % _PARTS + 1}/{_PARTS}"


def _rollback_generation(system: System) -> int:
    generations.check(system)  # without the target, the copies for a rollback would expire
    target = generations.record(system).target
    return target.rollback_build.number if target and target.rollback_build else 0


def _now() -> datetime:
    return datetime.now(UTC)
