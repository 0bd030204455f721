"""Pull and push container images (OCI distribution specification 1.1).

An image keeps its full name. containerd names the original registry in the parameter `ns`. Other clients put it
before the repository: CONTROL-PLANE:6444/ghcr.io/team/app is ghcr.io/team/app, and CONTROL-PLANE:6444/app is app.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterator

from ..protocol.daemons import CONTENT_PORT
from ..protocol.types import Json
from .replication import Replication
from .server import Rank, Request, Route
from .store import IMAGE, Rejected, Store

_NAME = r"/v2/([a-z0-9][a-z0-9._:/-]{0,254})"
_TAG = r"\w[\w.-]{0,127}"
_HEX = "[0-9a-f]{64}"
OCI = "application/vnd.oci.image"


def full_name(repository: str) -> str:
    """Return a repository's name as containerd completes it: app is docker.io/library/app."""
    host, slash, rest = repository.partition("/")
    if not slash or not ("." in host or ":" in host or host == "localhost"):
        host = "docker.io"
        rest = repository
    return f"{host}/library/{rest}" if host == "docker.io" and "/" not in rest else f"{host}/{rest}"


class Registry:
    def __init__(self, store: Store, replication: Replication) -> None:
        self._store = store
        self._replication = replication
        manifest = f"{_NAME}/manifests/({_TAG}|sha256:{_HEX})"
        self.routes = [
            Route("(?:GET|HEAD) /v2/?", Rank.ANYBODY, self._version),
            Route(f"(?:GET|HEAD) {manifest}", Rank.NODE, self._get_manifest),
            Route(f"(?:GET|HEAD) {_NAME}/blobs/sha256:({_HEX})", Rank.NODE, self._get_blob),
            Route(f"POST {_NAME}/blobs/uploads/()", Rank.ADMINISTRATOR, self._upload),
            Route(f"(?:PATCH|PUT) {_NAME}/blobs/uploads/({_HEX})", Rank.ADMINISTRATOR, self._upload),
            Route(f"PUT {manifest}", Rank.ADMINISTRATOR, self._put_manifest),
            Route(f"DELETE {_NAME}/manifests/({_TAG})", Rank.ADMINISTRATOR, self._delete),
        ]

    def _version(self, request: Request) -> None:
        request.answer(200, b"{}", {"Docker-Distribution-API-Version": "registry/2.0"})

    def _get_manifest(self, request: Request, repository: str, reference: str) -> None:
        by_digest = reference.partition(":")[2]
        digest = by_digest or self._resolve(_entry_name(request, repository, reference))
        document = self._document(digest)
        kind = document.get("mediaType") or f"{OCI}.{'index' if 'manifests' in document else 'manifest'}.v1+json"
        self._get_blob(request, repository, digest, str(kind))

    def _get_blob(self, request: Request, repository: str, digest: str, kind: str = "application/octet-stream") -> None:
        if request.rank >= Rank.ADMINISTRATOR:
            os.utime(self._store.path(digest))  # a push skips this blob now, so it must not be collected
        request.answer_file(self._store.path(digest), {"Content-Type": kind, **_digest_header(digest)})

    def _upload(self, request: Request, repository: str, name: str) -> None:
        upload = self._store.upload(name)
        self._store.append(upload, request.body, is_image=True)
        if digest := request.query.get("digest", "").removeprefix("sha256:"):
            self._store.finish(upload, digest)
            request.answer(201, b"", {"Location": f"/v2/{repository}/blobs/sha256:{digest}", **_digest_header(digest)})
        else:
            place = {"Location": f"/v2/{repository}/blobs/uploads/{upload.stem}", "Docker-Upload-UUID": upload.stem}
            request.answer(202, b"", {**place, "Range": f"0-{max(upload.stat().st_size - 1, 0)}"})

    def _put_manifest(self, request: Request, repository: str, reference: str) -> None:
        content = request.content()
        by_digest = reference.partition(":")[2]
        digest = by_digest or hashlib.sha256(content).hexdigest()
        self._store.add(digest, [content], is_image=True)
        if not by_digest:
            name = _entry_name(request, repository, reference)
            self._store.put(name, digest, self._blobs(digest))
            print(f"{request.user} has added {name!r}: sha256:{digest}", flush=True)
            self._replication.spread(name)
        request.answer(201, b"", {"Location": f"/v2/{repository}/manifests/sha256:{digest}", **_digest_header(digest)})

    def _delete(self, request: Request, repository: str, tag: str) -> None:
        name = _entry_name(request, repository, tag)
        self._resolve(name)
        self._store.put(name, "", ())
        print(f"{request.user} has removed {name!r}", flush=True)
        self._replication.spread(name)
        request.answer(202)

    def _resolve(self, name: str) -> str:
        entry = self._store.entries.get(name)
        if entry is None or not entry.top:
            raise Rejected(404, f"the control planes do not have {name.removeprefix(IMAGE)}")
        return entry.top

    def _document(self, digest: str) -> Json:
        with self._store.path(digest).open("rb") as file:
            return dict(json.loads(file.read(4 << 20)))

    def _blobs(self, digest: str) -> Iterator[str]:
        """Yield a manifest and all that it needs. An index may lack platforms, as `docker save` writes it."""
        document = self._document(digest)
        yield digest
        if "manifests" not in document:
            yield from (part["digest"].partition(":")[2] for part in (document["config"], *document["layers"]))
            return
        listed = [part["digest"].partition(":")[2] for part in document["manifests"]]
        for manifest in [part for part in listed if self._store.path(part).exists()] or listed:
            yield from self._blobs(manifest)


def _entry_name(request: Request, repository: str, tag: str) -> str:
    origin = request.query.get("ns", "")
    is_mirrored = origin and not origin.endswith(f":{CONTENT_PORT}")
    return f"{IMAGE}{full_name(f'{origin}/{repository}' if is_mirrored else repository)}:{tag}"


def _digest_header(digest: str) -> dict[str, str]:
    return {"Docker-Content-Digest": f"sha256:{digest}"}
