"""The nodes whose certificates the content service accepts. An update replaces the list while the service runs."""

from __future__ import annotations

import json
import logging
from pathlib import Path

log = logging.getLogger(__name__)


class NodeUsers:
    """The user names in a file, which is read again whenever it has been replaced. Thread-safe.

    A missing or damaged file lists nobody, because the lost list may have denied a machine.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        self._cached: tuple[object, dict[str, str]] = (None, {})

    def __contains__(self, user: object) -> bool:
        return user in self._current()

    def __len__(self) -> int:
        return len(self._current())

    def pool_of(self, user: str) -> str:
        """Return the pool of a node if images are limited to that pool, otherwise an empty string."""
        return self._current().get(user, "")

    def _current(self) -> dict[str, str]:
        cached_stamp, users = self._cached
        try:
            status = self._file.stat()
            stamp = (status.st_ino, status.st_ctime_ns, status.st_size)
            if stamp != cached_stamp:
                document = json.loads(self._file.read_bytes())
                users = {user: document.get("pools", {}).get(user, "") for user in document["nodes"]}
                self._cached = (stamp, users)
        except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
            log.debug("cannot read the list of nodes in %s: %s", self._file, error)
            return {}
        return users
