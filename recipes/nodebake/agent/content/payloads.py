"""Serve the blobs of payloads.iso and of update bundles to machines.

Anybody who knows a digest may download the blob, even of a private image: machines from thin media have no certificate.
"""

from __future__ import annotations

import hashlib
import threading
import time
from functools import lru_cache
from http import HTTPStatus
from pathlib import Path

from nodebake.protocol import update_round
from nodebake.protocol.image_archive import Span

from ..host.connections import ConcurrencyLimit
from .index import bundles_for_catch_up
from .request import AccessLevel, Request, Route
from .store import IMAGE, RequestError, Store

_RECHECK_S = 300  # anybody can send requests, so not each request hashes a blob


class PayloadDownloads:
    """The route for downloads, with a limit for simultaneous downloads.

    Args:
        own_blobs: The folder with this machine's blobs. It provides the parts that a bundle leaves out.
    """

    def __init__(self, store: Store, own_blobs: Path) -> None:
        self._own_blobs = own_blobs
        self._store = store
        self._downloads = ConcurrencyLimit(total=64, per_address=2)
        self._verification = threading.Lock()
        self._hashing = threading.Lock()
        self.routes = [Route(r"(?:GET|HEAD) /payloads/(\w+)", AccessLevel.ANYBODY, self._get_payload)]

    def _get_payload(self, request: Request, digest: str) -> None:
        is_stored = self._is_public(digest) and self._store.path(digest).exists()
        if not (is_stored or (self._is_shared(digest) and self._has_intact_copy(digest))):
            raise RequestError(HTTPStatus.NOT_FOUND, "this control plane does not have the requested software payload")
        if not self._downloads.acquire(request.peer.address):
            raise RequestError(
                HTTPStatus.TOO_MANY_REQUESTS,
                "cannot send the software payload now: too many downloads are in progress",
                "Try again later",
            )
        # Thousands of machines download the same few blobs. To find damage, one download at a time is enough.
        verify = self._verification.acquire(blocking=False)
        try:
            if is_stored:
                request.answer_blob(self._store, digest, verify=verify)
            else:
                path = self._own_blobs / digest
                with path.open("rb") as file:
                    request.answer_span(file, Span(0, path.stat().st_size), {})
        finally:
            if verify:
                self._verification.release()
            self._downloads.release(request.peer.address)

    def _is_public(self, digest: str) -> bool:
        """Return whether a blob belongs to an entry other than a container image."""
        entries = self._store.entries
        return any(digest in entry.blobs for name, entry in entries.items() if not name.startswith(IMAGE))

    def _has_intact_copy(self, digest: str) -> bool:
        path = self._own_blobs / digest
        try:
            with self._hashing:
                return _sha256(path, (path.stat().st_ctime_ns, time.monotonic() // _RECHECK_S)) == digest
        except OSError:
            return False

    def _is_shared(self, digest: str) -> bool:
        """Return whether a stored update lists a blob as a layer or for all workers, and not only for some pools."""
        manifests = bundles_for_catch_up(self._store.entries).values()
        return any(digest in _shared_parts(self._store.path(manifest)) for manifest in manifests)


@lru_cache(maxsize=8)  # anybody can send requests, and a manifest may list 5,000 machines
def _shared_parts(manifest_file: Path) -> frozenset[str]:
    payloads = update_round.parse(manifest_file.read_bytes()).payloads
    groups = [payload.parts if name.startswith("worker-") else payload.layers for name, payload in payloads.items()]
    return frozenset(part.digest for parts in groups for part in parts)


@lru_cache(maxsize=4096)
def _sha256(path: Path, _cache_key: object) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
