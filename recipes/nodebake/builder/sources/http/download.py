"""Download files over HTTP: retry and resume after network errors, and verify every file by its digest."""

import hashlib
import json
import os
import re
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from urllib.parse import unquote, urlsplit

import requests

from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.cache import Cache
from nodebake.builder.sources.http.http_client import HttpClient, NotServed, Origin, TemporaryError
from nodebake.builder.util.atomic import disk_errors
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_file
from nodebake.builder.util.locks import locked

CHUNK = 1 << 20  # bytes; larger chunks are not hashed faster
NETWORK_CHUNK = 1 << 18  # bytes; a broken connection loses at most one chunk
HASHES = {"sha256": hashlib.sha256, "sha512": hashlib.sha512}
LARGEST = 32 << 30  # bytes; maximum size of a file whose size is not known


class WrongBytes(BakeError):
    """A file is larger than allowed, or its digest is wrong. The download is not retried."""


def fetch(
    url: str,
    digest: str,
    build_host: BuildHost,
    *,
    title: str = "",
    headers: Mapping[str, str] | None = None,
    redirect_logins: Mapping[Origin, str] | None = None,
    limit: int = LARGEST,
) -> Path:
    """Return the path of a file in the cache. If the cache lacks the file, download it from url or from the mirror.

    An interrupted download is resumed, also by a later run.

    Args:
        url: The upstream URL.
        digest: "sha256:<hex>" or "sha512:<hex>".
        build_host: Provides the cache and the mirror.
        title: Name of the file in messages. The default is the last part of the URL's path.
        headers: Request headers, also sent to a mirror. A redirect to another origin drops "Authorization".
        redirect_logins: The same as for HttpClient.open().
        limit: Maximum size in bytes.

    Raises:
        Unreachable: The host does not answer.
        NotServed: The host or the mirror does not have the file.
        WrongBytes: The file is too large, or has another digest.
        BakeError: The digest is malformed, or the mirror is invalid.
    """
    algorithm, expected = _parse_digest(digest, url)
    cache = build_host.cache
    if cached := _find_cached(algorithm, expected, cache):
        return cached
    title = title or PurePosixPath(urlsplit(url).path).name
    location = locate(url, build_host)
    partial = cache.root / "partial" / f"{algorithm}-{expected}"
    waiting = f"{title}: waiting for another build that is downloading the same file"
    with (
        disk_errors(cache.root),
        locked(partial.with_suffix(".lock"), lambda: build_host.progress.note(waiting)),
    ):
        if cached := _find_cached(algorithm, expected, cache):  # another process downloaded it while we waited
            return cached
        if isinstance(location, Path):
            actual = _copy(location, partial, algorithm, title, build_host, limit)
        else:
            download = _Download(
                location, partial, algorithm, expected, title, headers or {}, build_host, limit, redirect_logins
            )
            actual = download.run()
        if actual != expected:
            name = f"{expected[:16]}-{PurePosixPath(urlsplit(url).path).name or 'file'}"
            rejected = cache.reject(partial, name)
            raise WrongBytes(
                f"cannot use {title}: wrong digest: expected {algorithm}:{expected}, got {algorithm}:{actual}",
                where=str(location),
                remedy=f"check whether a mirror or proxy changed the file (kept as {rejected}), then run doit again",
            )
        sha256 = expected if algorithm == "sha256" else hash_file(partial)
        if algorithm != "sha256":
            _remember_alias(algorithm, expected, sha256, cache)
        return cache.add(partial, sha256)


def fetch_unpinned(url: str, build_host: BuildHost, *, title: str = "", limit: int) -> bytes:
    """Return the content of a small file whose digest is not known yet, such as a list of digests.

    The file is not added to the cache. The limit and the exceptions are the same as for fetch().
    Only TLS protects the file, so a server, mirror or redirect with plain HTTP is a BakeError.
    """
    return fetch_page(url, build_host, title=title, limit=limit)[0]


def fetch_page(
    url: str,
    build_host: BuildHost,
    *,
    title: str,
    headers: Mapping[str, str] | None = None,
    redirect_logins: Mapping[Origin, str] | None = None,
    limit: int,
) -> tuple[bytes, str]:
    """Return the same as fetch_unpinned(), and the link to the next page (RFC 8288) or ""."""
    title = title or PurePosixPath(urlsplit(url).path).name
    location = locate(url, build_host)
    with build_host.cache.temporary() as file:
        if isinstance(location, Path):
            _copy(location, file, "sha256", title, build_host, limit)
            return file.read_bytes(), ""
        download = _Download(location, file, "sha256", "", title, headers or {}, build_host, limit, redirect_logins)
        download.run()
        return file.read_bytes(), download.next_page


