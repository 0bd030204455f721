"""Stream one claim into the repository, within the limits that keep a tenant from stopping the backup of others."""

from __future__ import annotations

import logging
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import chain

from nodebake.protocol import claims
from nodebake.protocol.errors import AgentError
from nodebake.protocol.quantities import to_bytes
from nodebake.protocol.types import Json

from ..etcd import backup_target
from .archive import Archive, IncompleteArchive
from .program import Program
from .repository import Repository, RepositoryError, file_name
from .survey import Claim

log = logging.getLogger(__name__)

_DEFAULT_LIMIT = "50Gi"
_START_S = 600
_SLOWEST = 20e6  # bytes per second
_RESERVE = 1 << 30  # bytes that stay free on a mounted target, for etcd's backups and for restic's cleanup
_PACK = 16 << 20  # bytes that restic collects before it writes a file
_PROGRESS_S = 10
_RAISE_LIMIT = f" (to allow more, set the annotation {claims.LIMIT} on its namespace)"


@dataclass(frozen=True)
class Taken:
    """A copy that a node has written. All values are the node's word.

    Attributes:
        snapshot: The full ID of restic's snapshot.
        kind: The source of the data.
        size: Bytes on the volume's disk without holes, or the bytes of a backup command's archive.
        is_empty: The copy has only directories.
        directory: The place of the data, relative to the top of the volume. "" is the top.
        fingerprint: The result of still.fingerprint(), or "" for a backup command.
        memo: The facts that still.read_all() needs for the next copy.
        doubt: The cause and the remedies if the copy is not consistent, otherwise "".
    """

    snapshot: str
    kind: claims.Kind
    size: int
    is_empty: bool
    directory: str
    fingerprint: str
    memo: str
    doubt: str


@dataclass(frozen=True)
class Order:
    """A request to copy one claim.

    Attributes:
        claim: The claim.
        repository: The claim's own repository, which must exist.
        tags: The tags of the snapshot, name -> value.
        parent: The last copy in this repository, or None to read everything.
        limit: The largest size of the copy in bytes, if the namespace has one.
    """

    claim: Claim
    repository: Repository
    tags: dict[str, str]
    parent: Taken | None
    limit: int | None


@dataclass(frozen=True)
class Limits:
    """The bytes and the seconds that one copy may take."""

    size: float
    seconds: float

    @classmethod
    def of(cls, namespace: Json) -> Limits:
        """Return the limits for the claims of a namespace. Tenants choose a claim's size, and nothing enforces it."""
        quantity = claims.annotations_of(namespace).get(claims.LIMIT, _DEFAULT_LIMIT)
        try:
            size = to_bytes(quantity)
        except ValueError:
            size = 0
        if not 0 < size < 1 << 56:
            raise AgentError(f"the annotation {claims.LIMIT} of its namespace is not a size such as 200Gi")
        return cls(size, _START_S + size / _SLOWEST)


def store(
    repository: Repository, command: Sequence[str], tags: dict[str, str], limits: Limits, confirm: Callable[[], None]
) -> str:
    """Store a program's tar archive as a copy, and return the snapshot's ID.

    Args:
        repository: The destination.
        command: The program.
        tags: The facts of the copy. `claim` has the claim's name.
        limits: The program is ended when it exceeds them.
        confirm: Runs when the archive is complete, and raises an error to discard the archive.

    Raises:
        RepositoryError: restic has failed.
        AgentError: The program has failed, or has exceeded a limit. There is no new snapshot in either case.
    """
    with closing(Program(command)) as program:
        alarm = threading.Timer(limits.seconds, program.kill)
        alarm.start()
        archive = Archive(program.output)
        try:
            chunks = _bounded(_complete(program, archive, limits, confirm), repository, tags["claim"], limits)
            first = next(chunks)
            all_tags = {**tags, "empty": "true"} if archive.is_empty else tags
            return repository.save(chain([first], chunks), file_name(tags["claim"]), all_tags)
        except AgentError as error:
            if archive.size > _PACK and not isinstance(error, RepositoryError):
                with suppress(RepositoryError):  # the daily upkeep tries again
                    repository.run("prune", "--quiet", "--max-repack-size=0")  # the next claim may need the space
            raise
        finally:
            alarm.cancel()


def _complete(program: Program, archive: Archive, limits: Limits, confirm: Callable[[], None]) -> Iterator[bytes]:
    """Yield the archive. kubectl can succeed after a broken connection, so its exit code alone proves nothing."""

    def check_program() -> None:
        if code := program.wait():
            if time.monotonic() >= deadline:
                raise AgentError(f"the copy has not finished within {limits.seconds / 60:.0f} minutes{_RAISE_LIMIT}")
            raise AgentError(f"the command has failed: {program.last_errors() or f'exit code {code}'}")

    deadline = time.monotonic() + limits.seconds - 1
    try:
        yield from archive.chunks()
    except IncompleteArchive:
        if archive.has_ended:
            check_program()
        raise
    check_program()
    confirm()


def _bounded(chunks: Iterator[bytes], repository: Repository, name: str, limits: Limits) -> Iterator[bytes]:
    mount_point = backup_target.mount_point(repository.system)
    size = 0
    shown_at = time.monotonic()
    for chunk in chunks:
        size += len(chunk)
        if size > limits.size:
            raise AgentError(f"the copy is larger than {limits.size / (1 << 20):.0f} MiB{_RAISE_LIMIT}")
        if mount_point and shutil.disk_usage(mount_point).free < _RESERVE:
            raise AgentError(f"the backup target is full: less than {_RESERVE >> 20} MiB are free in {mount_point}")
        if time.monotonic() - shown_at > _PROGRESS_S:
            log.info("copying %s: %.0f MB so far", name, size / 1e6)
            shown_at = time.monotonic()
        yield chunk
