"""Write and read the restic repositories at the backup target (https://restic.readthedocs.io, version 0.18).

Each claim has a repository, CLUSTER/claims-DIGEST/UID, whose password is derived from the backup key. So a node can
read only the copies of its own claims. The cluster's repository, CLUSTER/restic-DIGEST, has the added images and the
copies of version 0.4.0. Its password is the backup key.

DIGEST names that key, and a new key gets new repositories. A new password would not be enough after a theft, because a
password only wraps a repository's master key. Reading takes no lock, so it works on a full or read-only target.
To write, use session.writing().
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import tempfile
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime
from itertools import pairwise
from pathlib import Path
from typing import IO
from urllib.parse import quote, unquote

from nodebake.protocol import paths
from nodebake.protocol.backups.claims import Kind
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ..etcd.backup_target import Target
from ..host.system import System
from ..volumes.program import Program

REMEDY = f"Read {paths.RUNBOOK}/back-up.md"
VOLUME = "/volume"  # the place of a claim's files in a snapshot
# restic repeats a failed request for 15 minutes, with growing pauses. A pause of 10 s means a lasting fault.
# The message only shortens the wait: without it, the lack of progress ends restic.
_LASTING_FAULT = re.compile(rb"retrying after (\d\d[\d.]*s|\d+m\d)")
_OPEN = ("cat", "--no-lock", "config")
_NOT_OPENED = (1, 10, 12)  # restic's exit codes for a failure, a missing `config`, and no key that fits
_SHORTEST_CONFIG = 32  # bytes of a nonce and a signature. With fewer, restic crashes as if it had no memory
# restic stores a snapshot only if this program succeeds. The second pipe confirms that the first one had all data.
_CONFIRMED_INPUT = ("/bin/sh", "-c", 'cat "/dev/fd/$0" && read -r _ < "/dev/fd/$1"')


class RepositoryError(AgentError):
    """restic has failed. The reason is in the target or the repository, and not in the data."""


@dataclass(frozen=True)
class Key:
    """A backup key. `doit rekey backup-key` retires it."""

    text: str = field(repr=False)
    is_retired: bool = False

    @property
    def digest(self) -> str:
        """The key's name at the target."""
        return _sha256(self.text)[:8]

    def of_cluster(self, target: Target) -> Repository:
        """Return the cluster's repository."""
        return Repository(target, f"restic-{self.digest}", self.text, self.is_retired)

    def of_claim(self, target: Target, uid: str) -> Repository:
        """Return the repository of the claim with this UID."""
        return Repository(target, f"claims-{self.digest}/{uid}", _sha256(self.text + uid), self.is_retired)


@dataclass(frozen=True)
class Repository:
    """A repository, which need not exist.

    Attributes:
        target: The backup target.
        name: The directory below that of the cluster.
        password: The password.
        is_retired: Its backup key is retired.
        stop: Ends a running restic, which loses nothing by that.
    """

    target: Target = field(compare=False)
    name: str
    password: str = field(repr=False)
    is_retired: bool = False
    stop: threading.Event | None = field(default=None, compare=False)

    @property
    def is_of_claim(self) -> bool:
        """False for the cluster's repository."""
        return "/" in self.name

    def run(self, *arguments: str, directory: str = "/") -> str:
        """Run a command of restic in a working directory, and return its output. Raise RepositoryError."""
        with self._running(arguments, directory=directory) as restic:
            return restic.output.read().decode(errors="replace")

    def snapshots(self) -> list[Json]:
        """Return the snapshots as restic describes them."""
        return list(json.loads(self.run("snapshots", "--no-lock", "--json")))

    def check(self, subset: str) -> list[str] | None:
        """Check the structure, and a part of the data such as "3/28".

        Returns:
            None if all is intact, and otherwise the IDs of the broken packs. Other damage leaves that list empty.
        """
        summary: Json = {}
        try:
            with self._running(["check", "--no-lock", "--json", f"--read-data-subset={subset}"]) as restic:
                for line in restic.output:
                    with suppress(ValueError):
                        summary = json.loads(line)
        except RepositoryError:
            if not summary.get("num_errors"):
                raise
            self.run(*_OPEN)  # the summary also counts an error if the target cannot be reached
            return list(summary.get("broken_packs") or ())
        return None

    def cannot_open(self) -> bool:
        """Return True if the configuration or the keys are damaged. Raise AgentError if they cannot be fetched.

        restic has the same exit code for most damage as for an outage, so it is tried on a local copy of these files.
        """
        with tempfile.TemporaryDirectory() as folder:
            selection = ("--include=/config", "--include=/keys/*")
            self.target.rclone("read from", "copy", *selection, self.target.path(f"{self.name}/"), folder)
            config = Path(folder, "config")
            if not any(Path(folder).iterdir()):  # the whole target may have vanished
                return False
            if config.exists() and config.stat().st_size < _SHORTEST_CONFIG:
                return True
            command = [str(self._program), "--no-cache", f"--repo={folder}", *_OPEN]
            with closing(Program(command, self._environment(), must_progress=True)) as restic:
                return restic.wait() in _NOT_OPENED

    def has_duplicates(self) -> bool:
        """Return whether the index lists any data twice."""
        with self._running(["list", "--no-lock", "blobs"]) as restic:
            hashes = sorted(map(hash, restic.output))  # the lines themselves would need much more memory
        return any(first == second for first, second in pairwise(hashes))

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

    def save(self, chunks: Iterable[bytes], file_name: str, tags: Mapping[str, str]) -> None:
        """Store a file as a snapshot.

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
                restic.output.read()

    @property
    def _program(self) -> Path:
        return self.target.system.path(f"{paths.PROGRAMS}/restic")

    @contextmanager
    def _running(
        self, arguments: Sequence[str], descriptors: Sequence[int] = (), directory: str = "/"
    ) -> Iterator[Program]:
        command = ["env", f"--chdir={directory}", str(self._program), "--no-cache", *arguments]
        variables = self._environment()
        restic = Program(command, variables, descriptors=descriptors, fatal=_LASTING_FAULT, must_progress=True)
        with closing(restic), _killed_by(self.stop, restic):
            yield restic
            self._check(arguments[0], restic)

    def _check(self, command: str, restic: Program) -> None:
        if code := restic.wait():
            reason = restic.last_errors() or f"exit code {code}"
            raise RepositoryError(f"cannot use the repository {self.name}: restic {command} failed: {reason}", REMEDY)

    def _environment(self) -> dict[str, str]:
        """Return all variables of restic. Those of root's shell could set a proxy, or another repository."""
        variables = {"PATH": "/usr/bin:/bin", "HOME": "/", "TZ": "UTC", "RESTIC_PASSWORD": self.password}
        return variables | self.target.restic_variables(self.name)


