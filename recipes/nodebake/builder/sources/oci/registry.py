"""Access the repositories of OCI registries, as the OCI distribution specification (v1.1) describes.

No Python library is suitable: neither oras (0.2.43) nor python-dxf (12.1.1) can resume an interrupted transfer.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, TypeVar
from urllib.parse import urlsplit

from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.download import fetch, fetch_unpinned, mirror_url
from nodebake.builder.sources.http_client import HttpClient, NotServed
from nodebake.protocol import untrusted

MANIFEST = "application/vnd.oci.image.manifest.v1+json"
_TYPES = (
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
    MANIFEST,
    "application/vnd.docker.distribution.manifest.v2+json",
)
_ACCEPT = {"Accept": ", ".join(_TYPES)}
Result = TypeVar("Result")


@dataclass(frozen=True, slots=True)
class Repository:
    """A repository in an OCI registry (OCI distribution specification v1.1)."""

    registry: str  # "https://registry.example.internal:5000"
    name: str

    @property
    def host(self) -> str:
        return self.registry.partition("://")[2]

    @property
    def url(self) -> str:
        """The base URL of the repository's blobs and manifests."""
        return f"{self.registry}/v2/{self.name}"


class Registry:
    """One repository of a registry, with the login that it requires.

    Args:
        credentials: User and password. They are sent only over TLS, and only to the registry and to the token service
            that it names. Mirrors and the targets of redirects do not get them.
    """

    def __init__(
        self,
        repository: Repository,
        build_host: BuildHost,
        credentials: tuple[str, str] | None = None,
    ) -> None:
        self.repository = repository
        self._build_host = build_host
        self._credentials = credentials if build_host.mirror is None else None
        self._login: dict[str, str] = {}  # the Authorization header, once the registry has required it

    def fetch(self, kind: Literal["blobs", "manifests"], digest: str, limit: int) -> Path:
        """Return the path of a blob, manifest or index in the cache. If the cache lacks it, download it.

        Args:
            limit: Maximum size in bytes.

        Raises:
            Unreachable: If the registry does not answer.
            NotServed: If the registry refuses a request.
            WrongBytes: If a download does not match its digest.
        """
        url = f"{self.repository.url}/{kind}/{digest}"
        title = f"{self.repository.host}/{self.repository.name} ({kind.removesuffix('s')})"
        accept = _ACCEPT if kind == "manifests" else {}
        return self._authorize(
            lambda login: fetch(url, digest, self._build_host, title=title, headers=accept | login, limit=limit)
        )

    def fetch_tag(self, tag: str) -> bytes:
        """Return the manifest or index that a tag names now.

        Raises:
            Unreachable: If the registry does not answer.
            NotServed: If the registry refuses a request.
        """
        url = f"{self.repository.url}/manifests/{tag}"
        limit = untrusted.LARGEST_DOCUMENT
        title = f"{self.repository.host}/{self.repository.name}:{tag}"
        return self._authorize(
            lambda login: fetch_unpinned(url, self._build_host, title=title, headers=_ACCEPT | login, limit=limit)
        )

    def _authorize(self, send: Callable[[dict[str, str]], Result]) -> Result:
        """Call send() with the Authorization header of the last login, or without headers before the first login.

        If the registry requires a login, log in and call send() again.
        """
        try:
            return send(self._login)
        except NotServed as refusal:
            if refusal.status != 401:
                raise
            self._login = self._log_in(refusal)
        return send(self._login)

    def _log_in(self, refusal: NotServed) -> dict[str, str]:
        """Return the Authorization header that a refused request needs.

        The registry's challenge asks either for the password ("Basic"), or for a token from the service that the
        challenge names ("Bearer").

        Raises:
            NotServed: The refusal itself, if the challenge cannot be answered. Also if the password would be sent
                without TLS, or if the service returns no token.
        """
        scheme, _, parameters = refusal.challenge.partition(" ")
        challenge = {key.lower(): value for key, value in re.findall(r'(\w+)="([^"]*)"', parameters)}
        url = str(refusal.where)
        service = url
        if scheme.lower() == "bearer" and "realm" in challenge:
            service = str(mirror_url(challenge["realm"], self._build_host.mirror))
        elif scheme.lower() != "basic" or self._credentials is None:
            raise refusal
        password = {}
        if self._credentials:
            if not (url.startswith("https://") and service.startswith("https://")):
                raise NotServed(
                    f"cannot log in to {self.repository.host}: the password would be sent without encryption",
                    where=service,
                    remedy="serve the registry, and the token service that it names, over https://",
                )
            encoded = base64.b64encode(":".join(self._credentials).encode()).decode()
            password = {"Authorization": f"Basic {encoded}"}
        return password if scheme.lower() == "basic" else self._get_token(service, challenge, password)

    def _get_token(self, service: str, challenge: Mapping[str, str], password: dict[str, str]) -> dict[str, str]:
        """Return the Authorization header with a new token from a token service."""
        scope = challenge.get("scope", f"repository:{self.repository.name}:pull")
        query = {"service": challenge.get("service", ""), "scope": scope}
        action = f"get a token for {self.repository.name}"
        remedies = {401: "check the user and the password for the registry"}
        with closing(HttpClient(action, service, self._build_host, remedies)) as http:
            _, body = http.request("GET", service, 200, params=query, headers=password)
        try:
            document = untrusted.document(body)
            token = document.get("token") or document["access_token"]
            if not re.fullmatch(r"[!-~]+", token):  # a token with a line break could add headers to later requests
                raise ValueError
        except (ValueError, KeyError, AttributeError, TypeError):
            host = urlsplit(service).netloc
            raise NotServed(f"cannot {action}: the answer of {host} contains none", where=service) from None
        return {"Authorization": f"Bearer {token}"}
