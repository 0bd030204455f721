"""Make a repository usable: create it, clean up after an interrupted copy, and repair damage.

A repair has two steps, as in restic's troubleshooting guide. The first check that finds damage removes only the data
that cannot be read. The claim's next copy then reads all files, which heals the earlier copies that share them. If the
following check still fails, the affected copies keep what is left of them, and no longer count as consistent.

All functions raise AgentError or OSError. The caller has the lease, and no node uses the repository.
"""

from __future__ import annotations

import logging
import tempfile
import time
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial

from .catalog import DAMAGED
from .index import UNREADABLE, Contents, Entry, Index, RestorePoint
from .repository import Repository, RepositoryError

log = logging.getLogger(__name__)


def prepare(contents: Contents, repository: Repository, *, is_unfinished: bool) -> None:
    """Make a repository ready for a copy. After an unfinished copy, let restic find the data that has arrived."""
    files = contents.files.get(repository.name, set())
    if "config" in files:
        if not (is_unfinished or _is_locked(contents, repository) or repository.name in contents.index.damaged):
            return
        contents.note(lambda index: index.with_garbage([repository.name]))
        try:
            unlock(contents, repository)
            repository.run("repair", "index", "--quiet")
        except RepositoryError:
            if not repository.cannot_open():
                raise
        else:
            return
    if files or is_unfinished:
        _set_aside(contents, repository)
    log.debug("creating the repository %s", repository.name)
    if repository.is_of_claim and repository.name not in contents.index.awaited:
        contents.change(lambda index: replace(index, awaited=[*index.awaited, repository.name]))
    repository.run("init", "--quiet")
    contents.files[repository.name] = {"config"}
    contents.note(lambda index: index.with_pruned(repository.name))


def unlock(contents: Contents, repository: Repository) -> None:
    """Remove the locks of killed processes. restic cannot tell that a process on another machine has ended."""
    if _is_locked(contents, repository):
        contents.require_lease()
        repository.run("unlock", "--remove-all")
        contents.list_again(repository.name)


def check(contents: Contents, repository: Repository, subset: str) -> None:
    """Check the structure and a part of the data. Take the next step of a repair, and update Index.damaged."""
    was_damaged = repository.name in contents.index.damaged
    subset = "1/1" if was_damaged else subset  # another part would hide the damage
    log.info("checking the repository %s, and reading part %s of its data", repository.name, subset)
    try:
        broken_packs = repository.check(subset)
        if broken_packs is not None and not was_damaged:  # a short outage looks like damage, but only once
            broken_packs = repository.check(subset)
    except RepositoryError:
        if not repository.cannot_open():
            raise
        if not was_damaged:
            contents.change(partial(_marked, repository.name, True))  # the claim's next copy begins a new repository
        return
    if broken_packs is not None:
        log.warning("the repository %s is damaged. Removing the data that cannot be read", repository.name)
        if not was_damaged:
            contents.change(partial(_marked, repository.name, True))
        if subset != "1/1":
            broken_packs = repository.check("1/1") or []
        contents.require_lease()
        unlock(contents, repository)
        _drop_unreadable_data(repository, broken_packs)
        if not was_damaged:
            return
        _salvage_snapshots(contents, repository)
        if repository.check("1/1") is not None:
            return
    if was_damaged:
        contents.change(partial(_marked, repository.name, False))


def _is_locked(contents: Contents, repository: Repository) -> bool:
    return any(name.startswith("locks/") for name in contents.files.get(repository.name, ()))


def _set_aside(contents: Contents, repository: Repository) -> None:
    """Rename a repository that nothing can open, if it has any files. An expert may still get data out of it."""
    target = contents.target
    if target.find(f"{repository.name}/**"):
        name = f"{repository.name}{UNREADABLE}{datetime.now(UTC):%Y%m%d-%H%M%S}"
        log.warning("cannot open the repository %s. Renaming it to %s, and beginning a new one", repository.name, name)
        target.rclone("rename at", "move", target.path(f"{repository.name}/"), target.path(f"{name}/"))
        contents.unreadable.add(name)


def _drop_unreadable_data(repository: Repository, broken_packs: list[str]) -> None:
    repository.run("repair", "index", "--quiet", "--read-all-packs")
    for first in range(0, len(broken_packs), 10):
        with tempfile.TemporaryDirectory() as folder:  # restic saves a copy of each pack in its working directory
            repository.run("repair", "packs", "--quiet", *broken_packs[first : first + 10], directory=folder)


def _salvage_snapshots(contents: Contents, repository: Repository) -> None:
    repository.run("repair", "snapshots", "--quiet", "--forget")
    contents.list_again(repository.name)
    new_ids = {snapshot["original"]: snapshot["id"] for snapshot in repository.snapshots() if "original" in snapshot}
    present = contents.snapshots(repository.name)

    def salvaged(entry: Entry) -> Entry:
        if entry.repository != repository.name or entry.taken.snapshot in present:
            return entry
        snapshot = new_ids.get(entry.taken.snapshot, entry.taken.snapshot)
        log.warning("the copy %s of %s has lost data", snapshot[:8], entry.claim)
        return replace(entry, taken=replace(entry.taken, snapshot=snapshot, fingerprint="", doubt=DAMAGED))

    def with_salvaged(point: RestorePoint) -> RestorePoint:
        entries = list(map(salvaged, point.entries))
        return replace(point, entries=entries, is_whole=point.is_whole and entries == point.entries)

    def changed(index: Index) -> Index:
        earlier = {old if old in present else new_ids.get(old, old): run for old, run in index.earlier.items()}
        return replace(index, moments=list(map(with_salvaged, index.moments)), earlier=earlier)

    contents.change(changed)


def _marked(name: str, is_damaged: bool, index: Index) -> Index:
    others = {other: found for other, found in index.damaged.items() if other != name}
    return replace(index, damaged={**others, name: time.time()} if is_damaged else others)
