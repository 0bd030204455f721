"""Read and write the index at the backup target: the list of the copies that control planes have ordered.

A node that may append to a repository can also forge snapshots there, with any time and any tags. So only this list
decides what is restored and what expires. It is on the target, so each of several rotated disks has its own list.

Each change writes the whole list to CLUSTER/index/DIGEST-NUMBER, as JSON with gzip and age. DIGEST names the backup
key. That key's public half is published nowhere, so nobody without the key can forge a list.
"""

from __future__ import annotations

import json
import re
import tempfile
import threading
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Container, Iterator
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path

from nodebake.protocol.errors import AgentError
from nodebake.protocol.typed_json import Reader

from ..etcd.backup_target import Target
from . import repository, sealed
from .lease import Lease
from .repository import REMEDY, Taken

_FILE = re.compile(r"index/([0-9a-f]{8})-([0-9]{10})")
_SNAPSHOT = re.compile(r"snapshots/([0-9a-f]{64})")  # files with other names are unfinished uploads
_OF_REPOSITORY = re.compile(r"(restic-[0-9a-f]{8}|claims-[0-9a-f]{8}/[0-9a-f-]{36})/(.+)")
_OUTDATED = 8  # files that one run of rclone deletes together
UNREADABLE = ".unreadable-"  # in the new name of a repository that nothing could open


@dataclass(frozen=True)
class Entry:
    """A copy of a claim.

    Attributes:
        claim: NAMESPACE/CLAIM.
        uid: The UID of the claim.
        node: The node of a local volume, or "".
        repository: The name of the claim's repository.
        time: The beginning of the copy, in seconds since 1970.
        taken: The node's report.
        continues: The series that a restore had given to the claim, or "". See series.py.
    """

    claim: str
    uid: str
    node: str
    repository: str
    time: float
    taken: Taken
    continues: str = ""


class Instant(StrEnum):
    """The relation in time between the copies of one restore point."""

    ONE = "one"  # there was an instant at which all its volumes were as their copies are
    COMMANDS = "commands"  # that holds for the files, but backup commands have made the other copies at other times
    SEVERAL = "several"  # the instant could not be had, or a claim's copy has failed
    UNKNOWN = "unknown"  # version 0.5.0 has written the restore point, or has rewritten the index after a rollback


@dataclass(frozen=True)
class RestorePoint:
    """The objects and the claims of one namespace, as one run has saved them.

    Attributes:
        run: Counts the restore points. It orders the copies, because a clock can be wrong.
        namespace: The name of the namespace.
        time: The beginning of the run, in seconds since 1970.
        plan: ClusterTarget.completed_plan at that time.
        before: The number of the generation whose update has ordered the run, or None.
        objects: The result of objects.save(), or "".
        entries: The copies.
        is_whole: The objects are saved, and each claim that the backup covers has a consistent copy.
        instant: Says whether its copies fit each other.
    """

    run: int
    namespace: str
    time: float
    plan: int = 0
    before: int | None = None
    objects: str = ""
    entries: list[Entry] = field(default_factory=list)
    is_whole: bool = False
    instant: Instant = Instant.UNKNOWN


@dataclass(frozen=True)
class Index:
    """The contents of one target. Times are seconds since 1970.

    Attributes:
        id: Tells this target from others.
        begun: The time at which the target got its index.
        run: The highest RestorePoint.run so far.
        moments: The restore points, the oldest first. The name is a stored key.
        checked: Namespace -> the time of its last maintenance. "" stands for the cluster's repository.
        damaged: The name of each repository that has failed its last check -> the time of the first such check.
        earlier: The ID of each snapshot in the cluster's repositories -> `run` when it was first seen. This orders
            the copies that version 0.4.0 has written before an update, and after a rollback.
        awaited: The repositories whose first copy has not arrived. No control plane vouches for their snapshots.
        pruned: The name of a claim's repository -> the time at which it last had no unused data. A repository that
            may have gained some since then has no entry.
    """

    id: str
    begun: float
    run: int = 0
    moments: list[RestorePoint] = field(default_factory=list)
    checked: dict[str, float] = field(default_factory=dict)
    damaged: dict[str, float] = field(default_factory=dict)
    earlier: dict[str, int] = field(default_factory=dict)
    awaited: list[str] = field(default_factory=list)
    pruned: dict[str, float] = field(default_factory=dict)

    def entries(self) -> Iterator[tuple[RestorePoint, Entry]]:
        """Yield all copies, the oldest first."""
        return ((point, entry) for point in self.moments for entry in point.entries)

    def with_point(self, point: RestorePoint) -> Index:
        """Return the index with a new restore point, or with a later state of a restore point."""
        points = {other.run: other for other in (*self.moments, point)}
        return replace(self, run=max(self.run, point.run), moments=[points[run] for run in sorted(points)])

    def with_garbage(self, names: Container[str]) -> Index:
        """Return the index in which these repositories need pruning."""
        return replace(self, pruned={name: since for name, since in self.pruned.items() if name not in names})

    def with_pruned(self, name: str) -> Index:
        """Return the index in which a repository needs no pruning."""
        return replace(self, pruned={**self.pruned, name: time.time()})