@dataclass(frozen=True)
class Taken:
    """A copy that a node has written. All values are the node's word.

    Attributes:
        snapshot: The full ID of restic's snapshot.
        kind: The source of the data.
        size: Bytes on the volume's disk without holes, or the bytes of a backup command's archive.
        is_empty: The copy has only directories.
        directory: The place of the data, relative to the top of the volume. "" is the top.
        fingerprint: The result of scan.fingerprint(), or "" for a backup command.
        doubt: The cause and the remedies if the copy is not consistent, otherwise "".
        memo: Unused. After a rollback, version 0.5.0 cannot read an index without this key.
    """

    snapshot: str
    kind: Kind
    size: int
    is_empty: bool
    directory: str
    fingerprint: str
    doubt: str
    memo: str = ""


@dataclass(frozen=True)
class Copy:
    """A copy of a claim.

    Attributes:
        snapshot: The ID of restic's snapshot. The copies of an unchanged claim share it.
        name: NAMESPACE/CLAIM.
        time: The beginning of the copy.
        size: Bytes on the volume's disk without holes, or the bytes of an archive.
        kind: The source of the data.
        directory: The place of the data, relative to the top of the volume. "" is the top.
        is_empty: The copy has only directories.
        before: The number of the generation whose update made the copy, or None.
        uid: The UID of the claim, which changes if the claim is created again.
        node: The node of a local volume, or "".
        repository: The repository that has the copy.
        run: Counts the runs that have written to the target. It orders the copies, because a clock can be wrong.
        doubt: Why the copy is not consistent, if that is known, or "".
        fingerprint: The result of scan.fingerprint() for the volume, or "".
        continues: The series that a restore had given to the claim, or "". See series.py.
    """

    snapshot: str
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
    doubt: str = ""
    fingerprint: str = ""
    continues: str = ""

    @property
    def id(self) -> str:
        """The short ID, which the operator types."""
        return self.snapshot[:8]

    @property
    def is_archive(self) -> bool:
        """True if the snapshot has one tar archive, and not the claim's files."""
        return self.kind == Kind.APPLICATION or not self.repository.is_of_claim

    @property
    def is_consistent(self) -> bool:
        """False if the files may be from different times, or incomplete."""
        return self.kind != Kind.LIVE_FILES and not self.doubt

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


def keys(system: System) -> list[Key]:
    """Return this machine's backup keys, the oldest first. The last is the current one."""
    retired = (system.text(paths.RETIRED_BACKUP_KEYS) or "").split()
    current = Key(system.path(paths.ETCD_BACKUP_KEY).read_text().strip())
    return [*(Key(text, is_retired=True) for text in reversed(retired)), current]


def digest_in(name: str) -> str:
    """Return Key.digest for the name of a repository."""
    return name.partition("-")[2][:8]


def last_good(candidates: Sequence[Copy], name: str) -> Copy | None:
    """Return a claim's newest copy that is not empty, or else its newest copy. `candidates` begin with the oldest."""
    newest_first = [copy for copy in reversed(candidates) if copy.name == name]
    return min(newest_first, key=lambda copy: copy.is_empty, default=None)


def file_name(claim: str) -> str:
    """Return the name of a claim's archive in a snapshot. Kubernetes allows no underscore in a name."""
    return f"{claim.replace('/', '_')}.tar"


def read(copy: Copy) -> AbstractContextManager[IO[bytes]]:
    """Return a context with a pipe that has a copy as a tar archive. See Repository.dump()."""
    if copy.is_archive:
        return copy.repository.dump(copy.snapshot, file_name(copy.name))
    return copy.repository.dump(f"{copy.snapshot}:{VOLUME}", "/")


def tags_of(snapshot: Json) -> dict[str, str]:
    """Return name -> value for the tags of a result of Repository.snapshots()."""
    pairs = (tag.partition("=") for tag in snapshot.get("tags") or ())
    return {name: unquote(value) for name, _, value in pairs}


def _sha256(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


@contextmanager
def _killed_by(stop: threading.Event | None, program: Program) -> Iterator[None]:
    has_ended = threading.Event()

    def watch(event: threading.Event) -> None:
        while not has_ended.wait(1):
            if event.is_set():
                program.kill()

    if stop:
        threading.Thread(target=watch, args=(stop,), daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()


@contextmanager
def _pipe() -> Iterator[tuple[IO[bytes], IO[bytes]]]:
    source, sink = os.pipe()
    with os.fdopen(source, "rb") as reader, os.fdopen(sink, "wb") as writer:
        yield reader, writer
