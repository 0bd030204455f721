"""Write a second audit log that an attacker cannot flood: nodebake keep-audit LOG COPY [SIZE].

The API server rotates its audit log by size, so anybody who sends enough requests can push out all older lines. This
program follows the log and copies its lines, but each source may fill only a limited share of each file. Every user is
a source, and all rejected requests together are one source.
"""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

EARLIER = 4  # number of rotated files
SHARE = 20  # each source may fill 1/20 of a file
REJECTED = "all rejected requests"
_POLL_S = 0.5


def parse(line: bytes) -> tuple[str, str] | None:
    """Return (source, time) of an event.

    Returns None if the line is incomplete, for example after a power failure or on a full disk.
    """
    try:
        event: dict[str, Any] = json.loads(line)
        rejected = event.get("responseStatus", {}).get("code") in (401, 403, 429)
        return REJECTED if rejected else str(event["user"]["username"]), str(event["stageTimestamp"])
    except (ValueError, KeyError, TypeError, AttributeError):
        return None


class Copy:
    """The second log: the current FILE, and the rotated files FILE.1 (newest) to FILE.4 (oldest)."""

    def __init__(self, path: Path, size: int) -> None:
        self._path = path
        self._size = size
        self._used: Counter[str] = Counter()
        self.last = ""  # time of the last line
        self._file = path.open("ab+")
        self._file.seek(0)
        for line in self._file:
            if event := parse(line):
                self._used[event[0]] += len(line)
                self.last = event[1]

    def add(self, source: str, line: bytes) -> None:
        share = self._size // SHARE
        before = self._used[source]
        self._used[source] = self._used[source] + len(line)
        if self._used[source] > share:
            if before <= share:
                print(
                    f"{source} has used up its share of {self._path}. Its next events are only in the API server's log",
                    flush=True,
                )
            return
        if self._file.tell() + len(line) > self._size:
            self._begin()
            self._used = Counter({source: len(line)})
        self._file.write(line)

    def flush(self) -> None:
        self._file.flush()

    def _begin(self) -> None:
        self._file.close()
        files = [self._path, *(self._path.with_name(f"{self._path.name}.{number + 1}") for number in range(EARLIER))]
        for newer, older in reversed([*pairwise(files)]):
            if newer.exists():
                newer.rename(older)
        self._file = self._path.open("ab+")


def follow(path: Path, idle: Callable[[], None]) -> Iterator[bytes]:
    """Yield each line of a log, for ever. Continue with the next file after the log was rotated.

    idle: called whenever all existing lines were read
    """
    while True:
        while not path.exists():  # before the first request
            time.sleep(_POLL_S)
        with path.open("rb") as file:
            number = path.stat().st_ino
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
                replaced = not path.exists() or path.stat().st_ino != number


def main(source: Path, target: Path, size: int) -> None:
    copy = Copy(target, size)
    last_copied = copy.last  # time of the last event that was copied before this program restarted

    def idle() -> None:
        nonlocal last_copied
        last_copied = ""
        copy.flush()

    for line in follow(source, idle):
        event = parse(line)
        if event is not None and event[1] > last_copied:
            copy.add(event[0], line)
