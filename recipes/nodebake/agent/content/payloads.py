"""Serve payloads and the parts of update bundles to machines.

Anybody may download them. They contain no readable secret, and machines verify what they receive.
"""

from __future__ import annotations

import threading
from http import HTTPStatus

from ..host.connections import ConcurrencyLimit
from .request import AccessLevel, Request, Route
from .store import IMAGE, RequestError, Store


class PayloadDownloads:
    """The route for downloads, with a limit for simultaneous downloads."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._downloads = ConcurrencyLimit(total=64, per_address=2)
        self._verification = threading.Lock()
        self.routes = [Route(r"GET /payloads/(\w+)", AccessLevel.ANYBODY, self._get_payload)]

    def _get_payload(self, request: Request, digest: str) -> None:
        if not self._is_public(digest):
            raise RequestError(HTTPStatus.NOT_FOUND, "this control plane does not have the requested software payload")
        if not self._downloads.acquire(request.peer.address):
            raise RequestError(
                HTTPStatus.TOO_MANY_REQUESTS,
                "cannot send the software payload now: too many downloads from this control plane are running",
                "Try again later",
            )
        # Thousands of machines download the same few payloads. To find damage, one download at a time is enough.
        verify = self._verification.acquire(blocking=False)
        try:
            request.answer_blob(self._store, digest, verify=verify)
        finally:
            if verify:
                self._verification.release()
            self._downloads.release(request.peer.address)

    def _is_public(self, digest: str) -> bool:
        """Return whether a blob belongs to an entry other than a container image."""
        entries = self._store.entries
        return any(digest in entry.blobs for name, entry in entries.items() if not name.startswith(IMAGE))
