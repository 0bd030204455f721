"""Find out whether this machine's download advances, so that the rollout's deadline can count that as progress."""

from __future__ import annotations

import math
import time
from contextlib import suppress

from nodebake.protocol import paths

from ...host.system import System

_RECENT_S = 60  # long enough for the leader to see the progress in a step that it stores


class DownloadMeter:
    """Watches the downloaded files during one attempt of a rollout."""

    def __init__(self, system: System) -> None:
        self._system = system
        self._attempt_id = ""
        self._largest: dict[str, int] = {}  # file -> its largest size in MiB
        self._grown_at = -math.inf  # monotonic time

    def is_advancing(self, attempt_id: str) -> bool:
        """Return whether a file has recently become larger than ever. A repeated corrupt download does not count."""
        sizes = self._sizes()
        if attempt_id != self._attempt_id:
            self._attempt_id = attempt_id
            self._largest = sizes
        if grown := {file: size for file, size in sizes.items() if size > self._largest.get(file, -1)}:
            self._largest |= grown
            self._grown_at = time.monotonic()
        return time.monotonic() - self._grown_at < _RECENT_S

    def _sizes(self) -> dict[str, int]:
        sizes = {}
        for file in (*self._system.glob(f"{paths.BLOBS}/*"), *self._system.glob(f"{paths.UPDATE_FOLDER}/*.os")):
            with suppress(OSError):  # the download has renamed the file
                sizes[file] = self._system.path(file).stat().st_size >> 20
        return sizes
