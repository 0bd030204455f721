"""Write a second audit log that an attacker cannot flood: nodebake keep-audit LOG COPY [SIZE].

The API server rotates its audit log by size, so anybody who sends enough requests can push out all older lines. This
program follows the log and copies its lines, but each source may fill only a limited share of each file. Every user is
a source, and all rejected requests together are one source.
"""

from __future__ import annotations

import json
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterator
from http import HTTPStatus
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

log = logging.getLogger(__name__)

_ROTATED_FILES = 4
_SHARES = 20  # each source may fill 1/20 of a file
_REJECTED = "all rejected requests"
_REJECTED_STATUSES = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, HTTPStatus.TOO_MANY_REQUESTS)
_POLL_S = 0.5


class AuditEvent(NamedTuple):
    """The fields of an audit event that decide whether it is copied.

    Attributes:
        source: The user's name, or one common name for all rejected requests.
        timestamp: RFC 3339 in UTC, so that later events have larger strings.
    """

    source: str
    timestamp: str


def parse(line: bytes) -> AuditEvent | None:
    """Return the event in a line. Return None if the line is incomplete, for example after a power failure."""
    try:
        event = json.loads(line)
        is_rejected = event.get("responseStatus", {}).get("code") in _REJECTED_STATUSES
        source = _REJECTED if is_rejected else str(event["user"]["username"])
        return AuditEvent(source, str(event["stageTimestamp"]))
    except (ValueError, KeyError, TypeError, AttributeError):
        return None


class AuditLogCopy:
    """The second log: the current FILE, and the rotated files FILE.1 (newest) to FILE.4 (oldest).

    Args:
        path: The current file.
        size: Maximum bytes of each file.

    Attributes:
        last_timestamp: Time of the last event that the file had when it was opened, or "".
    """

    def __init__(self, path: Path, size: int) -> None:
        self._path = path
        self._size = size
        self._used_bytes: Counter[str] = Counter()  # of the current file, by source
        self.last_timestamp = ""
        self._file = path.open("ab+")
        self._file.seek(0)
        for line in self._file:
            if event := parse(line):
                self._used_bytes[event.source] += len(line)
                self.last_timestamp = event.timestamp

    def add(self, source: str, line: bytes) -> None:
        """Append a line, unless its source has used up its share of the current file."""
        share = self._size // _SHARES
        was_within_share = self._used_bytes[source] <= share
        self._used_bytes[source] += len(line)
        if self._used_bytes[source] > share:
            if was_within_share:
                log.warning(
                    'no longer copying the audit events of "%s" to %s: they have filled their share of this file. '
                    "Until the file is rotated, further ones are only in the API server's own audit log",
                    source,
                    self._path,
                )
            return
        if self._file.tell() + len(line) > self._size:
            self._rotate()
            self._used_bytes = Counter({source: len(line)})
        self._file.write(line)

    def flush(self) -> None:
        """Write the buffered lines to the file."""
        self._file.flush()

    def _rotate(self) -> None:
        log.debug("rotating %s", self._path)
        self._file.close()
        rotated = [self._path.with_name(f"{self._path.name}.{number + 1}") for number in range(_ROTATED_FILES)]
        renames = list(pairwise([self._path, *rotated]))
        for newer, older in reversed(renames):
            if newer.exists():
                newer.rename(older)
        self._file = self._path.open("ab+")


def follow(path: Path, idle: Callable[[], None]) -> Iterator[bytes]:
    """Yield each line of a log, for ever. Continue with the next file after the log was rotated.

    Args:
        path: The log. It need not exist yet.
        idle: Called whenever all existing lines were read.
    """
    while True:
        while not path.exists():  # before the first request
            time.sleep(_POLL_S)
        with path.open("rb") as file:
            inode = path.stat().st_ino
            line = b""
            replaced = False
            while True:
                line += file.readline()
                if line.endswith(b"\n"):
                    yield line
                    line = b""
                    continue
                idle()
                if replaced:
                    break
                time.sleep(_POLL_S)
                # The API server may have written its last lines just before the rotation, so read this file once more.
                replaced = not path.exists() or path.stat().st_ino != inode


def main(source: Path, destination: Path, size: int) -> None:
    """Copy the audit log `source` to `destination`, whose files have at most `size` bytes each."""
    copy = AuditLogCopy(destination, size)
    last_copied = copy.last_timestamp  # before this program restarted

    def idle() -> None:
        nonlocal last_copied
        last_copied = ""
        copy.flush()

    for line in follow(source, idle):
        event = parse(line)
        if event is not None and event.timestamp > last_copied:
            copy.add(event.source, line)
