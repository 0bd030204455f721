#!/usr/bin/env python3
"""Download a payload: fetch.py URLS SHA256 SIZE AFTER FILE

Continue a partial download. Start at the earliest AFTER seconds after the machine was switched on. If the server does
not answer, try again after random pauses that grow (full jitter), so that thousands of machines do not try at the same
time. After a failure, print the reason. Exit codes: 65 the server has another file, 66 the server does not answer or
refuses, 73 the disk is full.

URLS are separated by spaces. Each try goes to the next one, and a server that lacks the file may get it later.

First boot runs this program alone, with the operating system's Python, because the payload brings the agent's own.
"""

from __future__ import annotations

import errno
import hashlib
import http.client
import os
import random
import ssl
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import NoReturn

TRIES = 10  # maximum number of successive tries that each add less than STEP bytes
STEP = 1 << 20
LONGEST = 60.0  # maximum seconds between two tries


class Download:
    """A download into a file. size: bytes of the whole file."""

    def __init__(self, url: str, size: int, path: Path) -> None:
        self._urls = url.split()
        self._size = size
        self._path = path
        random.shuffle(self._urls)
        # Ignore proxies, and do not verify certificates: the payload is not secret, and its digest is checked.
        context = ssl.create_default_context()
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        self._opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        )

    @property
    def present(self) -> int:
        """How many bytes the file has."""
        return self._path.stat().st_size if self._path.exists() else 0

    def complete(self) -> bool:
        """Download what is missing. Return whether the file has parts of an earlier answer, which may not match."""
        tries = 0
        best = self.present
        resumed = False
        while True:
            wait = 0.0
            self._urls.append(self._urls.pop(0))
            try:
                return self._attempt() or resumed
            except urllib.error.HTTPError as error:
                reason = f"the server answers {error.code} {error.reason}"
                asked = error.headers.get("Retry-After", "")
                if error.code == 416:  # the server's file is smaller than the partial download
                    self._path.unlink()
                elif error.code in (408, 425, 429) or error.code >= 500 or len(self._urls) > 1:
                    wait = min(float(asked), LONGEST) if asked.isdecimal() else 0.0
                else:
                    end(66, reason + (". It has to allow anonymous downloads" if error.code in (401, 403) else ""))
            except (OSError, http.client.HTTPException) as error:
                if getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT, errno.EROFS):
                    end(73, str(getattr(error, "strerror", error)))
                reason = str(getattr(error, "reason", None) or error or type(error).__name__)
            resumed = resumed or self.present > 0
            tries, best = (1, self.present) if self.present >= best + STEP else (tries + 1, best)
            if tries == TRIES:
                end(66, reason)
            wait += random.uniform(0, min(LONGEST, 2.0**tries))  # noqa: S311 - machines must not ask in step
            say(f"{reason}; trying again in {wait:.0f} s")
            time.sleep(wait)

    def _attempt(self) -> bool:
        """Download what is missing with one request. Return whether the file already had a part."""
        start = self.present
        if start == self._size:
            return True
        headers = {"User-Agent": "nodebake", **({"Range": f"bytes={start}-"} if start else {})}
        request = urllib.request.Request(self._urls[0], headers=headers)  # noqa: S310 - the URL is signed
        with self._opener.open(request, timeout=60) as answer:
            resumed: bool = answer.status == 206 and answer.headers.get("Content-Range", "").startswith(
                f"bytes {start}-"
            )
            if answer.status == 206 and not resumed:
                self._path.unlink()
                raise OSError("the server sent another range of bytes than requested")
            start = start if resumed else 0
            if answer.length is not None and start + answer.length != self._size:
                end(65, f"the file there has {start + answer.length} bytes instead of {self._size}")
            with self._path.open("r+b" if resumed else "wb") as file:
                file.seek(start)
                while chunk := answer.read1(STEP):
                    start += len(chunk)
                    if start > self._size:
                        end(65, f"the file there has more than the expected {self._size} bytes")
                    file.write(chunk)
        if start < self._size:
            raise OSError(f"the connection was closed after {start} of {self._size} bytes")
        return resumed


def main(url: str, sha256: str, size: int, after: float, path: Path) -> None:
    """See the module's description."""
    download = Download(url, size, path)
    try:
        wait = after - float(Path("/proc/uptime").read_text().split()[0])
    except OSError:
        wait = 0.0
    if wait > 0 and not download.present:
        say(f"waiting {wait:.0f} s before the transfer, so that not all machines fetch at once")
        time.sleep(wait)
    while True:
        if download.present > size:
            path.unlink()
        resumed = download.complete()
        digest = _sha256(path)
        if digest == sha256:
            return
        path.unlink()
        if not resumed:
            end(65, f"the file there has the SHA-256 digest {digest} instead of {sha256}")
        say("the partial download does not match the payload; starting again")


def _sha256(path: Path) -> str:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while chunk := file.read(STEP):
            digest.update(chunk)
    return digest.hexdigest()


def say(text: str) -> None:
    print("first-boot:", text, file=sys.stderr, flush=True)


def end(code: int, text: str) -> NoReturn:
    print(text)
    sys.exit(code)


if __name__ == "__main__":
    os.umask(0o077)
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), float(sys.argv[4]), Path(sys.argv[5]))
