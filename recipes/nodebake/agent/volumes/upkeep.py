"""Check the repositories, repair them, and delete what has expired. Nothing expires beside a damaged repository.

All functions raise AgentError or OSError. The caller has its turn at the target, and no node writes to the namespace.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Iterable
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial

from nodebake.protocol.errors import AgentError

from ..etcd.backup_target import Target
from ..host import generations
from ..host.system import System
from . import catalog, objects, repair, retention
from .index import Contents, Index, Moment
from .repository import Repository, digest_in

log = logging.getLogger(__name__)

CLUSTER = ""  # instead of a namespace: the cluster's repository, and all that no namespace refers to any more
_DAY_S = 24 * 3600
_PARTS = 28  # a daily check reads one of them
_RESERVE = 1 << 30  # bytes on a mounted target that belong to etcd's backups
_SHORT = 0.15  # of a mounted target. With less free space beside the reserve, copies expire at once and not daily
_UNFINISHED_S = 3 * _DAY_S  # for so long, the data of an unfinished copy waits for the next attempt


def is_check_due(contents: Contents, namespace: str) -> bool:
    """Return whether a day has passed since the last upkeep."""
    return abs(time.time() - contents.index.checked.get(namespace, contents.index.begun)) > _DAY_S


def is_due(contents: Contents, namespace: str) -> bool:
    """Return whether a check is due, or the target needs the space of a namespace's expired copies."""
    if is_check_due(contents, namespace):
        return True
    if not is_short(contents.target) or _repositories(contents, namespace).keys() & contents.index.damaged.keys():
        return False
    return _remaining(contents, namespace) != _moments(contents.index, namespace)


def is_short(target: Target) -> bool:
    """Return whether a mounted target is nearly full."""
    space = target.space()
    return space is not None and space.free < _RESERVE + _SHORT * space.total


def of_namespace(contents: Contents, namespace: str, unfinished: dict[str, float], *, is_thorough: bool) -> None:
    """Look after the repositories of a namespace's present and earlier claims.

    Args:
        contents: The target.
        namespace: The name of the namespace.
        unfinished: The UID of a claim -> the time since which its copy is unfinished.
        is_thorough: Read all data, and not only today's part.
    """
    repositories = _repositories(contents, namespace)
    for repository in repositories.values():
        repair.unlock(contents, repository)
        if repository.name not in contents.index.damaged:
            _delete_unlisted(contents, repository)
    if is_thorough or is_check_due(contents, namespace):
        for repository in repositories.values():
            repair.check(contents, repository, _subset(is_thorough))
        contents.change(partial(_checked, namespace))
    if repositories.keys() & contents.index.damaged.keys():
        return
    kept = _remaining(contents, namespace)
    if kept != _moments(contents.index, namespace):
        log.info("deleting the expired copies of the namespace %s", namespace)
        contents.change(partial(_with_moments, namespace, kept))
    for name, repository in repositories.items():
        _delete_snapshots(contents, name, contents.snapshots(name) - _listed_snapshots(contents, name))
        is_awaited = time.time() - unfinished.get(name.partition("/")[2], 0) < _UNFINISHED_S
        if is_short(contents.target) or not is_awaited:
            prune(contents, repository)


def of_cluster(contents: Contents, claim_uids: Collection[str], *, is_thorough: bool) -> None:
    """Look after the cluster's repository, and delete the files that nothing needs. No other job may be running.

    Args:
        contents: The target.
        claim_uids: The claims that exist.
        is_thorough: Read all data, and not only today's part.
    """
    repository = contents.keys[-1].of_cluster(contents.target)
    if "config" in contents.files.get(repository.name, ()):
        repair.unlock(contents, repository)
        repair.check(contents, repository, _subset(is_thorough))
        if repository.name not in contents.index.damaged:
            expired = retention.expired(catalog.read(contents).copies, _way_back(contents.target.system), _now())
            snapshots = [copy.snapshot for copy in expired if copy.repository == repository]
            _delete_snapshots(contents, repository.name, snapshots)
            prune(contents, repository)
    listed = {entry.repository for _, entry in contents.index.entries()}
    for name in [name for name in contents.files if "/" in name and contents.files[name]]:
        if name not in listed and not contents.snapshots(name) and name.partition("/")[2] not in claim_uids:
            contents.target.rclone("delete from", "purge", contents.target.path(name))
            del contents.files[name]
    contents.change(partial(_checked, CLUSTER))
    objects.delete_except(contents.target, {moment.objects for moment in contents.index.moments})


def prune(contents: Contents, repository: Repository) -> None:
    """Delete the data that no snapshot needs. Repacking writes before it deletes, so that comes second."""
    # Of data that is stored twice, restic keeps either copy. A node could have forged one, to destroy the other.
    if "duplicates:" in repository.run("prune", "--dry-run", "--verbose", "--max-repack-size=0"):
        repair.check(contents, repository, "1/1")
    if repository.name in contents.index.damaged:
        return
    repository.run("prune", "--quiet", "--max-repack-size=0")
    space = repository.target.space()
    if space is None:
        repository.run("prune", "--quiet")
    elif (spare_mib := (space.free - _RESERVE) // 2 >> 20) > 0:
        repository.run("prune", "--quiet", f"--max-repack-size={spare_mib}M")


def _repositories(contents: Contents, namespace: str) -> dict[str, Repository]:
    """Return the repositories of the current key that have a copy of one of the namespace's claims."""
    copies = catalog.listed_copies(contents, namespace)
    current = contents.keys[-1].digest
    return {copy.repository.name: copy.repository for copy in copies if digest_in(copy.repository.name) == current}


def _delete_unlisted(contents: Contents, repository: Repository) -> None:
    """Delete the snapshots that no control plane has recorded: those of interrupted runs, and forged ones."""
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
    contents.target.delete([f"{name}/{file}" for file in files])
    contents.files[name] = contents.files[name] - files


def _remaining(contents: Contents, namespace: str) -> list[Moment]:
    copies = catalog.listed_copies(contents, namespace)
    return retention.remaining(_moments(contents.index, namespace), copies, _way_back(contents.target.system), _now())


def _moments(index: Index, namespace: str) -> list[Moment]:
    return [moment for moment in index.moments if moment.namespace == namespace]


def _with_moments(namespace: str, kept: list[Moment], index: Index) -> Index:
    others = [moment for moment in index.moments if moment.namespace != namespace]
    return replace(index, moments=sorted([*others, *kept], key=lambda moment: moment.run))


def _checked(namespace: str, index: Index) -> Index:
    return replace(index, checked={**index.checked, namespace: time.time()})


def _subset(is_thorough: bool) -> str:
    return "1/1" if is_thorough else f"{int(time.time() // _DAY_S) % _PARTS + 1}/{_PARTS}"


def _way_back(system: System) -> int:
    generations.check(system)  # without the target, the copies for a rollback would expire
    target = generations.record(system).target
    return target.way_back.number if target and target.way_back else 0


def _now() -> datetime:
    return datetime.now(UTC)
