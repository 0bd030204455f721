"""Write and read the restic repositories at the backup target (https://restic.readthedocs.io, version 0.18).

Each backup key has its own repository, CLUSTER/restic-DIGEST, whose password is that key. A new password would not be
enough after a theft, because a password only wraps the repository's master key. A copy of a claim is a snapshot with
one tar archive. Reading takes no lock, so it works on a full or read-only target. To write, use session.writing().
"""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import StrEnum
from pathlib import Path
from typing import IO
from urllib.parse import quote, unquote

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ..etcd import backup_target
from ..host.system import System
from .program import Program

REMEDY = f"Read {paths.RUNBOOK}/back-up-volumes.md"
# restic repeats a failed request for 15 minutes, with growing pauses. A pause of 10 s means a lasting fault.
_LASTING_FAULT = re.compile(rb"retrying after (\d\d[\d.]*s|\d+m\d)")
# restic stores a snapshot only if this program succeeds. The second pipe confirms that the first one had all data.
_CONFIRMED_INPUT = ("/bin/sh", "-c", 'cat "/dev/fd/$0" && read -r _ < "/dev/fd/$1"')


class RepositoryError(AgentError):
    """restic has failed. The reason is in the target or the repository, and not in the data."""


class Kind(StrEnum):
    """The sources of a copy."""

    APPLICATION = "application"
    IDLE_FILES = "idle-files"  # no pod could write to them
    LIVE_FILES = "live-files"


@dataclass(frozen=True)
class Repository:
    """The repository of one backup key, which need not exist."""

    system: System
    key: str = field(repr=False)
    is_retired: bool = False

    @property
    def name(self) -> str:
        """The directory below that of the cluster."""
        return f"restic-{hashlib.sha256(self.key.encode()).hexdigest()[:8]}"

    def run(self, *arguments: str) -> str:
        """Run a command of restic and return its output, or raise RepositoryError."""
        with self._running(arguments) as restic:
            return restic.output.read().decode(errors="replace")

    def snapshots(self, *ids: str) -> list[Json]:
        """Return the snapshots with these IDs, or all, as restic describes them."""
        return list(json.loads(self.run("snapshots", "--no-lock", "--json", *ids)))

    def copies(self, *ids: str) -> list[Copy]:
        """Return the copies of claims with these IDs, or all, the oldest first."""
        return self.copies_among(self.snapshots(*ids))

    def copies_among(self, snapshots: Iterable[Json]) -> list[Copy]:
        """Return the copies of claims in a result of snapshots(), the oldest first."""
        tagged = ((snapshot, _tags(snapshot)) for snapshot in snapshots)
        found = [_copy(self, snapshot, tags) for snapshot, tags in tagged if "claim" in tags]
        return sorted(found, key=lambda copy: (copy.run, copy.time))

    @contextmanager
    def dump(self, snapshot: str, path: str) -> Iterator[IO[bytes]]:
        """Yield a pipe with a file of a snapshot. Raise RepositoryError afterwards if the data was incomplete."""
        with self._running(["dump", "--no-lock", snapshot, path]) as restic:
            try:
                yield restic.output
            except Exception:
                if not restic.output.read(1):  # if restic has ended the stream early, its reason is the better one
                    self._check("dump", restic)
                raise
            while restic.output.read(1 << 20):  # a reader of tar archives stops before the padding
                pass

    def save(self, chunks: Iterable[bytes], file_name: str, tags: Mapping[str, str]) -> str:
        """Store a file as a snapshot, and return the snapshot's short ID.

        No snapshot is written if `chunks` raises an error, or if this process is killed.

        Args:
            chunks: The content, at least one byte.
            file_name: A name without a slash, which restic 0.18.0 does not support.
            tags: Name -> value.
        """
        options = [f"--tag={name}={quote(value)}" for name, value in tags.items()]
        options += [f"--stdin-filename={file_name}", "--stdin-from-command"]
        with _pipe() as (data_source, data), _pipe() as (confirmation_source, confirmation):
            descriptors = [data_source.fileno(), confirmation_source.fileno()]
            arguments = ["backup", *options, "--", *_CONFIRMED_INPUT, *map(str, descriptors)]
            with self._running(arguments, descriptors) as restic:
                data_source.close()
                confirmation_source.close()
                with suppress(BrokenPipeError), confirmation, data:  # restic has failed, and says why
                    data.writelines(chunks)
                    data.close()
                    confirmation.write(b"complete\n")
                summary = restic.output.read().decode(errors="replace")
        return str(re.findall(r"snapshot (\w+) saved", summary)[-1])

    @contextmanager
    def _running(self, arguments: Sequence[str], descriptors: Sequence[int] = ()) -> Iterator[Program]:
        command = [str(self.system.path(f"{paths.PROGRAMS}/restic")), "--no-cache", *arguments]
        with (
            backup_target.attached(self.system) as target,
            closing(
                Program(command, self._environment(target), descriptors=descriptors, fatal=_LASTING_FAULT)
            ) as restic,
        ):
            yield restic
            self._check(arguments[0], restic)

    def _check(self, command: str, restic: Program) -> None:
        if code := restic.wait():
            reason = restic.last_errors() or f"exit code {code}"
            raise RepositoryError(f"cannot use the repository {self.name}: restic {command} failed: {reason}", REMEDY)

    def _environment(self, target: backup_target.Target) -> dict[str, str]:
        """Return all variables of restic. Those of root's shell could set a proxy, or another repository."""
        variables = {"PATH": "/usr/bin:/bin", "HOME": "/", "TZ": "UTC", "RESTIC_PASSWORD": self.key}
        return variables | target.restic_variables(self.name)


