"""Decide how much one copy may write, so that a large claim cannot stop the backups of etcd and of other claims."""

from __future__ import annotations

from functools import cached_property

from nodebake.protocol.errors import AgentError

from . import storage
from .copier import RAISE_LIMIT
from .repository import REMEDY, Repository, RepositoryError

RESERVE = 1 << 30  # bytes that stay free on a mounted target, for etcd's backups and for restic's cleanup
_SHARE = 10  # a claim leaves a tenth of its repository's size free, in addition to the reserve
_OVERHEAD = 64 << 20  # bytes beyond a limit, for the lists of files


class Allowance:
    """The bytes that a node may add to a repository in one job. `limit` is that of the claim's namespace."""

    def __init__(self, repository: Repository, limit: int | None) -> None:
        self._repository = repository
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
            # The whole repository counts, because each retry would otherwise take most of the rest.
            if room < space.total / _SHARE and room < (taken := self._stored + self._written) / _SHARE:
                raise AgentError(
                    f"the backup target is too full for this claim: its copies take {taken / 1e6:.0f} MB,"
                    f" and the last {room / 1e6:.0f} MB are for smaller claims",
                    "Use a larger target, or delete data from the claim",
                )
        self._written += size

    @cached_property
    def _stored(self) -> int:
        """The bytes of the repository before this job."""
        with storage.opened(self._repository.target, self._repository.name, is_writable=False) as files:
            return max(0, sum(files.listing("data").values()) - self._written)