def at_mirror_of_host(url: str, build_host: BuildHost) -> str:
    """Return a URL at the mirror that `downloads.hosts` sets for its host, or else the URL itself.

    A registry's API always begins with /v2, so the mirror's path becomes a prefix of the repository's name there.
    """
    settings = build_host.settings_for(url)
    if settings is None or settings.mirror is None:
        return url
    parts = urlsplit(url)
    mirror = urlsplit(settings.mirror.rstrip("/"))
    path = mirror.path + parts.path
    if re.fullmatch("/v2/.+/(blobs|manifests|referrers)/[^/]+", parts.path):
        api = mirror.path if "v2" in mirror.path.split("/") else f"/v2{mirror.path}"
        path = api + parts.path.removeprefix("/v2")
    return mirror._replace(path=path, query=parts.query).geturl()


def locate(url: str, build_host: BuildHost) -> str | Path:
    """Return the URL or the file to read instead of an upstream URL.

    `mirror=` wins over the mirrors of single hosts. For the mirror URL M, https://HOST/PATH becomes M/HOST/PATH.
    For a mirror directory, the result is the Path of the file below that directory.

    Raises:
        BakeError: The mirror URL is malformed or contains a password, the mirror directory does not exist, or the path
            contains "..".
    """
    mirror = build_host.mirror
    if mirror is None:
        return at_mirror_of_host(url, build_host)
    parts = urlsplit(url)
    remedy = "write mirror=https://HOST/PATH or mirror=DIRECTORY"
    if re.match(r"https?://", mirror):
        try:
            host = urlsplit(mirror).netloc
        except ValueError as error:
            raise BakeError(f"cannot use mirror=: {error}", where=mirror, remedy=remedy) from error
        if "@" in host:
            raise BakeError(
                "cannot use mirror=: the URL contains a password, which other users can read in the process list",
                remedy="move the login to downloads.hosts or ~/.netrc",
            )
        query = f"?{parts.query}" if parts.query else ""
        return f"{mirror.rstrip('/')}/{parts.netloc}{parts.path}{query}"
    path = unquote(parts.path).lstrip("/")
    if ".." in PurePosixPath(path).parts:
        raise BakeError('cannot read from the mirror directory: the URL contains ".."', where=url)
    directory = Path(os.path.expanduser(mirror.removeprefix("file://")))  # noqa: PTH111 - never raises
    if not directory.is_dir():
        problem = "cannot use mirror=: it is neither a URL nor an existing directory"
        raise BakeError(problem, where=mirror, remedy=remedy)
    return directory / parts.netloc / path


@dataclass
class _Download:
    """The download of one URL into a partial file, with retries.

    A JSON file beside the partial file holds the URL and the server's ETag or Last-Modified header. They tell a later
    attempt whether the server still has the same file, so that the download can be resumed.

    Attributes:
        partial: Path of the partial file.
        algorithm: "sha256" or "sha512".
        expected: The expected digest in hex, or empty if it is not known.
        limit: Maximum size in bytes.
    """

    url: str
    partial: Path
    algorithm: str
    expected: str
    title: str
    headers: Mapping[str, str]
    build_host: BuildHost
    limit: int
    redirect_logins: Mapping[Origin, str] | None = None
    resumed: bool = False  # the partial file contains bytes of an earlier attempt
    next_page: str = ""  # from the response's Link header

    def __post_init__(self) -> None:
        self.validator_file = self.partial.with_suffix(".json")

    def run(self) -> str:
        """Download the whole file. Return the digest (hex) of the received bytes.

        Raises:
            Unreachable: The host does not answer.
            NotServed: The host does not have the file.
            WrongBytes: The file is too large.
        """
        http = HttpClient(f"download {self.title}", self.url, self.build_host, https_only=not self.expected)
        best_size = 0
        attempts = 0
        with closing(http):
            while True:
                try:
                    actual = self._attempt(http)
                except NotServed as refusal:
                    refusal.received = best_size
                    raise
                except TemporaryError as error:
                    size = self.partial.stat().st_size if self.partial.exists() else 0
                    # Only a whole chunk counts as progress. Otherwise a server that sends a few bytes per attempt
                    # would keep this loop running forever.
                    if size >= best_size + NETWORK_CHUNK:
                        best_size = size
                        attempts = 0
                    attempts += 1
                    http.wait(attempts, error)
                    continue
                if actual != self.expected and self.resumed:  # the older part may be wrong: download all of it again
                    self.resumed = False
                    self._discard()
                    continue
                self.validator_file.unlink(missing_ok=True)
                return actual

    def _attempt(self, http: HttpClient) -> str:
        digest = HASHES[self.algorithm]()
        offset = 0
        range_headers: dict[str, str] = {}
        validator = self._load_validator()
        if validator:
            with self.partial.open("rb") as file:
                digest = hashlib.file_digest(file, self.algorithm)
                offset = file.tell()
            if digest.hexdigest() == self.expected:
                return self.expected
            range_headers = {"Range": f"bytes={offset}-", "If-Range": validator}
        with http.open("GET", self.url, {**self.headers, **range_headers}, self.redirect_logins) as response:
            if response.status_code == 416:  # the server's file is shorter than the partial file
                self._discard()
            http.check(response, 200, 206)
            self.next_page = response.links.get("next", {}).get("url", "")
            if response.status_code == 206 and range_headers:
                if not response.headers.get("Content-Range", "").startswith(f"bytes {offset}-"):
                    self._discard()
                    raise TemporaryError("the server sent a different byte range than requested")
                self.resumed = True
            else:
                digest = HASHES[self.algorithm]()
                offset = 0
                self._discard()
                self._save_validator(response)
            self._receive(http, response, digest, offset)
        return digest.hexdigest()

    def _receive(self, http: HttpClient, response: requests.Response, digest: hashlib._Hash, offset: int) -> None:
        """Write the body to the partial file from offset on, and add it to digest."""
        length = response.headers.get("Content-Length", "")
        total = offset + int(length) if length.isdecimal() else None
        self._check_size(total or 0)
        with (
            self.partial.open("r+b" if offset else "wb") as file,
            self.build_host.progress.step(self.title, total, "bytes") as advance,
        ):
            file.seek(offset)
            file.truncate()
            try:
                for chunk in http.stream(response, NETWORK_CHUNK):
                    file.write(chunk)
                    digest.update(chunk)
                    offset += len(chunk)
                    self._check_size(offset)
                    advance(offset)
            except TemporaryError as error:
                if digest.hexdigest() == self.expected:  # the file is complete, but Content-Length was too large
                    return
                raise TemporaryError(f"{error} after {offset} bytes") from error

    def _check_size(self, size: int) -> None:
        if size > self.limit:
            self._discard()
            raise WrongBytes(
                f"cannot download {self.title}: the file is larger than the maximum of {self.limit} bytes",
                where=self.url,
                remedy="check whether a mirror or proxy changed the file",
            )

    def _load_validator(self) -> str | None:
        """Return the value of If-Range for the partial file. Return None if there is no such file from this URL."""
        try:
            saved = json.loads(self.validator_file.read_bytes())
            if saved["url"] == self.url and self.partial.stat().st_size > 0:
                return str(saved["validator"])
        except OSError, ValueError, KeyError, TypeError:
            pass
        return None

    def _save_validator(self, response: requests.Response) -> None:
        etag = response.headers.get("ETag", "")
        strong_etag = etag if etag.startswith('"') else ""  # a weak one (W/"...") does not guarantee identical bytes
        if validator := strong_etag or response.headers.get("Last-Modified"):
            text = json.dumps({"url": self.url, "validator": validator})
            self.validator_file.write_text(text, encoding="utf-8")

    def _discard(self) -> None:
        """Remove the partial file, so that the next attempt downloads the whole file."""
        self.validator_file.unlink(missing_ok=True)
        self.partial.unlink(missing_ok=True)