@dataclass(frozen=True)
class Copy:
    """A copy of a claim.

    Attributes:
        id: The short ID of restic's snapshot.
        name: NAMESPACE/CLAIM.
        time: The beginning of the copy.
        size: Bytes of the tar archive.
        kind: The source of the archive.
        directory: The place of the archive's contents, relative to the top of the volume. "" is the top.
        is_empty: The archive has only directories.
        before: The number of the generation whose update made the copy, or None.
        uid: The UID of the claim, which changes if the claim is created again.
        node: The node of a local volume, or "".
        repository: The repository that has the copy.
        run: Counts the runs that have written to the repository. It orders the copies, because a clock can be wrong.
    """

    id: str
    name: str
    time: datetime
    size: int
    kind: Kind
    directory: str
    is_empty: bool
    before: int | None
    uid: str
    node: str
    repository: Repository
    run: int = 0

    @property
    def is_consistent(self) -> bool:
        """False if a pod could change the files during the copy."""
        return self.kind != Kind.LIVE_FILES

    @property
    def remarks(self) -> list[str]:
        """The facts by which an operator chooses a copy."""
        remarks = {
            "consistent" if self.is_consistent else "not consistent": True,
            "empty": self.is_empty,
            f"before generation {self.before}": self.before is not None,
            "retired key": self.repository.is_retired,
        }
        return [remark for remark, applies in remarks.items() if applies]

    def describe(self) -> str:
        """Return the ID, the time and the remarks."""
        return ", ".join([f"{self.id} of {self.time:%Y-%m-%d %H:%M} UTC", *self.remarks])


def of_keys(system: System) -> list[Repository]:
    """Return a repository for each of this machine's backup keys, the oldest first. The last is the current one."""
    retired = (system.text(paths.RETIRED_BACKUP_KEYS) or "").split()
    current = Repository(system, system.path(paths.ETCD_BACKUP_KEY).read_text().strip())
    return [*(Repository(system, key, is_retired=True) for key in reversed(retired)), current]


def names_at_target(system: System) -> set[str]:
    """Return the names of the cluster's repositories. Unlike restic, rclone fails quickly if the target is missing."""
    with backup_target.attached(system) as target:
        return {Path(name).parent.name for name in target.find("restic-*/config")}


def last_good(candidates: Sequence[Copy], name: str) -> Copy | None:
    """Return a claim's newest copy that is not empty, or else its newest copy. `candidates` begin with the oldest."""
    newest_first = [copy for copy in reversed(candidates) if copy.name == name]
    return min(newest_first, key=lambda copy: copy.is_empty, default=None)


def file_name(claim: str) -> str:
    """Return the name of a claim's archive in a snapshot. Kubernetes allows no underscore in a name."""
    return f"{claim.replace('/', '_')}.tar"


def read(copy: Copy) -> AbstractContextManager[IO[bytes]]:
    """Return a context with a pipe that has a copy's archive. See Repository.dump()."""
    return copy.repository.dump(copy.id, file_name(copy.name))


def _tags(snapshot: Json) -> dict[str, str]:
    pairs = (tag.partition("=") for tag in snapshot.get("tags") or ())
    return {name: unquote(value) for name, _, value in pairs}


def _copy(repository: Repository, snapshot: Json, tags: Mapping[str, str]) -> Copy:
    return Copy(
        id=snapshot["short_id"],
        name=tags["claim"],
        time=datetime.fromisoformat(snapshot["time"]).astimezone(UTC),
        size=snapshot.get("summary", {}).get("total_bytes_processed", 0),
        kind=next((kind for kind in Kind if kind == tags.get("kind")), Kind.LIVE_FILES),
        directory=tags.get("directory", ""),
        is_empty="empty" in tags,
        before=int(tags["before"]) if tags.get("before", "").isdecimal() else None,
        uid=tags.get("uid", ""),
        node=tags.get("node", ""),
        repository=repository,
        run=int(tags["run"]) if tags.get("run", "").isdecimal() else 0,
    )


@contextmanager
def _pipe() -> Iterator[tuple[IO[bytes], IO[bytes]]]:
    source, sink = os.pipe()
    with os.fdopen(source, "rb") as reader, os.fdopen(sink, "wb") as writer:
        yield reader, writer
