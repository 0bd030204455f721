"""Access the repositories of OCI registries, as the OCI distribution specification (v1.1) describes.

No Python library is suitable: neither oras (0.2.43) nor python-dxf (12.1.1) can resume an interrupted transfer.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Literal, TypeVar
from urllib.parse import urlsplit

from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.download import NETWORK_CHUNK, fetch, fetch_page, locate
from nodebake.builder.sources.http_client import DENIED, HttpClient, NotServed, same_origin
from nodebake.builder.sources.logins import TOKEN_USER, Login, find_login, login_remedy
from nodebake.protocol import untrusted

MANIFEST = "application/vnd.oci.image.manifest.v1+json"
INDEX = "application/vnd.oci.image.index.v1+json"
_TYPES = (
    INDEX,
    "application/vnd.docker.distribution.manifest.list.v2+json",
    MANIFEST,
    "application/vnd.docker.distribution.manifest.v2+json",
)
_ACCEPT = {"Accept": ", ".join(_TYPES)}
_MAX_PAGES = 50
Result = TypeVar("Result")


class Registry:
    """One repository of a registry, with the login that it requires.

    The login is that of the server which is contacted: a mirror gets its own, never upstream's. It is sent only over
    TLS, and only to that server and to the token service that the server names.

    Args:
        server: The registry's URL, such as "https://registry.example.internal:5000".
        name: The repository's name.
    """

    def __init__(self, server: str, name: str, build_host: BuildHost) -> None:
        self._host = server.partition("://")[2]
        self._name = name
        self._url = f"{server}/v2/{name}"  # the base URL of the repository's blobs and manifests
        self._build_host = build_host
        self._login: Login | None = None
        self._authorization = ""  # the header's value, once the registry has required it

    def fetch(self, kind: Literal["blobs", "manifests"], digest: str, limit: int) -> Path:
        """Return the path of a blob, manifest or index in the cache. If the cache lacks it, download it.

        Args:
            limit: Maximum size in bytes.

        Raises:
            Unreachable: If the registry does not answer.
            NotServed: If the registry refuses a request.
            WrongBytes: If a download does not match its digest.
        """
        url = f"{self._url}/{kind}/{digest}"
        title = f"{self._host}/{self._name} ({kind.removesuffix('s')})"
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
        return self._fetch_page("manifests", tag)[0]

    def referrers(self, digest: str) -> Iterator[bytes]:
        """Yield each page of a digest's referrers, which is an index. The errors are those of fetch_tag()."""
        query = ""
        for _ in range(_MAX_PAGES):
            index, link = self._fetch_page("referrers", digest, query)
            yield index
            if "?" not in link:
                return
            query = link[link.index("?") :]  # the link's host could bypass a mirror, and must not get the login

    def _fetch_page(self, kind: str, tag: str, query: str = "") -> tuple[bytes, str]:
        url = f"{self._url}/{kind}/{tag}{query}"
        limit = untrusted.LARGEST_DOCUMENT
        title = f"{self._host}/{self._name}:{tag}"
        return self._authorize(
            lambda login: fetch_page(url, self._build_host, title=title, headers=_ACCEPT | login, limit=limit)
        )

    def _authorize(self, send: Callable[[dict[str, str]], Result]) -> Result:
        """Call send() with the Authorization header. If the registry requires a login, log in and call it again.

        A long download can outlast any number of tokens, so only logins without progress are limited.
        """
        server = ""
        logins = 0
        received = 0
        try:
            while True:
                try:
                    return send({"Authorization": self._authorization})
                except NotServed as refusal:
                    server = str(refusal.where)
                    if refusal.received >= received + NETWORK_CHUNK:
                        received = refusal.received
                        logins = 0
                    if refusal.status != 401 or logins >= self._build_host.retries.attempts:
                        raise
                    logins += 1
                    self._login = find_login(server, self._build_host, is_registry=True)
                    self._authorization = self._log_in(refusal)
        except NotServed as refusal:
            if refusal.status in DENIED:
                refusal.remedy = login_remedy(server, self._login)
            elif refusal.status == 404 and not server.startswith(self._url):
                refusal.remedy = (
                    f"check that the mirror has {self._name} with this tag. If it is a registry, set "
                    f"`mirror: https://REGISTRY/PREFIX` for {self._host} in downloads.hosts, not mirror="
                )
            raise

    def _log_in(self, refusal: NotServed) -> str:
        """Return the value of the Authorization header that a refused request needs.

        The registry's challenge asks either for the password ("Basic"), or for a token from the service that the
        challenge names ("Bearer").

        Raises:
            NotServed: The refusal itself, if the challenge cannot be answered. Also if the password would be sent
                without TLS, or if the service returns no token.
        """
        scheme, _, parameters = refusal.challenge.partition(" ")
        challenge = {key.lower(): value for key, value in re.findall(r'(\w+)="([^"]*)"', parameters)}
        # Repeating a refused password could lock the account.
        if scheme.lower() == "basic" and self._login and self._login.header != self._authorization:
            return self._login.header
        if scheme.lower() != "bearer" or not re.match(r"https?://\w[\w.:-]*([/?]|$)", challenge.get("realm", "")):
            raise refusal
        service = str(locate(challenge["realm"], self._build_host))
        if self._login and not same_origin(service, str(refusal.where)):
            service = challenge["realm"]  # a mirror of the service's host must not get this server's login
        if self._login and not service.startswith("https://"):
            raise NotServed(
                f"cannot log in to {self._host}: the password would be sent without encryption",
                where=service,
                remedy="serve the token service that the registry names over https://",
            )
        name = str(refusal.where).partition("/v2/")[2].rsplit("/", 2)[0]  # with the mirror's prefix
        query = {"service": challenge.get("service", ""), "scope": challenge.get("scope", f"repository:{name}:pull")}
        return self._get_token(service, query)

    def _get_token(self, service: str, query: Mapping[str, str]) -> str:
        """Return the Authorization header's value with a new token from a token service."""
        action = f"get a token for {self._name}"
        login = self._login
        with closing(HttpClient(action, service, self._build_host)) as http:
            if login and login.user == TOKEN_USER:
                form = {"grant_type": "refresh_token", "refresh_token": login.password, "client_id": "nodebake"}
                _, body = http.request("POST", service, 200, data={**query, **form}, headers={"Authorization": ""})
            else:
                headers = {"Authorization": login.header if login else ""}
                _, body = http.request("GET", service, 200, params=query, headers=headers)
        try:
            document = untrusted.document(body)
            token = document.get("token") or document["access_token"]
            if not re.fullmatch(r"[!-~]+", token):  # a token with a line break could add headers to later requests
                raise ValueError
        except (ValueError, KeyError, AttributeError, TypeError):
            host = urlsplit(service).netloc
            raise NotServed(f"cannot {action}: the response from {host} contains none", where=service) from None
        return f"Bearer {token}"
