"""Let anybody read the entries of `images` that have `public: true`.

Only the running generation publishes, and an entry that the newest generation has made private stays so after a
rollback. This module has no access to the store with the added images.
"""

from __future__ import annotations

import json
from collections.abc import Container
from http import HTTPStatus
from threading import Lock

from nodebake.protocol import untrusted
from nodebake.protocol.images import image_names
from nodebake.protocol.images.image_archive import media_type_of
from nodebake.protocol.updates import ancestry, facts

from ..host import generations
from ..host.connections import ConcurrencyLimit
from ..host.system import System
from .baked_images import BakedImages
from .registry import answer_tags, digest_header
from .request import AccessLevel, Request, Route
from .store import RequestError


class PublicImages:
    """The registry's route for clients without a certificate."""

    def __init__(self, baked: BakedImages) -> None:
        self._baked = baked
        self._parsing = Lock()  # anybody can make the service parse megabytes, and its memory is limited
        # The pods of a node share its address, and clients fetch several layers at once.
        self._downloads = ConcurrencyLimit(total=64, per_address=8)
        pattern = r"(?:GET|HEAD) /v2/([\w./-]{1,255})/(manifests|blobs|tags)/([\w.:-]+)"
        self.routes = [Route(pattern, AccessLevel.ANYBODY, self._get)]

    def _get(self, request: Request, repository: str, kind: str, reference: str) -> None:
        if not self._downloads.acquire(request.peer.address):
            problem = "cannot answer now: too many downloads are in progress"
            raise RequestError(HTTPStatus.TOO_MANY_REQUESTS, problem, "Try again later")
        try:
            self._answer(request, repository, kind, reference)
        finally:
            self._downloads.release(request.peer.address)

    def _answer(self, request: Request, repository: str, kind: str, reference: str) -> None:
        catalog = self._baked.current
        names = [name for name in catalog.public if _path_of(name) == repository]
        if names:
            private = self._private_names()
            names = [name for name in names if name not in private]
        if not names:
            raise request.peer.refusal or RequestError(
                HTTPStatus.FORBIDDEN,
                "access denied: this request needs the client certificate of a current node of the cluster",
                "Other clients can read only entries of `images` with `public: true`, as REGISTRY/REPOSITORY",
            )
        tags = {tag: catalog.names[name] for name in names if (tag := image_names.parse(name).tag)}
        if kind == "tags":
            answer_tags(request, repository, sorted(tags))
            return
        digest = tags.get(reference, reference.removeprefix("sha256:"))
        if not any(digest in catalog.public[name] for name in names):  # cosign tries its other format only after 404
            raise RequestError(HTTPStatus.NOT_FOUND, f"no public entry of {repository} has {reference}")
        media_type = "application/octet-stream"
        if kind == "manifests":
            with self._parsing:
                media_type = media_type_of(json.loads(self._baked.read(digest, untrusted.LARGEST_DOCUMENT)))
        self._baked.send(request, digest, {"Content-Type": media_type, **digest_header(digest)})

    def _private_names(self) -> Container[str]:
        with self._parsing:
            newest = ancestry.combine([generations.record(System()).newest, generations.highest(System())])
        return newest.facts.get(facts.PRIVATE, {}) if newest else ()


def _path_of(name: str) -> str:
    """Return the repository under which clients ask for an image. They refuse the colon before a port there."""
    parts = image_names.parse(name)
    return f"{parts.registry.replace(':', '_')}/{parts.repository}"
