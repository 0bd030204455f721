#!/usr/bin/env python3
"""Download a blob from URL/SHA256: fetch.py URLS SHA256 SIZE AFTER FILE

URLS are separated by spaces. Each attempt uses the next URL, because a server that lacks the file may get it later.
The download starts at the earliest AFTER seconds after the machine was switched on, and resumes a partial FILE.
Control planes get the machine certificate, which is the file machine.pem beside this program.

Failed attempts are repeated after random pauses that grow (full jitter), so that thousands of machines do not retry at
the same time. If the download fails for good, the program prints the reason on standard output.

First boot runs this file alone, with the operating system's Python, because the agent's Python is in the payload. So
this file cannot import other modules of the agent.
"""

from __future__ import annotations

import errno
import hashlib
import http.client
import logging
import os
import random
import ssl
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Mapping, Sequence
from enum import IntEnum
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

log = logging.getLogger(__name__)

MAX_ATTEMPTS = 10  # successive attempts that each add less than CHUNK_BYTES
MAX_PAUSE_S = 60.0  # between two attempts
MAX_RESPONSE_S = 3600  # then a slow server gives way to the next one
CHUNK_BYTES = 1 << 20
CONTENT_PORT = 6444  # as in protocol/machine/daemons.py
_TEMPORARY_STATUSES = (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_EARLY, HTTPStatus.TOO_MANY_REQUESTS)
_DISK_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EROFS)


class FetchExitCode(IntEnum):
    """The exit codes of this program, with the names and numbers of protocol/exit_codes.py."""

    OK = 0
    CORRUPT_ARTIFACT = 65  # the server has another file
    NO_MEDIA = 66  # the server does not answer, or refuses the request
    DISK_ERROR = 73


class FetchError(Exception):
    """The download has failed, and another attempt would not help."""

    def __init__(self, exit_code: FetchExitCode, reason: str) -> None:
        super().__init__(reason)
        self.exit_code = exit_code


class Servers(NamedTuple):
    """The servers that may have a blob, and the machine's credentials for them.

    Attributes:
        urls: The base URLs.
        context: The TLS settings, with the client certificate if there is one.
        headers: Further headers of each request. They are not passed on after a redirect.
    """

    urls: Sequence[str]
    context: ssl.SSLContext
    headers: Mapping[str, str]


