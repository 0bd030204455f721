"""Send HTTP requests: use the environment's proxy and CA settings, retry after temporary errors, explain the others."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Mapping
from typing import Any
from urllib.parse import urlsplit

import requests
import urllib3.exceptions

from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.util.errors import BakeError
from nodebake.protocol import untrusted

LARGEST_ANSWER = 1 << 20  # bytes of an answer that is kept in memory


class Unreachable(BakeError):
    """A host did not answer, or its connections failed too many times in a row."""


class NotServed(BakeError):
    """The host or the mirror does not serve the file, or requires authentication.

    Attributes:
        status: The HTTP status code, or 0 if there is none, as for a mirror directory.
        challenge: Value of the WWW-Authenticate header, or empty.
    """

    def __init__(
        self, problem: str, *, status: int = 0, challenge: str = "", where: str, remedy: str | None = None
    ) -> None:
        super().__init__(problem, where=where, remedy=remedy)
        self.status = status
        self.challenge = challenge


class TemporaryError(Exception):
    """An attempt failed, but a retry may succeed.

    Attributes:
        wait: Delay in seconds that the server asked for, or 0.
    """

    def __init__(self, problem: str, wait: float = 0.0) -> None:
        super().__init__(problem)
        self.wait = wait


class HttpClient:
    """HTTP client for one server. It tells temporary errors from permanent ones, and waits between attempts.

    Args:
        action: What the requests are for, as in "cannot ACTION".
        url: Address of the server.
        build_host: Provides the retry policy, and the hosts that did not answer.
        remedies: HTTP status code -> remedy for the operator.

    Raises:
        Unreachable: The server has already failed in this run.
    """

    def __init__(self, action: str, url: str, build_host: BuildHost, remedies: Mapping[int, str] | None = None) -> None:
        build_host.require_network(url)
        self._action = action
        self._url = url
        self._host = urlsplit(url).netloc
        self._build_host = build_host
        self._remedies = remedies or {}
        self._answered = False  # the server has answered at least once
        if self._host in build_host.silent_hosts:
            raise Unreachable(f"cannot connect to {self._host}: it failed earlier in this run", where=url)
        self._session = _open_session()

    def close(self) -> None:
        self._session.close()

    def request(self, method: str, url: str, *accepted: int, **options: Any) -> tuple[requests.Response, bytes]:
        """Send a request, and repeat it after temporary errors.

        Args:
            method: The HTTP method.
            url: The full URL.
            *accepted: The status codes that count as success.
            **options: Passed to requests.Session.request().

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
                    try:
                        body = response.raw.read(LARGEST_ANSWER, decode_content=True)
                    except (urllib3.exceptions.HTTPError, OSError) as error:
                        raise TemporaryError(_describe(error)) from error
                    self.check(response, *accepted, details=_details(body))
                    return response, body
            except TemporaryError as error:
                attempts += 1
                self.wait(attempts, error)

    def open(self, method: str, url: str, **options: Any) -> requests.Response:
        """Send a request once. Return the response before its body has been read.

        Raises:
            TemporaryError: A retry may succeed.
            BakeError: A retry cannot help, see _permanent_error().
        """
        retries = self._build_host.retries
        try:
            response = self._session.request(
                method, url, stream=True, timeout=(retries.connect, retries.read), **options
            )
        except (OSError, ValueError) as error:  # ValueError: a redirect to an invalid URL
            permanent = _permanent_error(error, url)
            if permanent is None or (self._answered and isinstance(permanent, Unreachable)):
                raise TemporaryError(_describe(error)) from error
            if isinstance(permanent, Unreachable):
                self._build_host.silent_hosts.add(self._host)
            raise permanent from error
        self._answered = True
        return response

    def stream(self, response: requests.Response, chunk_size: int) -> Iterator[bytes]:
        """Yield the body of a response in chunks.

        Raises:
            TemporaryError: The connection breaks.
        """
        try:
            yield from response.raw.stream(chunk_size, decode_content=False)
        except (urllib3.exceptions.HTTPError, requests.exceptions.RequestException, ConnectionError) as error:
            raise TemporaryError(_describe(error)) from error

    def check(self, response: requests.Response, *accepted: int, details: str = "") -> None:
        """Raise TemporaryError or NotServed unless the response has one of the accepted status codes."""
        status = response.status_code
        if status in accepted:
            return
        message = f"{self._host} answered {status} {response.reason}{details}"
        if status in (408, 416, 425, 429) or status >= 500:
            retry_after = response.headers.get("Retry-After", "")
            raise TemporaryError(message, float(retry_after) if retry_after.isdecimal() else 0.0)
        redirected = not same_origin(response.url, self._url)  # another host must not get this host's password
        raise NotServed(
            f"cannot {self._action}: {message}",
            status=status,
            challenge="" if redirected else response.headers.get("WWW-Authenticate", ""),
            where=self._url,
            remedy=self._remedies.get(status),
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
            self._build_host.silent_hosts.add(self._host)
            raise Unreachable(
                f"cannot {self._action}: gave up after {attempts} attempts: {error}",
                where=self._url,
                remedy="run doit again: it resumes downloads, and does not repeat what is complete",
            ) from error
        delay = retries.delay(attempts, error.wait)
        self._build_host.progress.note(f"{self._action}: {error}; trying again in {delay:.1f} s")
        time.sleep(delay)


def same_origin(url: str, other_url: str) -> bool:
    """Return True if two URLs have the same scheme, host and port."""
    try:
        return _origin(url) == _origin(other_url)
    except ValueError:  # not a URL
        return False


def _origin(url: str) -> tuple[str, str | None, int | None]:
    parts = urlsplit(url)
    return parts.scheme, parts.hostname, parts.port or {"http": 80, "https": 443}.get(parts.scheme)


def _open_session() -> requests.Session:
    """Return an HTTP session that uses the proxy and CA settings of the environment.

    The variables are HTTPS_PROXY, NO_PROXY, REQUESTS_CA_BUNDLE, SSL_CERT_FILE and the like.
    The session sends only the credentials that a request itself sets. A redirect to another origin drops them.
    The default session of requests also sends passwords from .netrc and from URLs, even without TLS.
    """

    class Session(requests.Session):
        def rebuild_auth(self, prepared_request: requests.PreparedRequest, response: requests.Response) -> None:
            if not same_origin(str(prepared_request.url), str(response.request.url)):
                prepared_request.headers.pop("Authorization", None)

    session = Session()
    session.auth = lambda request: request  # without auth, requests uses the passwords in .netrc and in URLs
    for variable in ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "SSL_CERT_FILE", "SSL_CERT_DIR"):
        if bundle := os.environ.get(variable):
            session.verify = bundle
            break
    session.headers["User-Agent"] = "nodebake"
    session.headers["Accept-Encoding"] = "identity"  # the published digests are those of the uncompressed files
    return session