def _copy(source: Path, target: Path, algorithm: str, title: str, build_host: BuildHost, limit: int) -> str:
    """Copy a file from a mirror directory. Return the digest (hex) of the copied bytes. Raises NotServed."""
    digest = HASHES[algorithm]()
    message = f"cannot read {title} from the mirror directory"
    try:
        size = source.stat().st_size
    except OSError as error:
        status = 404 if isinstance(error, FileNotFoundError) else 0
        raise NotServed(f"{message}: {error.strerror}", status=status, where=str(source)) from error
    if not source.is_file() or size > limit:  # reading a pipe or a device might never end
        raise NotServed(f"{message}: not a regular file of at most {limit} bytes", where=str(source))
    try:
        with (
            source.open("rb") as file,
            target.open("wb") as copy,
            build_host.progress.step(title, size, "bytes") as advance,
        ):
            while chunk := file.read(CHUNK):
                copy.write(chunk)
                digest.update(chunk)
                advance(copy.tell())
    except (FileNotFoundError, IsADirectoryError, PermissionError) as error:
        raise NotServed(f"{message}: {error.strerror}", where=str(source)) from error
    return digest.hexdigest()


def _parse_digest(digest: str, where: str) -> tuple[str, str]:
    algorithm, _, value = digest.partition(":")
    new_hash = HASHES.get(algorithm)
    if new_hash is None or not re.fullmatch(f"[0-9a-f]{{{2 * new_hash().digest_size}}}", value):
        remedy = "write sha256:<64 hex digits> or sha512:<128 hex digits>"
        raise BakeError(f"invalid digest {digest!r}", where=where, remedy=remedy)
    return algorithm, value


def _alias(algorithm: str, digest: str, cache: Cache) -> Path:
    """Return the path of a small file with the SHA-256 of the file that has this digest."""
    return cache.root / algorithm / digest


def _remember_alias(algorithm: str, digest: str, sha256: str, cache: Cache) -> None:
    alias = _alias(algorithm, digest, cache)
    alias.parent.mkdir(parents=True, exist_ok=True)
    with cache.temporary() as temp:
        temp.write_text(sha256, encoding="ascii")
        temp.replace(alias)


def _find_cached(algorithm: str, digest: str, cache: Cache) -> Path | None:
    if algorithm == "sha256":
        return cache.find(digest)
    try:
        path = cache.find(_alias(algorithm, digest, cache).read_text(encoding="ascii"))
    except FileNotFoundError:
        return None
    return path if path is not None and hash_file(path, algorithm) == digest else None
