"""Publish this node's list of set-aside data whenever it changes."""

from __future__ import annotations

import json
import logging
import time
from dataclasses import asdict

from nodebake.protocol.backups import claims

from ..host.files import write_atomic
from ..host.system import System
from ..kube.as_node import connect_as_node
from ..kube.client import MERGE, ApiError
from ..kube.resources import NODES
from ..volumes import set_aside
from ..volumes.set_aside_list import ANNOTATION, FILE, Listing
from . import set_aside_expiry

log = logging.getLogger(__name__)

_PAUSE_S = 1
_SCAN_S = 20
_COMPARE_S = 300  # a restore of etcd, or a new Node, changes the annotation


class Publisher:
    """Publishes each change at once, because a restore may follow a deletion within seconds.

    Args:
        system: This machine.
        node: The name of its Node.
    """

    def __init__(self, system: System, node: str) -> None:
        self._system = system
        self._path = f"{NODES}/{node}"
        self._changed_at: list[int] = []
        self._scan_due = 0.0
        self._compare_due = 0.0
        self._published: str | None = None

    def reconcile(self) -> float:
        """Publish the listing if it has changed, and return the seconds until the next call."""
        watched = [*set_aside.claim_directories(self._system), set_aside_expiry.AGES]
        changed_at = [path.stat().st_mtime_ns for path in map(self._system.path, watched) if path.exists()]
        if changed_at != self._changed_at or time.monotonic() > self._scan_due:
            self._changed_at = changed_at
            self._scan_due = time.monotonic() + _SCAN_S
            listing = Listing.of(set_aside_expiry.entries(self._system))
            text = json.dumps(asdict(listing)) if listing.count else ""
            if text != (self._system.text(FILE) or ""):
                write_atomic(self._system.path(FILE), text, mode=0o644)
            if text != self._published or time.monotonic() > self._compare_due:
                self._annotate(text)
        return _PAUSE_S

    def _annotate(self, text: str) -> None:
        try:
            with connect_as_node(self._system) as connection:
                node = json.loads(connection.exchange("GET", f"{self._path}?resourceVersion=0").checked())
                if claims.annotations_of(node).get(ANNOTATION, "") != text:
                    patch = json.dumps({"metadata": {"annotations": {ANNOTATION: text or None}}}).encode()
                    connection.exchange("PATCH", self._path, patch, {"Content-Type": MERGE}).checked()
        except (OSError, ApiError, ValueError) as error:  # `nodebake status` reports an API that does not answer
            log.debug("cannot publish the list of set-aside data: %s", error)
        else:
            self._published = text
            self._compare_due = time.monotonic() + _COMPARE_S
