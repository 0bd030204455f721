"""Publish this node's list of set-aside data whenever it changes."""

from __future__ import annotations

import json
import time
from dataclasses import asdict

from ..host.system import System
from ..volumes import set_aside
from ..volumes.set_aside_list import ANNOTATION, FILE, Listing
from . import set_aside_expiry
from .publication import Publication

_PAUSE_S = 1
_SCAN_S = 20


class Publisher:
    """Publishes each change at once, because a restore may follow a deletion within seconds.

    Args:
        system: This machine.
        node: The name of its Node.
    """

    def __init__(self, system: System, node: str) -> None:
        self._system = system
        self._publication = Publication(system, node, ANNOTATION, FILE)
        self._changed_at: list[int] = []
        self._scan_due = 0.0

    def reconcile(self) -> float:
        """Publish the listing if it has changed, and return the seconds until the next call."""
        watched = [*set_aside.claim_directories(self._system), set_aside_expiry.AGES]
        changed_at = [path.stat().st_mtime_ns for path in map(self._system.path, watched) if path.exists()]
        if changed_at != self._changed_at or time.monotonic() > self._scan_due:
            self._changed_at = changed_at
            self._scan_due = time.monotonic() + _SCAN_S
            listing = Listing.of(set_aside_expiry.entries(self._system))
            self._publication.update(json.dumps(asdict(listing)) if listing.count else "")
        return _PAUSE_S
