"""Push blobs and manifests to an OCI registry."""

from __future__ import annotations

import base64
import os
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Literal
from urllib.parse import urljoin

from recipes.formats import untrusted
from recipes.model.distribution import Repository
from recipes.sources.build_host import BuildHost
from recipes.sources.http_client import HttpClient, TemporaryError
from recipes.sources.oci.registry import ACCEPT, MANIFEST, Registry
from recipes.util.errors import BakeError
from recipes.util.progress import Advance

if TYPE_CHECKING:  # see download.py
    import requests

PIECE = 8 << 20  # bytes per request; a broken connection loses at most one piece
_LOGIN = "log in with podman login or docker login, but not with a credential helper: Nodebake does not read its store"
_REMEDIES = {
    401: _LOGIN,
    403: f"allow this user to push to the repository; {_LOGIN}",
    404: "create the repository, or name another",
}


class Pusher:
    """Client that pushes to one repository. Its methods raise Unreachable and NotServed."""

    def __init__(self, repository: Repository, build_host: BuildHost) -> None:
        build_host = replace(build_host, mirror=None)  # mirror= applies to downloads only
        action = f"push to {repository.host}/{repository.name}"
        self._url = repository.url
        self._registry = Registry(repository, build_host, stored_login(repository.host), "pull,push")
        self._http = HttpClient(action, repository.url, build_host, _REMEDIES)

    def close(self) -> None:
        self._http.close()

    def has(self, kind: Literal["blobs", "manifests"], reference: str) -> bool:
        """Return True if the repository has a blob or manifest. reference: its digest, or the manifest's tag."""
        return self._request("HEAD", f"{self._url}/{kind}/{reference}", 200, 404, headers=ACCEPT).status_code == 200

    def manifest(self, data: bytes, tag: str) -> None:
        self._request("PUT", f"{self._url}/manifests/{tag}", 201, headers={"Content-Type": MANIFEST}, data=data)

    def blob(self, file: BinaryIO, size: int, digest: str, advance: Advance = lambda _: None) -> None:
        """Upload a blob in pieces. After a broken connection, continue with the bytes that the registry lacks.

        size: bytes to send from file
        digest: "sha256:<hex>"
        advance: called with the number of bytes that the registry has received
        """
        sent = 0
        attempts = 0
        upload = self._begin_upload()
        while sent < size:
            file.seek(sent)
            piece = file.read(PIECE)
            headers = {"Content-Type": "application/octet-stream", "Content-Range": f"{sent}-{sent + len(piece) - 1}"}
            try:
                upload = self._request("PATCH", _location(upload), 202, headers=headers, data=piece, retry=False)
                sent = sent + len(piece)
                attempts = 0
            except TemporaryError as error:
                attempts += 1
                self._http.wait(attempts, error)
                # Ask how many bytes the registry has received. The CNCF's registry answers "0-0" for one byte and for
                # none. Its version 2 answers 404 if it has received bytes, but could not confirm them.
                upload = self._request("GET", _location(upload), 204, 404)
                sent = _received(upload)
                if sent <= 1:
                    upload = self._begin_upload()
                    sent = 0
            advance(sent)
        self._request("PUT", _location(upload), 201, params={"digest": digest})

    def _begin_upload(self) -> requests.Response:
        return self._request("POST", f"{self._url}/blobs/uploads/", 202)

    def _request(
        self, method: str, url: str, *accepted: int, headers: Mapping[str, str] | None = None, **options: Any
    ) -> requests.Response:
        """Send a request with the login that the registry requires. See HttpClient.request()."""
        response, _ = self._registry.authorize(
            url,
            lambda login: self._http.request(method, url, *accepted, headers={**(headers or {}), **login}, **options),
        )
        return response


def _location(upload: requests.Response) -> str:
    """Return the URL for the next request of an upload."""
    return urljoin(upload.url, upload.headers.get("Location", ""))


def _received(upload: requests.Response) -> int:
    """Return how many bytes of an upload the registry has received. The header's range includes its last byte."""
    last = upload.headers.get("Range", "").removeprefix("bytes=").partition("-")[2]
    return int(last) + 1 if last.isdecimal() else 0


def stored_login(host: str) -> tuple[str, str] | None:
    """Return the user and password that `podman login` or `docker login` stored for a registry, or None.

    Podman's auth.json, see containers-auth.json(5), comes before Docker's config.json. Raises BakeError if one of the
    files cannot be read.
    """
    runtime = os.environ.get("XDG_RUNTIME_DIR") or f"/run/user/{os.getuid()}"
    podman = os.environ.get("REGISTRY_AUTH_FILE") or f"{runtime}/containers/auth.json"
    docker = Path(os.environ.get("DOCKER_CONFIG") or Path.home() / ".docker") / "config.json"
    return _read_login(Path(podman), host) or _read_login(docker, host)


def _read_login(path: Path, host: str) -> tuple[str, str] | None:
    try:
        logins = untrusted.document(path.read_bytes()).get("auths", {})
        entry = logins.get(host, logins.get(f"https://{host}", {})).get("auth")
        if not entry:
            return None
        user, colon, password = base64.b64decode(entry, validate=True).decode().partition(":")
        if not colon:
            raise ValueError
    except FileNotFoundError:
        return None
    except (OSError, ValueError, AttributeError, TypeError):
        raise BakeError(
            f"cannot read the login for {host}", where=path, remedy=f"write the file again: docker login {host}"
        ) from None
    return user, password