_INDEX = Reader(Index, "the index of the backup target", REMEDY)


class Contents:
    """The index and the repositories of a target. Threads may share it. All methods raise AgentError or OSError.

    Attributes:
        target: The target.
        keys: This machine's backup keys, the oldest first.
        index: The newest index that can be read, or else an empty one.
        problems: One line for each newer index, which cannot be read.
        unknown_keys: The digests of backup keys that have written here, and that this machine lacks.
        files: The name of each repository -> its `config`, `locks/*` and `snapshots/*`.
        unreadable: The directories of the repositories that were renamed because nothing could open them.
        lease: The lease of a writer, or None.
    """

    def __init__(self, target: Target, lease: Lease | None = None) -> None:
        self.target = target
        self.lease = lease
        self.keys = repository.keys(target.system)
        self.problems: list[str] = []
        self.files: dict[str, set[str]] = defaultdict(set)
        self._lock = threading.Lock()
        parts = ("config", "locks/*", "snapshots/*")
        names = target.find("index/*", *(f"{top}/{part}" for top in ("restic-*", "claims-*/*") for part in parts))
        for match in filter(None, map(_OF_REPOSITORY.fullmatch, names)):
            self.files[match[1]].add(match[2])
        self.unreadable = {"/".join(name.split("/")[:2]) for name in names if UNREADABLE in name}
        versions = sorted(filter(None, map(_FILE.fullmatch, names)), key=lambda match: match[2])
        digests = {match[1] for match in versions} | set(map(repository.digest_in, self.files))
        self.unknown_keys = sorted(digests - {key.digest for key in self.keys})
        # The files of a retired key count as older, because a thief could forge them.
        self._versions = [(key, match[0]) for key in self.keys for match in versions if match[1] == key.digest]
        self._first_file = ""
        self._has_notes = False
        self.index = self._read_newest() or Index(str(uuid.uuid4()), time.time())
        self._last_run = self.index.run

    @property
    def is_stored(self) -> bool:
        """True if the target has an intact index for the current key."""
        return bool(self._versions) and not self._versions[-1][0].is_retired and not self.problems

    def snapshots(self, name: str) -> set[str]:
        """Return the IDs of the snapshots in a repository."""
        return {match[1] for match in map(_SNAPSHOT.fullmatch, self.files.get(name, set()).copy()) if match}

    def list_again(self, name: str) -> None:
        """Read the names of one repository's files again."""
        found = self.target.find(f"{name}/config", f"{name}/locks/*", f"{name}/snapshots/*")
        self.files[name] = {path.removeprefix(f"{name}/") for path in found}

    def next_run(self) -> int:
        """Return the number for a new restore point."""
        with self._lock:
            self._last_run += 1
            return self._last_run

    def require_lease(self) -> None:
        """Raise AgentError unless this process may change the target."""
        if self.lease is None:
            raise AgentError("cannot change the backup target without a lease")
        self.lease.require()

    def note(self, changed: Callable[[Index], Index]) -> None:
        """Make a change whose loss would only repeat some work. The next change() or store_notes() stores it."""
        with self._lock:
            self.index = changed(self.index)
            self._has_notes = True

    def store_notes(self) -> None:
        """Store the index if note() has changed it."""
        if self._has_notes:
            self.change(lambda index: index)

    def change(self, changed: Callable[[Index], Index]) -> None:
        """Store the index that a function makes of the present one."""
        with self._lock:
            self.require_lease()
            index = changed(self.index)
            key = self.keys[-1]
            number = int(self._versions[-1][1][-10:]) + 1 if self._versions else 1
            name = f"index/{key.digest}-{number:010}"
            with tempfile.TemporaryDirectory() as folder:
                file = Path(folder, "index")
                file.write_bytes(sealed.seal(self.target.system, key.text, json.dumps(index, default=vars).encode()))
                self.target.upload(file, name)
            self.index = index
            self._has_notes = False
            self._versions.append((key, name))
            # A disk that is unplugged can lose the last writes. So the file of an earlier lease stays too.
            outdated = [version for version in self._versions[:-2] if version[1] != self._first_file]
            if len(outdated) >= _OUTDATED:
                self.target.delete([name for _, name in outdated])
                self._versions = [version for version in self._versions if version not in outdated]

    def _read_newest(self) -> Index | None:
        with tempfile.TemporaryDirectory() as folder:
            for key, name in reversed(self._versions):
                file = Path(folder, Path(name).name)
                self.target.download(name, file)
                try:
                    content = sealed.unseal(self.target.system, [key.text], file.read_bytes())
                except AgentError:
                    self.problems.append(f"cannot read the list of copies in {name}: the file is damaged")
                else:
                    self._first_file = name
                    return _INDEX.parse(content)
        return None