def _permanent_error(error: Exception, url: str) -> BakeError | None:
    """Return the error to report if a retry cannot help. Return None if the failure may be temporary."""
    host = urlsplit(url).netloc
    reason = getattr(error.args[0], "reason", None) if error.args else None
    if isinstance(error, requests.exceptions.ProxyError):
        return Unreachable(
            f"cannot connect to {host}: the proxy refused the connection",
            where=url,
            remedy="check HTTPS_PROXY and NO_PROXY",
        )
    if isinstance(error, requests.exceptions.SSLError):
        return Unreachable(
            f"cannot open a TLS connection to {host}: {reason or error}",
            where=url,
            remedy="if a private CA signed the certificate, set REQUESTS_CA_BUNDLE to the path of the CA's certificate",
        )
    if isinstance(error, requests.exceptions.ConnectTimeout):
        return Unreachable(f"cannot connect to {host}: no answer in time", where=url)
    if isinstance(reason, urllib3.exceptions.NameResolutionError):
        return Unreachable(f"cannot connect to {host}: DNS has no address for this name", where=url)
    if isinstance(reason, urllib3.exceptions.NewConnectionError):
        cause = getattr(reason.__cause__, "strerror", None) or reason  # such as "Connection refused"
        return Unreachable(f"cannot connect to {host}: {cause}", where=url)
    if isinstance(error, requests.exceptions.TooManyRedirects):
        return NotServed(f"cannot read from {host}: too many redirects", where=url)
    if isinstance(error, ValueError):  # requests raises subclasses of ValueError for invalid URLs
        return BakeError(f"invalid URL: {error}", where=url, remedy="correct mirror=, HTTP_PROXY or HTTPS_PROXY")
    if isinstance(error, OSError) and not isinstance(error, requests.exceptions.RequestException):
        remedy = "set REQUESTS_CA_BUNDLE or SSL_CERT_FILE to an existing file, or unset it"
        return BakeError(f"cannot load the CA certificates: {error}", where=url, remedy=remedy)
    return None


def _describe(error: Exception) -> str:
    if isinstance(error, (urllib3.exceptions.ReadTimeoutError, requests.exceptions.ReadTimeout)):
        return "the connection timed out"
    return "the connection broke"


def _details(body: bytes) -> str:
    """Return the messages of a registry's error response in parentheses, or "" if the response contains none."""
    try:
        errors = untrusted.document(body)["errors"]
        messages = "; ".join(str(error.get("message") or error["code"]) for error in errors)
    except (ValueError, LookupError, TypeError, AttributeError):
        return ""
    return f" ({messages[:300]})" if messages else ""