def servers_of_media(urls: Sequence[str], certificate: Path) -> Servers:
    """Return the servers for thin media. They are not verified, because the media may have retired CAs.

    An impostor gains nothing: it cannot reuse a client certificate, and the digest of each blob is checked.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if _is_control_plane(urls[0]) and certificate.exists():
        context.load_cert_chain(certificate)
    return Servers(urls, context, {})


class PayloadDownload:
    """A download that can be resumed.

    Args:
        servers: They are used in random order.
        sha256: Digest of the payload, in hex.
        size: Bytes of the whole payload.
        path: The file to write.
        preferred: The URL for the first attempt, if one of the servers has this URL.
    """

    def __init__(self, servers: Servers, sha256: str, size: int, path: Path, preferred: str) -> None:
        urls = [f"{url}/{sha256}" for url in servers.urls]
        self._urls = sorted(random.sample(urls, len(urls)), key=lambda url: url != preferred)
        self._size = size
        self._path = path
        self._headers = servers.headers
        # Ignore proxies.
        self._opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=servers.context)
        )

    @property
    def url(self) -> str:
        """The URL of the latest attempt."""
        return self._urls[-1]

    @property
    def downloaded_bytes(self) -> int:
        """The current size of the file."""
        return self._path.stat().st_size if self._path.exists() else 0

    def complete(self) -> bool:
        """Download what is missing, with as many attempts as needed.

        Returns:
            True if the file has parts of an earlier response, which may belong to another payload.

        Raises:
            FetchError: The download has failed.
        """
        attempts = 0
        bytes_at_last_progress = self.downloaded_bytes
        is_resumed = False
        while True:
            self._urls.append(self._urls.pop(0))
            try:
                return self._attempt() or is_resumed
            except urllib.error.HTTPError as error:
                reason = f"the server answers {error.code} {error.reason}"
                if error.code == HTTPStatus.FORBIDDEN and _is_control_plane(self.url):
                    reason += ". Add this machine with a cluster update, or use its newest ISO"
                pause_s = self._handle_http_error(error, reason)
            except (OSError, http.client.HTTPException) as error:
                if isinstance(error, OSError) and error.errno in _DISK_ERRORS:
                    raise FetchError(FetchExitCode.DISK_ERROR, str(error.strerror)) from error
                reason = str(getattr(error, "reason", None) or error)
                pause_s = 0.0
            is_resumed = is_resumed or self.downloaded_bytes > 0
            attempts += 1
            if self.downloaded_bytes >= bytes_at_last_progress + CHUNK_BYTES:
                attempts = 1
                bytes_at_last_progress = self.downloaded_bytes
            if attempts == MAX_ATTEMPTS:
                raise FetchError(FetchExitCode.NO_MEDIA, reason)
            pause_s += random.uniform(0, min(MAX_PAUSE_S, 2.0**attempts))  # noqa: S311 - not a secret
            log.warning(
                "cannot download the payload (Kubernetes software): %s; trying again in %.0f s", reason, pause_s
            )
            time.sleep(pause_s)

    def _handle_http_error(self, error: urllib.error.HTTPError, reason: str) -> float:
        """Return the seconds that the server asks the client to wait. Raise FetchError if the error is permanent."""
        if error.code == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:  # the server's file is smaller than the local file
            self._path.unlink()
            return 0.0
        if error.code in _TEMPORARY_STATUSES or error.code >= HTTPStatus.INTERNAL_SERVER_ERROR or len(self._urls) > 1:
            retry_after = error.headers.get("Retry-After", "")
            return min(float(retry_after), MAX_PAUSE_S) if retry_after.isdecimal() else 0.0
        if error.code in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN) and not _is_control_plane(self.url):
            reason += ". The server has to allow anonymous downloads"
        raise FetchError(FetchExitCode.NO_MEDIA, reason)

    def _attempt(self) -> bool:
        """Download what is missing with one request. Return whether the file already had a part."""
        offset = self.downloaded_bytes
        if offset == self._size:
            return True
        headers = {"User-Agent": "nodebake"}
        if offset:
            headers["Range"] = f"bytes={offset}-"
        request = urllib.request.Request(self.url, headers=headers)  # noqa: S310 - the URL is signed
        for name, value in self._headers.items():
            request.add_unredirected_header(name, value)
        with self._opener.open(request, timeout=60) as response:
            is_resumed: bool = response.status == HTTPStatus.PARTIAL_CONTENT
            if is_resumed and not response.headers.get("Content-Range", "").startswith(f"bytes {offset}-"):
                self._path.unlink()
                raise OSError("the server sent a different byte range than requested")
            self._write_body(response, offset if is_resumed else 0)
        return is_resumed

    def _write_body(self, response: http.client.HTTPResponse, offset: int) -> None:
        if response.length is not None and offset + response.length != self._size:
            raise _wrong_file(f"{offset + response.length} bytes instead of {self._size}")
        deadline = time.monotonic() + MAX_RESPONSE_S
        with self._path.open("r+b" if offset else "wb") as file:
            file.seek(offset)
            while time.monotonic() < deadline and (chunk := response.read1(CHUNK_BYTES)):
                offset += len(chunk)
                if offset > self._size:
                    raise _wrong_file(f"more than the expected {self._size} bytes")
                file.write(chunk)
        if offset < self._size:
            raise OSError(f"the connection was closed after {offset} of {self._size} bytes")


def fetch(
    servers: Servers, sha256: str, size: int, earliest_uptime_s: float, path: Path, *, preferred: str = ""
) -> str:
    """Download a blob from any of these servers and check its digest, or raise FetchError.

    Returns:
        The base URL that has worked. With it as `preferred`, the next blob does not wait for a dead server again.
    """
    download = PayloadDownload(servers, sha256, size, path, f"{preferred}/{sha256}")
    if not download.downloaded_bytes:
        _wait_for_uptime(earliest_uptime_s)
    while True:
        if download.downloaded_bytes > size:
            path.unlink()
        is_resumed = download.complete()
        digest = _sha256(path)
        if digest == sha256:
            return download.url.removesuffix(f"/{sha256}")
        path.unlink()
        if not is_resumed:
            raise _wrong_file(f"the SHA-256 digest {digest} instead of {sha256}")
        log.warning(
            "the resumed download of the software payload has the wrong SHA-256; downloading the whole file again"
        )


def main() -> FetchExitCode:
    """Run the command line that the module's description shows."""
    os.umask(0o077)
    logging.basicConfig(level=logging.INFO, format="first-boot: %(message)s")
    urls, sha256, size, earliest_uptime_s, path = sys.argv[1:]
    servers = servers_of_media(urls.split(), Path(__file__).with_name("machine.pem"))
    try:
        fetch(servers, sha256, int(size), float(earliest_uptime_s), Path(path))
    except FetchError as error:
        print(error)
        return error.exit_code
    return FetchExitCode.OK


def _is_control_plane(url: str) -> bool:
    return urlsplit(url).port == CONTENT_PORT


def _wait_for_uptime(uptime_s: float) -> None:
    try:
        pause_s = uptime_s - float(Path("/proc/uptime").read_text().split()[0])
    except OSError:
        return
    if pause_s > 0:
        log.info(
            "waiting %.0f s before downloading the software payload, so that not all machines fetch at once", pause_s
        )
        time.sleep(pause_s)


def _wrong_file(difference: str) -> FetchError:
    return FetchError(FetchExitCode.CORRUPT_ARTIFACT, f"the file on the server has {difference}")


def _sha256(path: Path) -> str:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            digest.update(chunk)
    return digest.hexdigest()


if __name__ == "__main__":
    sys.exit(main())
