"""Pull and push container images (OCI distribution specification 1.1).

An image keeps its full name. containerd names the original registry in the parameter `ns`. Other clients put it
before the repository: CONTROL-PLANE:6444/ghcr.io/team/app is ghcr.io/team/app, and CONTROL-PLANE:6444/app is app.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
from collections.abc import Iterator
from http import HTTPStatus
from itertools import islice

from ..protocol.daemons import CONTENT_PORT
from ..protocol.types import Json
from .replication import Replication
from .request import AccessLevel, Request, Route
from .store import IMAGE, OCI, RequestError, Store

log = logging.getLogger(__name__)

_NAME = r"/v2/([a-z0-9][a-z0-9._:/-]{0,254})"
_TAG = r"\w[\w.-]{0,127}"
_HEX = "[0-9a-f]{64}"
_MAX_DOCUMENT_PARTS = 4  # of 1 MiB; a client may ask for any blob as a manifest


def full_name(repository: str) -> str:
    """Return a repository's name as containerd completes it: app is docker.io/library/app."""
    host, slash, rest = repository.partition("/")
    if not slash or not ("." in host or ":" in host or host == "localhost"):
        host = "docker.io"
        rest = repository
    return f"{host}/library/{rest}" if host == "docker.io" and "/" not in rest else f"{host}/{rest}"


class Registry:
    """The routes of the container registry."""

    def __init__(self, store: Store, replication: Replication) -> None:
        self._store = store
        self._replication = replication
        manifest = f"{_NAME}/manifests/({_TAG}|sha256:{_HEX})"
        self.routes = [
            Route("(?:GET|HEAD) /v2/?", AccessLevel.ANYBODY, self._version),
            Route(f"(?:GET|HEAD) {manifest}", AccessLevel.NODE, self._get_manifest),
            Route(f"(?:GET|HEAD) {_NAME}/blobs/sha256:({_HEX})", AccessLevel.NODE, self._get_blob),
            Route(f"POST {_NAME}/blobs/uploads/()", AccessLevel.ADMINISTRATOR, self._upload),
            Route(f"(?:PATCH|PUT) {_NAME}/blobs/uploads/({_HEX})", AccessLevel.ADMINISTRATOR, self._upload),
            Route(f"PUT {manifest}", AccessLevel.ADMINISTRATOR, self._put_manifest),
            Route(f"DELETE {_NAME}/manifests/({_TAG})", AccessLevel.ADMINISTRATOR, self._delete),
        ]

    def _version(self, request: Request) -> None:
        request.answer(HTTPStatus.OK, b"{}", {"Docker-Distribution-API-Version": "registry/2.0"})

    def _get_manifest(self, request: Request, repository: str, reference: str) -> None:
        by_digest = reference.partition(":")[2]
        digest = by_digest or self._resolve(_entry_name(request, repository, reference))
        document = self._document(digest)
        kind = "index" if "manifests" in document else "manifest"
        media_type = document.get("mediaType") or f"{OCI}.{kind}.v1+json"
        self._send_blob(request, digest, str(media_type))

    def _get_blob(self, request: Request, repository: str, digest: str) -> None:
        self._send_blob(request, digest, "application/octet-stream")

    def _send_blob(self, request: Request, digest: str, media_type: str) -> None:
        if request.peer.access >= AccessLevel.ADMINISTRATOR:
            os.utime(self._store.path(digest))  # a push skips this blob now, so it must not be collected
        request.answer_blob(self._store, digest, {"Content-Type": media_type, **_digest_header(digest)})

    def _upload(self, request: Request, repository: str, name: str) -> None:
        upload = self._store.upload(name)
        self._store.append(upload, request.body, is_image=True)
        digest = request.query.get("digest", "").removeprefix("sha256:")
        if digest:
            self._store.finish(upload, digest)
            _answer_created(request, f"/v2/{repository}/blobs", digest)
        else:
            headers = {
                "Location": f"/v2/{repository}/blobs/uploads/{upload.stem}",
                "Docker-Upload-UUID": upload.stem,
                "Range": f"0-{max(upload.stat().st_size - 1, 0)}",
            }
            request.answer(HTTPStatus.ACCEPTED, b"", headers)

    def _put_manifest(self, request: Request, repository: str, reference: str) -> None:
        content = request.content()
        by_digest = reference.partition(":")[2]
        digest = by_digest or hashlib.sha256(content).hexdigest()
        self._store.add(digest, [content], is_image=True)
        if not by_digest:
            name = _entry_name(request, repository, reference)
            self._store.put(name, digest, self._blobs(digest))
            log.info(
                "the user %s has added the container image %s (sha256:%s)",
                request.peer.user,
                name.removeprefix(IMAGE),
                digest,
            )
            self._replication.replicate(name)
        _answer_created(request, f"/v2/{repository}/manifests", digest)

    def _delete(self, request: Request, repository: str, tag: str) -> None:
        name = _entry_name(request, repository, tag)
        self._resolve(name)
        self._store.put(name, "", ())
        log.info("the user %s has removed the container image %s", request.peer.user, name.removeprefix(IMAGE))
        self._replication.replicate(name)
        request.answer(HTTPStatus.ACCEPTED)

    def _resolve(self, name: str) -> str:
        entry = self._store.entries.get(name)
        if entry is None or not entry.top:
            raise RequestError(
                HTTPStatus.NOT_FOUND,
                f"the cluster's registry does not have the container image {name.removeprefix(IMAGE)}",
                "To list its images, run on a control plane: sudo nodebake images",
            )
        return entry.top

    def _document(self, digest: str) -> Json:
        parts = islice(self._store.read(digest), _MAX_DOCUMENT_PARTS)
        return dict(json.loads(b"".join(parts)))

    def _blobs(self, digest: str) -> Iterator[str]:
        """Yield the digests of a manifest and of all blobs that it needs. `docker save` omits platforms of an index."""
        document = self._document(digest)
        yield digest
        if "manifests" not in document:
            yield from (part["digest"].partition(":")[2] for part in (document["config"], *document["layers"]))
            return
        listed = [part["digest"].partition(":")[2] for part in document["manifests"]]
        stored = [manifest for manifest in listed if self._store.path(manifest).exists()]
        for manifest in stored or listed:
            yield from self._blobs(manifest)


def _entry_name(request: Request, repository: str, tag: str) -> str:
    origin = request.query.get("ns", "")
    if origin and not origin.endswith(f":{CONTENT_PORT}"):
        repository = f"{origin}/{repository}"
    return f"{IMAGE}{full_name(repository)}:{tag}"


def _answer_created(request: Request, folder: str, digest: str) -> None:
    request.answer(HTTPStatus.CREATED, b"", {"Location": f"{folder}/sha256:{digest}", **_digest_header(digest)})


def _digest_header(digest: str) -> dict[str, str]:
    return {"Docker-Content-Digest": f"sha256:{digest}"}
