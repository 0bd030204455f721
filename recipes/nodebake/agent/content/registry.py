"""Pull and push container images (OCI distribution specification 1.1).

An image keeps its full name. containerd names the original registry in the parameter `ns`. Other clients put it
before the repository: CONTROL-PLANE:6444/ghcr.io/team/app is ghcr.io/team/app, and CONTROL-PLANE:6444/app is app.

The registry serves the baked images from the payload, and the added images from the store. If both have a tag, the
baked image wins, because the nodes keep that one. The images of other kept generations come last: `helm rollback`
needs them.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
from collections.abc import Iterator
from http import HTTPStatus
from itertools import islice
from urllib.parse import urlencode

from nodebake.protocol.images import image_names
from nodebake.protocol.images.image_archive import architecture_of, check_architectures, media_type_of
from nodebake.protocol.machine.daemons import CONTENT_PORT
from nodebake.protocol.types import Json
from nodebake.protocol.untrusted import InvalidArchive

from .baked_images import BakedImages
from .replication import Replication
from .request import AccessLevel, Request, Route
from .store import IMAGE, RequestError, Store

log = logging.getLogger(__name__)

_NAME = r"/v2/([a-z0-9][a-z0-9._:/-]{0,254})"
_TAG = r"\w[\w.-]{0,127}"
_HEX = "[0-9a-f]{64}"
_MAX_DOCUMENT_PARTS = 4  # of 1 MiB; a client may ask for any blob as a manifest


class Registry:
    """The routes of the container registry."""

    def __init__(self, store: Store, replication: Replication, baked: BakedImages) -> None:
        self._baked = baked
        self._store = store
        self._replication = replication
        manifest = f"{_NAME}/manifests/({_TAG}|sha256:{_HEX})"
        self.routes = [
            Route("(?:GET|HEAD) /v2/?", AccessLevel.ANYBODY, self._version),
            Route(f"(?:GET|HEAD) {manifest}", AccessLevel.NODE, self._get_manifest),
            Route(f"(?:GET|HEAD) {_NAME}/blobs/sha256:({_HEX})", AccessLevel.NODE, self._get_blob),
            Route(f"GET {_NAME}/tags/list", AccessLevel.NODE, self._list_tags),
            Route("GET /architectures", AccessLevel.ADMINISTRATOR, self._get_architectures),
            Route(f"POST {_NAME}/blobs/uploads/()", AccessLevel.ADMINISTRATOR, self._upload),
            Route(f"(?:PATCH|PUT) {_NAME}/blobs/uploads/({_HEX})", AccessLevel.ADMINISTRATOR, self._upload),
            Route(f"PUT {manifest}", AccessLevel.ADMINISTRATOR, self._put_manifest),
            Route(f"DELETE {_NAME}/manifests/({_TAG})", AccessLevel.ADMINISTRATOR, self._delete),
        ]

    def _version(self, request: Request) -> None:
        request.answer(HTTPStatus.OK, b"{}", {"Docker-Distribution-API-Version": "registry/2.0"})

    def _get_architectures(self, request: Request) -> None:
        request.answer_json(self._baked.current.architectures)

    def _list_tags(self, request: Request, repository: str) -> None:
        prefix = _full_name(request, repository, "")
        baked = {name: digest for name, digest in self._baked.kept.names.items() if name.startswith(prefix)}
        names = {name for name, digest in baked.items() if self._baked.offers(digest, request.peer)}
        names |= {name.removeprefix(IMAGE) for name, entry in self._store.entries.items() if entry.top}
        tags = sorted(name.removeprefix(prefix) for name in names if name.startswith(prefix))
        if not tags:
            raise _not_found(prefix.removesuffix(":"))
        answer_tags(request, repository, tags)

    def _get_manifest(self, request: Request, repository: str, reference: str) -> None:
        digest = reference.partition(":")[2]
        if digest:
            is_baked = self._is_baked(request, digest)
        else:
            name = _full_name(request, repository, reference)
            catalog = self._baked.current if self._added(name) else self._baked.kept
            is_baked = name in catalog.names
            digest = self._resolve_baked(request, name) if is_baked else self._resolve_added(name)
        if not is_baked:
            self._check_added(request, digest)
        document = (
            json.loads(self._baked.read(digest, _MAX_DOCUMENT_PARTS << 20)) if is_baked else self._document(digest)
        )
        self._send_blob(request, digest, media_type_of(document), is_baked=is_baked)

    def _get_blob(self, request: Request, repository: str, digest: str) -> None:
        is_baked = self._is_baked(request, digest)
        if not is_baked:
            self._check_added(request, digest)
        self._send_blob(request, digest, "application/octet-stream", is_baked=is_baked)

    def _check_added(self, request: Request, digest: str) -> None:
        """Raise FileNotFoundError if a node asks for a blob that no added image has. The store also holds bundles."""
        images = (entry for name, entry in self._store.entries.items() if name.startswith(IMAGE))
        if request.peer.access < AccessLevel.ADMINISTRATOR and not any(digest in image.blobs for image in images):
            raise FileNotFoundError(digest)

    def _is_baked(self, request: Request, digest: str) -> bool:
        """Return whether to answer from the payload.

        A push skips the blobs that HEAD finds. The store needs its own copies, because the next payload may lack them.
        """
        may_be_push = request.method == "HEAD" and request.peer.access >= AccessLevel.ADMINISTRATOR
        return not may_be_push and self._baked.offers(digest, request.peer)

    def _send_blob(self, request: Request, digest: str, media_type: str, *, is_baked: bool) -> None:
        headers = {"Content-Type": media_type, **digest_header(digest)}
        if is_baked:
            self._baked.send(request, digest, headers)
            return
        if request.peer.access >= AccessLevel.ADMINISTRATOR:
            os.utime(self._store.path(digest))  # a push skips this blob now, so it must not be collected
        request.answer_blob(self._store, digest, headers)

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
            name = _full_name(request, repository, reference)
            self._check_new_image(name, digest)
            self._store.put(IMAGE + name, digest, self._blobs(digest))
            log.info("user %s added the container image %s (sha256:%s)", request.peer.user, name, digest)
            self._replication.replicate(IMAGE + name)
        _answer_created(request, f"/v2/{repository}/manifests", digest)

    def _check_new_image(self, name: str, digest: str) -> None:
        """Raise RequestError if the image would take the place of a baked image, or of one that more nodes can run."""
        if self._baked.current.names.get(name, digest) != digest:
            raise RequestError(
                HTTPStatus.CONFLICT,
                f"cannot add the container image {name}: another image with this name comes from the build",
                "Use another tag, or change `images` in the cluster file and update the cluster",
            )
        architectures = self._architectures(digest)
        if not architectures:  # a chart or a signature
            return
        try:
            check_architectures(name, architectures, self._baked.current.architectures)
        except InvalidArchive as error:
            raise RequestError(HTTPStatus.BAD_REQUEST, f"cannot add the container image: {error}") from None
        if previous := self._added(name):
            lost = self._architectures(previous).intersection(self._baked.current.architectures) - architectures
            if lost:
                raise RequestError(
                    HTTPStatus.CONFLICT,
                    f"cannot replace the container image {name}: the new image is not for {', '.join(sorted(lost))}",
                    f"Add an image for all architectures, or first run: sudo nodebake images remove {name}",
                )

    def _architectures(self, digest: str) -> set[str]:
        """Return the architectures that the store has of a manifest or an index."""
        try:
            document = self._document(digest)
            if "manifests" in document:
                return {arch for part in document["manifests"] for arch in self._architectures(_hex(part))}
            return {architecture_of(self._document(_hex(document["config"])))} - {""}
        except (FileNotFoundError, RequestError, ValueError):  # an omitted platform, a lost blob, or not an image
            return set()

    def _delete(self, request: Request, repository: str, tag: str) -> None:
        name = _full_name(request, repository, tag)
        if name in self._baked.current.names and not self._added(name):
            raise RequestError(
                HTTPStatus.CONFLICT,
                f"cannot remove the container image {name}: it comes from the build",
                "Remove it from `images` in the cluster file, and update the cluster",
            )
        self._resolve_added(name)
        self._store.put(IMAGE + name, "", ())
        log.info("user %s removed the container image %s", request.peer.user, name)
        self._replication.replicate(IMAGE + name)
        request.answer(HTTPStatus.ACCEPTED)

    def _resolve_baked(self, request: Request, name: str) -> str:
        digest = self._baked.kept.names[name]
        if not self._baked.offers(digest, request.peer):
            pools = ", ".join(self._baked.kept.blobs[digest].pools)
            raise RequestError(
                HTTPStatus.FORBIDDEN,
                f"cannot send the container image {name}: it is limited to the pools {pools}",
                "Run the pod there, or change the image's `pools` in the cluster file",
            )
        return digest

    def _resolve_added(self, name: str) -> str:
        if digest := self._added(name):
            return digest
        raise _not_found(name)

    def _added(self, name: str) -> str:
        """Return the digest of an added image, or an empty string."""
        entry = self._store.entries.get(IMAGE + name)
        return entry.top if entry else ""

    def _document(self, digest: str) -> Json:
        parts = islice(self._store.read(digest), _MAX_DOCUMENT_PARTS)
        return dict(json.loads(b"".join(parts)))

    def _blobs(self, digest: str) -> Iterator[str]:
        """Yield the digests of a manifest and of all blobs that it needs. `docker save` omits platforms of an index."""
        document = self._document(digest)
        yield digest
        if "manifests" not in document:
            yield from map(_hex, (document["config"], *document["layers"]))
            return
        listed = [_hex(part) for part in document["manifests"]]
        stored = [manifest for manifest in listed if self._store.path(manifest).exists()]
        for manifest in stored or listed:
            yield from self._blobs(manifest)


def answer_tags(request: Request, repository: str, tags: list[str]) -> None:
    """Answer with the requested page of a sorted list of tags."""
    tags = [tag for tag in tags if tag > request.query.get("last", "")]
    page = tags[: int(request.query["n"])] if request.query.get("n", "").isdecimal() else tags
    headers = {"Content-Type": "application/json"}
    if page and page != tags:
        query = urlencode({**request.query, "last": page[-1]})
        headers["Link"] = f'</v2/{repository}/tags/list?{query}>; rel="next"'
    request.answer(HTTPStatus.OK, json.dumps({"name": repository, "tags": page}).encode(), headers)


def _full_name(request: Request, repository: str, tag: str) -> str:
    origin = request.query.get("ns", "")
    if origin and not origin.endswith(f":{CONTENT_PORT}"):
        repository = f"{origin}/{repository}"
    name = image_names.parse(repository)
    return f"{name.registry}/{name.repository}:{tag}"


def _hex(descriptor: Json) -> str:
    return str(descriptor["digest"]).partition(":")[2]


def _not_found(name: str) -> RequestError:
    return RequestError(
        HTTPStatus.NOT_FOUND,
        f"the cluster's registry does not have the container image {name}",
        "To list the added images, run on a control plane: sudo nodebake images",
    )


def _answer_created(request: Request, folder: str, digest: str) -> None:
    request.answer(HTTPStatus.CREATED, b"", {"Location": f"{folder}/sha256:{digest}", **digest_header(digest)})


def digest_header(digest: str) -> dict[str, str]:
    return {"Docker-Content-Digest": f"sha256:{digest}"}
