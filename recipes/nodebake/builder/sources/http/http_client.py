"""Send all HTTP requests of the build host, with its proxy, CAs and logins. Retry or explain failures."""

import os
import re
import ssl
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urljoin, urlsplit

import requests
import requests.adapters
import truststore
import urllib3.exceptions

from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.http.logins import find_login, login_remedy, rate_limit_remedy
from nodebake.builder.util import certificate_files
from nodebake.builder.util.errors import BakeError, Location
from nodebake.protocol import untrusted

Origin = tuple[str, str | None, int | None]  # scheme, host and port

LARGEST_ANSWER = 1 << 20  # bytes of an answer that is kept in memory
DENIED = (401, 403)  # status codes that a login may change
_MAX_REDIRECTS = 20
_TOO_MANY_REQUESTS = 429
_LONGEST_DETAILS = 300  # characters of a server's text in a message
_PROXY_LOGIN = "add your login for the proxy to https_proxy and http_proxy, as USER:PASSWORD@ before the host"


class Unreachable(BakeError):
    """A host did not answer, or its connections failed too many times in a row."""


class RateLimited(Unreachable):
    """A host has answered the last of all attempts with the status 429.

    Attributes:
        target: The same as NotServed.target.
    """

    target = ""


class NotServed(BakeError):
    """The host or the mirror does not serve the file, or requires authentication.

    Attributes:
        status: The HTTP status code, or 0 if there is none. A file that a mirror directory lacks has 404.
        challenge: Value of the WWW-Authenticate header, or empty.
        received: Bytes that an interrupted download had before the host refused to continue.
        target: The URL that has refused, if a redirect has led to another origin. Never show it: it may have a token.
    """

    def __init__(
        self, problem: str, *, status: int = 0, challenge: str = "", where: str, remedy: str | None = None
    ) -> None:
        super().__init__(problem, where=where, remedy=remedy)
        self.status = status
        self.challenge = challenge
        self.received = 0
        self.target = ""


class TemporaryError(Exception):
    """An attempt failed, but a retry may succeed.

    Attributes:
        wait: Delay in seconds that the server asked for, or 0.
        status: The HTTP status code, or 0 if there is none.
    """

    def __init__(self, problem: str, wait: float = 0.0, status: int = 0) -> None:
        super().__init__(problem)
        self.wait = wait
        self.status = status


