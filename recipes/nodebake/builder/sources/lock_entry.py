"""Use the entries of the lock file without trusting them.

Nobody can review a digest in a merge request. Finding the digest in the cache proves nothing either, because the cache
also holds other people's charts and images. So each build host derives an entry once from its real source, such as
Debian's signed index, and notes that in its cache. Only then does the entry replace a request to that source.
The name of the marker file is a MAC, so other writers of the cache cannot create one.
"""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.util.atomic import disk_errors
from nodebake.builder.util.errors import BakeError


@dataclass(frozen=True, slots=True)
class LockEntry:
    """One key of a section of the lock file. The key or the value must name the source."""

    host: BuildHost
    section: str
    key: str

    def claimed(self) -> Any:
        """Return the value in the lock file, or None. It is untrusted input."""
        return self.host.choices.get(self.section, self.key)

    def verified(self) -> Any:
        """Return the value if this build host has derived the same value from the source. Otherwise return None."""
        value = self.claimed()
        return value if self._marker(value).exists() else None

    def confirm(self, value: Any, source: str) -> None:
        """Lock a value that was just derived from a source, such as "upstream's checksum".

        Raises:
            BakeError: The lock file has another value.
        """
        if self.claimed() not in (None, value):
            raise self.refusal(f"contradicts {source}")
        self.replace(value)

    def replace(self, value: Any) -> None:
        """Lock a value that was just derived from the source, whatever the lock file has."""
        self.mark_verified(value)
        self.host.choices.remember(self.section, self.key, value)

    def mark_verified(self, value: Any) -> None:
        marker = self._marker(value)
        with disk_errors(marker):
            marker.parent.mkdir(parents=True, exist_ok=True)
            marker.touch()

    def refusal(self, reason: str) -> BakeError:
        return BakeError(
            f'cannot use the lock file: the entry "{self.key}" in its section "{self.section}" {reason}',
            where=self.host.choices.path,
            remedy="find out with git log who changed the entry, and restore it. If the source has changed instead, "
            "and you trust that change, remove the entry",
        )

    def _marker(self, value: Any) -> Path:
        claim = json.dumps([self.section, self.key, value], sort_keys=True)
        return self.host.cache.root / "verified" / self.host.cache.mac("verified", claim)
