"""The nodes whose certificates the content service accepts. An update replaces the list while the service runs."""

from __future__ import annotations

import hashlib
import json
import logging
from pathlib import Path
from typing import NamedTuple

log = logging.getLogger(__name__)


class _UserList(NamedTuple):
    pools: dict[str, str]  # by user name
    token_digests: dict[str, str]  # by the name of a machine that is not a worker


class NodeUsers:
    """The user names in a file, which is read again whenever it has been replaced. Thread-safe.

    A missing or damaged file lists nobody, because the lost list may have denied a machine.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        self._cached: tuple[object, _UserList] = (None, _UserList({}, {}))

    def __contains__(self, user: object) -> bool:
        return user in self._current().pools

    def __len__(self) -> int:
        return len(self._current().pools)

    def pool_of(self, user: str) -> str:
        """Return the pool of a node, or an empty string."""
        return self._current().pools.get(user, "")

    def has_token(self, name: str, token: str) -> bool:
        """Return whether this is the report token of a machine. Workers have no token."""
        return hashlib.sha256(token.encode()).hexdigest() == self._current().token_digests.get(name)

    def _current(self) -> _UserList:
        cached_stamp, users = self._cached
        try:
            status = self._file.stat()
            stamp = (status.st_ino, status.st_ctime_ns, status.st_size)
            if stamp != cached_stamp:
                document = json.loads(self._file.read_bytes())
                pools = {user: document["pools"].get(user, "") for user in document["nodes"]}
                users = _UserList(pools, {name: digest for name, (_, digest) in document["servers"].items()})
                self._cached = (stamp, users)
        except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
            log.debug("cannot read the list of nodes in %s: %s", self._file, error)
            return _UserList({}, {})
        return users