class HttpClient:
    """HTTP client for one server. It tells temporary errors from permanent ones, and waits between attempts.

    Args:
        action: What the requests are for, as in "cannot ACTION".
        url: Address of the server.
        build_host: Provides the download settings, the retry policy, and the hosts that did not answer.
        https_only: Refuse a URL without TLS, also as the target of a redirect.
    """

    def __init__(self, action: str, url: str, build_host: BuildHost, *, https_only: bool = False) -> None:
        build_host.require_network(url)
        self._action = action
        self._url = url
        self._build_host = build_host
        self._https_only = https_only
        self._current = url  # of the latest request, which may follow a redirect
        self._answered: set[str] = set()  # hosts that have answered at least once
        self._session = _Session(build_host)

    def close(self) -> None:
        self._session.close()

    def request(self, method: str, url: str, *accepted: int, **options: Any) -> tuple[requests.Response, bytes]:
        """Send a request, and repeat it after temporary errors.

        Args:
            method: The HTTP method.
            url: The full URL.
            *accepted: The status codes that count as success.
            **options: Passed to open().

        Returns:
            The response and the first MiB of its body.

        Raises:
            Unreachable: The server does not answer, or all attempts have failed.
            NotServed: The server answers with another status code.
        """
        attempts = 0
        while True:
            try:
                with self.open(method, url, **options) as response:
                    self.check(response, *accepted)
                    return response, self._read(response)
            except TemporaryError as error:
                attempts += 1
                self.wait(attempts, error)

    def open(
        self,
        method: str,
        url: str,
        headers: Mapping[str, str] | None = None,
        redirect_logins: Mapping[Origin, str] | None = None,
        **options: Any,
    ) -> requests.Response:
        """Send a request once, and follow the redirects of a GET. Return the response before its body has been read.

        Args:
            headers: Without "Authorization", the build host's login is sent. An empty value sends no login.
                A redirect to another origin drops this header.
            redirect_logins: The value of "Authorization" for each other origin that a redirect may lead to.
            **options: Passed to requests.Session.request().

        Raises:
            TemporaryError: A retry may succeed.
            BakeError: A retry cannot help.
        """
        try:
            url = _as_sent(url)
        except ValueError:
            raise BakeError(f"cannot {self._action}: invalid URL", where=url) from None
        headers = dict(headers or {})
        if "Authorization" not in headers and (login := find_login(url, self._build_host)):
            headers["Authorization"] = login.header
        self._current = url
        for _ in range(_MAX_REDIRECTS):
            if not (headers.get("Authorization") and same_origin(self._current, url)):
                headers.pop("Authorization", None)
            own_login = (redirect_logins or {}).get(origin_of(self._current))
            own_headers = {"Authorization": own_login} if own_login else {}
            response = self._send(method, headers=headers | own_headers, **options)
            if not response.is_redirect or method != "GET":
                return response
            response.close()
            options = {}
            try:
                self._current = _as_sent(urljoin(self._current, response.headers["Location"]))
            except ValueError:
                raise NotServed(f"cannot read from {self._peer}: it redirects to an invalid URL", where=url) from None
        raise NotServed(f"cannot read from {self._peer}: too many redirects", where=url)

    @property
    def _host(self) -> str:
        return urlsplit(self._current).netloc.rpartition("@")[2]

    @property
    def _is_redirected(self) -> bool:
        return not same_origin(self._current, self._url)

    @property
    def _target(self) -> str:
        return self._current if self._is_redirected else ""

    @property
    def _peer(self) -> str:
        """The host of the latest request, for messages. Its URL is never shown, because it may contain a token."""
        return f"{self._host} (redirected from {urlsplit(self._url).netloc})" if self._is_redirected else self._host

    def _send(self, method: str, **options: Any) -> requests.Response:
        if self._https_only and urlsplit(self._current).scheme != "https":
            problem = f"cannot {self._action}: {self._peer} uses plain HTTP, and no known digest protects this file"
            raise BakeError(
                problem, where=self._url, remedy="use a server or mirror with https://, or a mirror directory"
            )
        if earlier := self._build_host.silent_hosts.get(self._host):
            raise Unreachable(f"{earlier.problem} (earlier in this run)", where=self._url, remedy=earlier.remedy)
        retries = self._build_host.retries
        try:
            response = self._session.request(
                method, self._current, stream=True, timeout=(retries.connect, retries.read), **options
            )
        except (OSError, ValueError) as error:
            permanent = self._permanent_error(error)
            if permanent is None or (self._host in self._answered and isinstance(permanent, Unreachable)):
                raise TemporaryError(self._describe(error)) from None
            if isinstance(permanent, Unreachable):
                self._build_host.silent_hosts[self._host] = permanent
            raise permanent from None
        self._answered.add(self._host)
        return response

    def stream(self, response: requests.Response, chunk_size: int) -> Iterator[bytes]:
        """Yield the body of a response in chunks.

        Raises:
            TemporaryError: The connection breaks.
        """
        try:
            yield from response.raw.stream(chunk_size, decode_content=False)
        except (urllib3.exceptions.HTTPError, requests.exceptions.RequestException, ConnectionError) as error:
            raise TemporaryError(self._describe(error)) from error

    def _read(self, response: requests.Response) -> bytes:
        try:
            return response.raw.read(LARGEST_ANSWER, decode_content=True)
        except (urllib3.exceptions.HTTPError, OSError) as error:
            raise TemporaryError(self._describe(error)) from error

    def check(self, response: requests.Response, *accepted: int) -> None:
        """Raise TemporaryError or NotServed unless the response has one of the accepted status codes."""
        status = response.status_code
        if status in accepted:
            return
        message = f"{self._peer} answered {status} {response.reason}"
        with suppress(TemporaryError):  # the status says more than a broken body
            message += _details(response, self._read(response))
        if status in (408, 416, 425, _TOO_MANY_REQUESTS) or status >= 500:
            retry_after = response.headers.get("Retry-After", "")
            raise TemporaryError(message, float(retry_after) if retry_after.isdecimal() else 0.0, status)
        refusal = NotServed(
            f"cannot {self._action}: {message}",
            status=status,
            challenge=response.headers.get("WWW-Authenticate", ""),
            where=self._url,
            remedy=self._refusal_remedy(status),
        )
        refusal.target = self._target
        raise refusal

    def _refusal_remedy(self, status: int) -> str | None:
        if status not in DENIED:
            return _PROXY_LOGIN if status == 407 else None
        if not self._is_redirected:
            return login_remedy(self._url, find_login(self._url, self._build_host))
        if status == 403:  # the usual answer of a proxy that blocks a host
            return self._access_remedy
        return (
            f"{self._host} wants a login, and only registries get one after a redirect. "
            f"Set {self._host} or another server as the mirror for {urlsplit(self._url).netloc} in downloads.hosts"
        )

    def wait(self, attempts: int, error: TemporaryError) -> None:
        """Wait before the next attempt.

        Args:
            attempts: Number of attempts in a row that have failed.
            error: The error of the last attempt.

        Raises:
            Unreachable: The retry policy allows no more attempts.
        """
        retries = self._build_host.retries
        if attempts >= retries.attempts:
            failure = self._last_error(attempts, error)
            self._build_host.silent_hosts[self._host] = failure
            raise failure from error
        delay = retries.delay(attempts, error.wait)
        self._build_host.progress.note(f"{self._action}: {error}; trying again in {delay:.1f} s")
        time.sleep(delay)

    def _last_error(self, attempts: int, error: TemporaryError) -> Unreachable:
        problem = f"cannot {self._action}: gave up after {attempts} attempts: {error}"
        if error.status != _TOO_MANY_REQUESTS:
            remedy = "run doit again: it resumes downloads, and does not repeat what is complete"
            return Unreachable(problem, where=self._url, remedy=remedy)
        remedy = rate_limit_remedy(self._url, find_login(self._url, self._build_host))
        failure = RateLimited(problem, where=self._url, remedy=remedy)
        failure.target = self._target
        return failure

    @property
    def _access_remedy(self) -> str:
        return (
            f"allow {self._host} in your firewall or proxy (https_proxy, no_proxy), "
            f"or set a mirror for {urlsplit(self._url).netloc} in downloads.hosts"
        )

    def _permanent_error(self, error: Exception) -> BakeError | None:
        """Return the error to report if a retry cannot help. Return None if the failure may be temporary."""
        reason = getattr(error.args[0], "reason", None) if error.args else None
        kind: type[BakeError] = Unreachable
        remedy = self._access_remedy
        if tunnel := re.search(r"Tunnel connection failed: (\d+)", str(reason)):
            cause = f"the proxy refused the connection with status {tunnel[1]}"
            if tunnel[1] in ("401", "407"):
                kind = BakeError
                remedy = _PROXY_LOGIN
        elif isinstance(error, requests.exceptions.ProxyError):
            kind = Unreachable if self._host in self._answered else BakeError
            cause = "the connection to the proxy failed"
            remedy = "check https_proxy, http_proxy and no_proxy"
        elif reason and isinstance(reason.args[0], ssl.SSLCertVerificationError):
            kind = BakeError
            cause = f"its certificate is not trusted: {reason.args[0].verify_message}"
            remedy = (
                "if your company's CA signed the certificate, add that CA to the system's CA store, "
                f"or set ca for {self._host} in downloads.hosts"
            )
        elif isinstance(error, requests.exceptions.SSLError):
            cause = f"the TLS handshake failed: {reason}"
        elif isinstance(error, requests.exceptions.ConnectTimeout):
            cause = "timed out"
        elif isinstance(reason, urllib3.exceptions.NameResolutionError):
            cause = "DNS has no address for this name"
        elif isinstance(reason, urllib3.exceptions.NewConnectionError):
            cause = str(getattr(reason.__cause__, "strerror", None) or reason)  # such as "Connection refused"
        elif isinstance(error, ValueError):  # its text may quote the proxy's password
            kind = BakeError
            cause = "invalid URL"
            remedy = "correct mirror=, https_proxy or http_proxy. Percent-encode special characters in a password"
        else:
            return None
        return kind(f"cannot connect to {self._peer}: {cause}", where=self._url, remedy=remedy)

    def _describe(self, error: Exception) -> str:
        is_timeout = isinstance(error, (urllib3.exceptions.ReadTimeoutError, requests.exceptions.ReadTimeout))
        return f"{self._peer}: the connection {'timed out' if is_timeout else 'broke'}"


