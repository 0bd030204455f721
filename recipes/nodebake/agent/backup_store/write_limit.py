"""Decide how much one copy may write, so that a large namespace cannot stop the backups of etcd and of others."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property

from nodebake.protocol.errors import AgentError

from ..volumes.calls import RAISE_LIMIT
from . import repository_files
from .repository import REMEDY, Repository, RepositoryError

RESERVE = 1 << 30  # bytes that stay free on a mounted target, for etcd's backups and for restic's cleanup
_SHARE = 10  # a namespace leaves a tenth of its repositories' size free, in addition to the reserve
_INCREMENT = 100  # a namespace of any size may still take a hundredth of the room in one run
_OVERHEAD = 64 << 20  # bytes beyond a limit, for the lists of files


class Allowance:
    """The bytes that a node may add to a repository in one job.

    Args:
        repository: The claim's repository.
        limit: The limit of the claim's namespace.
        siblings: The names of the namespace's other repositories.
    """

    def __init__(self, repository: Repository, limit: int | None, siblings: Sequence[str]) -> None:
        self._repository = repository
        self._names = [repository.name, *siblings]
        self._limit = limit
        self._written = 0

    def admit(self, size: int) -> None:
        """Count a new file, or raise AgentError."""
        # The node checks the limit itself. It may read a busy volume twice, and it may be compromised.
        if self._limit and self._written + size > 2 * self._limit + _OVERHEAD:
            raise AgentError(f"the copy is larger than {self._limit / (1 << 20):.0f} MiB", RAISE_LIMIT)
        if space := self._repository.target.space():
            room = space.free - size - RESERVE
            if room < 0:
                raise RepositoryError(
                    f"the backup target is full: less than {RESERVE >> 20} MiB would stay free", REMEDY
                )
            is_small = self._written + size <= room / _INCREMENT / len(self._names)
            is_tight = room < space.total / _SHARE
            # All repositories count, because each retry and each further claim would otherwise take most of the rest.
            if is_tight and not is_small and room < (taken := self._stored + self._written) / _SHARE:
                raise AgentError(
                    f"the backup target is too full for this claim: its namespace's copies take {taken / 1e6:.0f} MB,"
                    f" and the last {room / 1e6:.0f} MB are for smaller namespaces",
                    "Use a larger target, or remove copies of this namespace",
                )
        self._written += size

    @cached_property
    def _stored(self) -> int:
        """The bytes of the namespace's repositories before this job."""
        total = 0
        for name in self._names:
            with repository_files.opened(self._repository.target, name, is_writable=False) as files:
                total += sum(files.listing("data").values())
        return max(0, total - self._written)
