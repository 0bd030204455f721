"""Access the repositories of OCI registries, as the OCI distribution specification (v1.1) describes.

No Python library is suitable: neither oras (0.2.43) nor python-dxf (12.1.1) can resume an interrupted transfer.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Literal
from urllib.parse import urlsplit

from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.http.download import NETWORK_CHUNK, fetch, fetch_page, locate
from nodebake.builder.sources.http.http_client import (
    DENIED,
    HttpClient,
    NotServed,
    Origin,
    RateLimited,
    origin_of,
    same_origin,
)
from nodebake.builder.sources.http.logins import TOKEN_USER, Login, find_login, login_remedy, rate_limit_remedy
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


class Registry:
    """One repository of a registry, with the login that it requires.

    The login is that of the server which is contacted: a mirror gets its own, never upstream's. It is sent only over
    TLS, and only to that server and to the token service that the server names. If the server redirects to another
    registry, that registry gets its own login or an anonymous token.

    Args:
        server: The registry's URL, such as "https://registry.example.internal:5000".
        name: The repository's name.
    """

    def __init__(self, server: str, name: str, build_host: BuildHost) -> None:
        self._host = server.partition("://")[2]
        self._name = name
        self._url = f"{server}/v2/{name}"  # the base URL of the repository's blobs and manifests
        self._build_host = build_host
        self._authorization = ""  # the header's value, once the registry has required it
        self._redirect_logins: dict[Origin, str] = {}  # the same for the registries that it redirects to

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
            lambda login: fetch(
                url,
                digest,
                self._build_host,
                title=title,
                headers=accept | login,
                redirect_logins=self._redirect_logins,
                limit=limit,
            )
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
            lambda login: fetch_page(
                url,
                self._build_host,
                title=title,
                headers=_ACCEPT | login,
                redirect_logins=self._redirect_logins,
                limit=limit,
            )
        )

    def _authorize[Result](self, send: Callable[[dict[str, str]], Result]) -> Result:
        """Call send() with the Authorization header. If the registry requires a login, log in and call it again.

        A long download can outlast any number of tokens, so only logins without progress are limited.
        """
        logins = 0
        received = 0
        while True:
            try:
                return send({"Authorization": self._authorization})
            except RateLimited as error:
                error.remedy = rate_limit_remedy(_server_of(error), self._login_for(error))
                raise
            except NotServed as refusal:
                if refusal.received >= received + NETWORK_CHUNK:
                    received = refusal.received
                    logins = 0
                if refusal.status != 401 or logins >= self._build_host.retries.attempts:
                    refusal.remedy = self._remedy(refusal)
                    raise
                logins += 1
                self._log_in(refusal)

    def _login_for(self, error: NotServed | RateLimited) -> Login | None:
        """Return the login of the server that has sent an error."""
        after = str(error.where) if error.target else ""
        return find_login(_server_of(error), self._build_host, is_registry=True, after=after)

    def _remedy(self, refusal: NotServed) -> str | None:
        may_be_blocked = refusal.status == 403 and refusal.target and not self._authorization_for(refusal)
        if refusal.status in DENIED and not may_be_blocked:
            return login_remedy(_server_of(refusal), self._login_for(refusal))
        if refusal.status == 404 and not str(refusal.where).startswith(self._url):
            return (
                f"check that the mirror has {self._name} with this tag. If it is a registry, set "
                f"`mirror: https://REGISTRY/PREFIX` for {self._host} in downloads.hosts, not mirror="
            )
        return refusal.remedy

    def _authorization_for(self, refusal: NotServed) -> str:
        """Return the Authorization header's value that a server has refused."""
        return self._redirect_logins.get(origin_of(refusal.target), "") if refusal.target else self._authorization

    def _log_in(self, refusal: NotServed) -> None:
        """Obtain and keep the Authorization header for the server that has refused a request."""
        server = _server_of(refusal)
        login = self._login_for(refusal)
        try:
            authorization = self._answer(refusal, login)
        except RateLimited as error:
            error.remedy = rate_limit_remedy(server, login)
            raise
        except NotServed as error:
            if error.status in DENIED:
                error.remedy = login_remedy(server, login)
            raise
        if refusal.target:
            self._redirect_logins[origin_of(server)] = authorization
        else:
            self._authorization = authorization

    def _answer(self, refusal: NotServed, login: Login | None) -> str:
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
        if scheme.lower() == "basic" and login and login.header != self._authorization_for(refusal):
            return login.header
        if scheme.lower() != "bearer" or not re.match(r"https?://\w[\w.:-]*([/?]|$)", challenge.get("realm", "")):
            raise refusal
        server = _server_of(refusal)
        service = str(locate(challenge["realm"], self._build_host))
        if login and not same_origin(service, server):
            service = challenge["realm"]  # a mirror of the service's host must not get this server's login
        if login and not service.startswith("https://"):
            raise NotServed(
                f"cannot log in to {urlsplit(server).netloc}: the password would be sent without encryption",
                where=service,
                remedy="serve the token service that the registry names over https://",
            )
        name = urlsplit(server).path.partition("/v2/")[2].rsplit("/", 2)[0]  # with the mirror's prefix
        query = {"service": challenge.get("service", ""), "scope": challenge.get("scope", f"repository:{name}:pull")}
        return self._get_token(service, query, login)

    def _get_token(self, service: str, query: Mapping[str, str], login: Login | None) -> str:
        """Return the Authorization header's value with a new token from a token service."""
        action = f"get a token for {self._name}"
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
        except ValueError, KeyError, AttributeError, TypeError:
            host = urlsplit(service).netloc
            raise NotServed(f"cannot {action}: the response from {host} contains none", where=service) from None
        return f"Bearer {token}"


def _server_of(error: NotServed | RateLimited) -> str:
    """Return the URL that has sent an error."""
    return error.target or str(error.where)
