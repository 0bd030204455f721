"""Serve the blobs of payloads.iso and of update bundles to machines.

A digest is not a secret, so only current machines get a blob. Nobody else can occupy a download slot either.
"""

from __future__ import annotations

import hashlib
import threading
import time
from collections.abc import Callable, Sequence
from functools import lru_cache
from http import HTTPStatus
from pathlib import Path

from nodebake.protocol.images.image_files import Span

from ..host.connections import ConcurrencyLimit
from .membership import Membership, StoredBundle, is_withheld
from .request import AccessLevel, Request, Route
from .store import VOLUME, RequestError, Store

_RECHECK_S = 300  # thousands of machines ask for the same blob, so not each request hashes it


class PayloadDownloads:
    """The route for downloads, with a limit for simultaneous downloads.

    Args:
        own_blobs: The folder with this machine's blobs. It provides the parts that a bundle leaves out.
        identify_worker: Returns the name of the worker whose valid bootstrap token a request has, or an empty string.
    """

    def __init__(
        self, store: Store, own_blobs: Path, membership: Membership, identify_worker: Callable[[Request], str]
    ) -> None:
        self._membership = membership
        self._identify_worker = identify_worker
        self._own_blobs = own_blobs
        self._store = store
        self._downloads = ConcurrencyLimit(total=64, per_address=2)
        self._verification = threading.Lock()
        self._hashing = threading.Lock()
        self.routes = [Route(r"(?:GET|HEAD) /payloads/(\w+)", AccessLevel.ANYBODY, self._get_payload)]

    def _get_payload(self, request: Request, digest: str) -> None:
        is_control_plane = request.peer.access == AccessLevel.CONTROL_PLANE
        client = request.peer.address if is_control_plane else self._authenticate(request)
        stored = self._membership.bundles().values()
        bundles = [bundle for bundle in stored if is_control_plane or not is_withheld(bundle, client)]
        is_stored = self._is_listed(digest, bundles) and self._store.path(digest).exists()
        is_shared = any(digest in bundle.shared_parts for bundle in bundles)
        if not (is_stored or (is_shared and self._has_intact_copy(digest))):
            raise RequestError(HTTPStatus.NOT_FOUND, "this control plane does not have the requested software payload")
        if not self._downloads.acquire(client):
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
            self._downloads.release(client)

    def _authenticate(self, request: Request) -> str:
        """Return the name of the machine that has sent a request, or raise RequestError."""
        if name := request.peer.machine or self._identify_worker(request):
            return name
        problem = "access denied: this request needs the credential of a current machine of the cluster"
        raise RequestError(HTTPStatus.FORBIDDEN, problem)

    def _is_listed(self, digest: str, bundles: Sequence[StoredBundle]) -> bool:
        """Return whether a blob has come with payloads.iso or with one of these bundles."""
        manifests = {bundle.digest for bundle in bundles}
        entries = self._store.entries.items()
        return any(
            digest in entry.blobs for name, entry in entries if name.startswith(VOLUME) or entry.top in manifests
        )

    def _has_intact_copy(self, digest: str) -> bool:
        path = self._own_blobs / digest
        try:
            with self._hashing:
                return _sha256(path, (path.stat().st_ctime_ns, time.monotonic() // _RECHECK_S)) == digest
        except OSError:
            return False


@lru_cache(maxsize=4096)
def _sha256(path: Path, _cache_key: object) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
