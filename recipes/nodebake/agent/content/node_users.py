"""The machines that the content service accepts. An update replaces the list while the service runs."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.typed_json import APPLY_AGAIN, Reader, UnreadableRecord

log = logging.getLogger(__name__)


class _UserList(NamedTuple):
    pools: dict[str, str]  # by user name
    servers: dict[str, str]  # name of a machine that is not a worker -> its role
    workers: dict[str, str]  # ID of a bootstrap token -> name of its worker
    revisions: dict[str, int]  # name of a machine with a revoked ISO -> the lowest valid revision of its certificate


class _UsersFile(NamedTuple):
    nodes: list[str]
    pools: dict[str, str]  # only for the nodes that have a pool
    servers: dict[str, str]
    workers: dict[str, str]
    revisions: Mapping[str, int] = {}


USERS_FILE = Reader(_UsersFile, paths.CONTENT_USERS, APPLY_AGAIN)


class NodeUsers:
    """The user names in a file, which is read again whenever it has been replaced. Thread-safe.

    A missing or damaged file lists nobody, because the lost list may have denied a machine.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        self._cached: tuple[object, _UserList] = (None, _UserList({}, {}, {}, {}))

    def __contains__(self, user: object) -> bool:
        return user in self._current().pools

    def __len__(self) -> int:
        return len(self._current().pools)

    def pool_of(self, user: str) -> str:
        """Return the pool of a node, or an empty string."""
        return self._current().pools.get(user, "")

    def has_server(self, name: str) -> bool:
        """Return whether a machine is listed with another role than worker."""
        return name in self._current().servers

    def revision_of(self, name: str) -> int:
        """Return the lowest revision of a machine's certificate that is not revoked."""
        return self._current().revisions.get(name, 0)

    def worker_with(self, token_id: str) -> str:
        """Return the name of the worker whose bootstrap token has this public ID, or an empty string."""
        return self._current().workers.get(token_id, "")

    def _current(self) -> _UserList:
        cached_stamp, users = self._cached
        try:
            status = self._file.stat()
            stamp = (status.st_ino, status.st_ctime_ns, status.st_size)
            if stamp != cached_stamp:
                listed = USERS_FILE.parse(self._file.read_bytes())
                pools = {user: listed.pools.get(user, "") for user in listed.nodes}
                users = _UserList(pools, listed.servers, listed.workers, dict(listed.revisions))
                self._cached = (stamp, users)
        except (OSError, UnreadableRecord) as error:
            log.debug("cannot read the list of nodes in %s: %s", self._file, error)
            return _UserList({}, {}, {}, {})
        return users
