"""List the copies at the backup target. Damage in one place does not hide the other copies."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime

from nodebake.protocol.backups.claims import Kind
from nodebake.protocol.types import Json

from ..etcd import backup_target
from ..host.log import printable
from ..host.system import System
from .index import Contents, Entry, Index, Instant, RestorePoint
from .repository import VOLUME, Copy, Repository, RepositoryError, Taken, digest_in, last_good, tags_of

DAMAGED = "damage at the backup target has destroyed parts of this copy"
UNLISTED = "the target's list of copies had lost this copy, so nothing is known about it"


@dataclass
class Catalog:
    """The readable contents of the backup target.

    Attributes:
        repositories: The cluster's repositories that could be opened, the oldest first. They have the added images.
        copies: The copies of claims, the oldest first. Those of a retired key count as older, because a thief could
            forge them.
        problems: One line for each part that cannot be read.
        doubtful: The repositories whose contents may be older than something that cannot be read.
        target: Index.id.
        instants: RestorePoint.run -> RestorePoint.instant.
    """

    repositories: list[Repository] = field(default_factory=list)
    copies: list[Copy] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    doubtful: list[Repository] = field(default_factory=list)
    target: str = ""
    instants: dict[int, Instant] = field(default_factory=dict)

    def last_good_copies(self) -> list[Copy]:
        """Return the result of last_good() for each claim, sorted by name."""
        names = sorted({copy.name for copy in self.copies})
        return list(filter(None, (last_good(self.copies, name) for name in names)))


@contextmanager
def opened(system: System) -> Iterator[Catalog]:
    """Yield the catalog, whose copies can be read until the block ends. See read()."""
    with backup_target.attached(system) as target:
        yield read(Contents(target))


def read(contents: Contents) -> Catalog:
    """Return the catalog. Raise AgentError only if the target itself cannot be used."""
    catalog = Catalog(target=contents.index.id, instants=instants(contents.index))
    copies = listed_copies(contents)
    unread_ids: set[str] = set()
    points, errors = recovered(contents)
    copies += [copy_of(contents, point, *point.entries) for point in points]
    catalog.problems += [error.problem for error in errors.values()]
    for key in contents.keys:
        repository = key.of_cluster(contents.target)
        if repository.name in contents.files:
            earlier, skipped = _read_earlier(catalog, contents, repository)
            copies += earlier
            unread_ids |= skipped
            if skipped:
                catalog.doubtful = list(catalog.repositories)

    def position(snapshot: str) -> float:
        return contents.index.earlier.get(snapshot, math.inf) + 0.5

    def order(copy: Copy) -> tuple[int, float, int, datetime]:
        rank = [key.digest for key in contents.keys].index(digest_in(copy.repository.name))
        return rank, copy.run if copy.repository.is_of_claim else position(copy.snapshot), copy.run, copy.time

    catalog.copies = sorted(copies, key=order)
    last_unread = max(map(position, unread_ids), default=0)
    last_copies = {copy.repository: copy for copy in catalog.copies if copy.repository.is_of_claim}
    catalog.doubtful += [repository for repository, copy in last_copies.items() if copy.run < last_unread]
    # A machine has all earlier keys, so these copies are the newest.
    lacking = "cannot read the copies of the backup key {}: this machine lacks that key, and needs a newer bundle"
    if newest := [*contents.problems, *map(lacking.format, contents.unknown_keys)]:
        catalog.problems += newest
        catalog.doubtful = [*catalog.repositories, *last_copies]
    return catalog


def instants(index: Index) -> dict[int, Instant]:
    """Return RestorePoint.run -> RestorePoint.instant."""
    return {point.run: point.instant for point in index.moments}


def listed_copies(contents: Contents, scope: str | None = None) -> list[Copy]:
    """Return the copies in the index whose snapshots exist, the oldest first. This does not ask the target.

    `scope` is a namespace, or NAMESPACE/CLAIM, or None for all copies.
    """
    entries = [pair for pair in contents.index.entries() if scope in (None, pair[0].namespace, pair[1].claim)]
    snapshots = {name: contents.snapshots(name) for name in {entry.repository for _, entry in entries}}
    present = [(point, entry) for point, entry in entries if entry.taken.snapshot in snapshots[entry.repository]]
    return [copy_of(contents, point, entry) for point, entry in present]


def copy_of(contents: Contents, point: RestorePoint, entry: Entry) -> Copy:
    """Return the copy that an entry of the index describes."""
    return Copy(
        snapshot=entry.taken.snapshot,
        name=entry.claim,
        time=datetime.fromtimestamp(entry.time, UTC),
        size=entry.taken.size,
        kind=entry.taken.kind,
        directory=entry.taken.directory,
        is_empty=entry.taken.is_empty,
        before=point.before,
        uid=entry.uid,
        node=entry.node,
        repository=repository_named(contents, entry.repository),
        run=point.run,
        doubt=entry.taken.doubt,
        fingerprint=entry.taken.fingerprint,
        continues=entry.continues,
    )


def repository_named(contents: Contents, name: str) -> Repository:
    """Return the repository of a claim. This machine has its key."""
    [key] = [key for key in contents.keys if key.digest == digest_in(name)]
    repository = key.of_claim(contents.target, name.partition("/")[2])
    return replace(repository, stop=contents.lease.should_end if contents.lease else None)


def current_repository(contents: Contents, uid: str) -> Repository:
    """Return the repository for the next copy of the claim with this UID."""
    return repository_named(contents, contents.keys[-1].of_claim(contents.target, uid).name)


def recovered(contents: Contents) -> tuple[list[RestorePoint], dict[str, RepositoryError]]:
    """Return a restore point for each snapshot of the repositories that the index has lost, and name -> error."""
    known = {entry.repository for _, entry in contents.index.entries()} | set(contents.index.awaited)
    entries = []
    errors = {}
    for name in sorted(contents.files.keys() - known):
        is_readable = "/" in name and digest_in(name) not in contents.unknown_keys and "config" in contents.files[name]
        if is_readable and contents.snapshots(name):
            try:
                entries += [_entry_of(name, snapshot) for snapshot in repository_named(contents, name).snapshots()]
            except RepositoryError as error:
                errors[name] = error
    entries.sort(key=lambda entry: entry.time)
    points = [
        RestorePoint(contents.next_run(), item.claim.partition("/")[0], item.time, entries=[item]) for item in entries
    ]
    return points, errors


def _entry_of(name: str, snapshot: Json) -> Entry:
    """Return the entry for a snapshot. Its node has written all these facts."""
    tags = tags_of(snapshot)
    kind = Kind.LIVE_FILES if snapshot.get("paths") == [VOLUME] else Kind.APPLICATION
    taken = Taken(snapshot["id"], kind, _size_of(snapshot), False, tags.get("directory", ""), "", UNLISTED)
    seconds = 0.0
    with suppress(ValueError, OverflowError):
        seconds = min(max(seconds, _time_of(snapshot).timestamp()), time.time())
    claim = printable(tags.get("claim", ""), 400)
    return Entry(claim, name.partition("/")[2], printable(tags.get("node", "")), name, seconds, taken)


def _read_earlier(catalog: Catalog, contents: Contents, repository: Repository) -> tuple[list[Copy], set[str]]:
    """Return the copies that version 0.4.0 has written to a repository, and the IDs of the unreadable snapshots."""
    try:
        snapshots = repository.snapshots()
    except RepositoryError as error:
        catalog.problems.append(error.problem)
        return [], contents.snapshots(repository.name)
    catalog.repositories.append(repository)
    # restic skips a damaged snapshot, and succeeds.
    if skipped := contents.snapshots(repository.name) - {snapshot["id"] for snapshot in snapshots}:
        catalog.problems.append(f"cannot read the snapshot {min(skipped)[:8]} in the repository {repository.name}")
    return [_earlier_copy(repository, snapshot) for snapshot in snapshots if "claim" in tags_of(snapshot)], skipped


def _earlier_copy(repository: Repository, snapshot: Json) -> Copy:
    tags = tags_of(snapshot)
    return Copy(
        snapshot=snapshot["id"],
        name=tags["claim"],
        time=_time_of(snapshot),
        size=_size_of(snapshot),
        kind=next((kind for kind in Kind if kind == tags.get("kind")), Kind.LIVE_FILES),
        directory=tags.get("directory", ""),
        is_empty="empty" in tags,
        before=int(tags["before"]) if tags.get("before", "").isdecimal() else None,
        uid=tags.get("uid", ""),
        node=tags.get("node", ""),
        repository=repository,
        run=int(tags["run"]) if tags.get("run", "").isdecimal() else 0,
        doubt=DAMAGED if "original" in snapshot else "",  # `restic repair snapshots` has rewritten it
    )


def _time_of(snapshot: Json) -> datetime:
    return datetime.fromisoformat(snapshot["time"]).astimezone(UTC)


def _size_of(snapshot: Json) -> int:
    return int(snapshot.get("summary", {}).get("total_bytes_processed", 0))