def same_origin(url: str, other_url: str) -> bool:
    """Return True if two URLs have the same scheme, host and port."""
    try:
        return origin_of(url) == origin_of(other_url)
    except ValueError:  # not a URL
        return False


def origin_of(url: str) -> Origin:
    """Return the scheme, host and port of a URL. Raises ValueError if it is invalid."""
    parts = urlsplit(url)
    return parts.scheme, parts.hostname, parts.port or {"http": 80, "https": 443}.get(parts.scheme)


def _as_sent(url: str) -> str:
    """Return a URL as requests sends it. Raises ValueError if it is invalid.

    Without this step, urlsplit() and requests read different hosts from a URL with a backslash before an "@".
    """
    return str(requests.Request("GET", url).prepare().url)


def _certificates(file: Path, entry: Location) -> str:
    """Return the `ca` of an entry of downloads.hosts as PEM."""
    try:
        return certificate_files.as_pem(certificate_files.certificates(file, for_go=False)).decode()
    except BakeError as error:
        raise BakeError(f"{error.where}: {error.problem}", where=entry, remedy=error.remedy) from None


def tls_context(url: str, build_host: BuildHost) -> ssl.SSLContext:
    """Return a context that trusts the system's CAs, those of the environment, and the `ca` of the URL's host.

    Raises:
        BakeError: One of the files is unusable.
    """
    context = truststore.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # it reads SSL_CERT_FILE and SSL_CERT_DIR
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an intermediate CA is enough, as for curl and apt
    paths = {Path(text): name for name in ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE") if (text := os.environ.get(name))}
    if (settings := build_host.settings_for(url)) and settings.ca:
        if settings.ca.is_dir():
            paths[settings.ca] = str(settings.where)
        else:
            context.load_verify_locations(cadata=_certificates(settings.ca, settings.where))
    for path, where in paths.items():
        try:
            context.load_verify_locations(**{"capath" if path.is_dir() else "cafile": str(path)})
        except OSError as error:
            reason = "the file is not in PEM format" if isinstance(error, ssl.SSLError) else error.strerror
            problem = f"cannot load the CA certificates in {path}: {reason}"
            raise BakeError(problem, where=where, remedy="specify a PEM file with the CA's certificate") from None
    return context


class _Adapter(requests.adapters.HTTPAdapter):
    """Verifies each server with tls_context()."""

    def __init__(self, build_host: BuildHost) -> None:
        super().__init__()
        self._build_host = build_host

    def build_connection_pool_key_attributes(self, request: Any, verify: Any, cert: Any = None) -> Any:
        host, options = super().build_connection_pool_key_attributes(request, verify=True)
        return host, {**options, "ssl_context": tls_context(request.url, self._build_host)}

    def cert_verify(self, conn: Any, url: Any, verify: Any, cert: Any) -> None:
        """Do not add the CAs of certifi: the system may distrust some of them."""


class _Session(requests.Session):
    """A session that uses the environment's proxy, but adds no login and follows no redirect by itself."""

    def __init__(self, build_host: BuildHost) -> None:
        super().__init__()
        self.mount("https://", _Adapter(build_host))
        self.auth = lambda request: request  # otherwise requests sends passwords from .netrc, even without TLS
        self.headers["User-Agent"] = "nodebake"
        self.headers["Accept-Encoding"] = "identity"  # the published digests are those of the uncompressed files

    def get_redirect_target(self, resp: requests.Response) -> None:
        return None


def _details(response: requests.Response, body: bytes) -> str:
    """Return the messages of a registry's error response in parentheses, or "" if the response contains none."""
    try:
        errors = untrusted.document(body)["errors"]
        text = "; ".join(str(error.get("message") or error["code"]) for error in errors)
    except ValueError, LookupError, TypeError, AttributeError:
        # A rate limiter in front of a registry has its own format. Other errors may repeat a URL with a token.
        is_quoted = response.status_code == _TOO_MANY_REQUESTS and not body.lstrip().startswith(b"<")
        text = body.decode(errors="replace") if is_quoted else ""
    text = " ".join(text.split())
    return f" ({text[:_LONGEST_DETAILS]})" if text else ""
