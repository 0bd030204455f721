"""The store: blobs, which are files named by their SHA-256, and entries, which give names to sets of blobs.

An entry is stored only when all its blobs are there. Of two entries with the same name, the later one wins. A removed
entry stays without blobs, so that a control plane that was off does not bring it back.
"""

from __future__ import annotations

import hashlib
import json
import re
import secrets
import shutil
import threading
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ..host.files import fsync, write_atomic

FOLDER = "/var/lib/nodebake-content"
IMAGE = "image/"  # prefix of the entries of container images
_GRACE_S = 3600  # how long a file without an entry stays, because an upload may still need it
_RESERVE = 1 << 30  # bytes that stay free, because etcd may use the same disk


class Rejected(Exception):
    """A request cannot be fulfilled. status: of HTTP"""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class Entry(NamedTuple):
    """A named set of blobs.

    time: nanoseconds since 1970
    top: digest of the blob that describes the others, or "" if the entry was removed
    blobs: digest -> bytes, including `top`
    """

    time: int
    top: str
    blobs: Mapping[str, int]


def parse_entries(text: bytes) -> dict[str, Entry]:
    return {name: Entry(*fields) for name, fields in json.loads(text).items()}


class Store:
    """The store in a folder. All methods are thread-safe, and `entries` is replaced but never changed.

    limit: bytes from which on no more images are accepted
    """

    def __init__(self, folder: Path, limit: int) -> None:
        self.limit = limit
        self._lock = threading.Lock()
        self._files = folder / "files"
        self._index = folder / "entries.json"
        self._files.mkdir(parents=True, exist_ok=True)
        self.entries: Mapping[str, Entry] = {}
        with suppress(FileNotFoundError, ValueError):  # the other control planes have copies
            self.entries = parse_entries(self._index.read_bytes())

    def path(self, digest: str) -> Path:
        """Return the path of a blob, which may not exist. digest: SHA-256, hex"""
        if not re.fullmatch("[0-9a-f]{64}", digest):
            raise Rejected(400, "a digest must be SHA-256")
        return self._files / digest

    def upload(self, name: str = "") -> Path:
        """Return the path of the upload with this name, or of a new upload."""
        return self.path(name or secrets.token_hex(32)).with_suffix(".part")

    def used(self) -> int:
        """Return the bytes of all blobs and uploads."""
        total = 0
        for file in self._files.iterdir():
            with suppress(FileNotFoundError):
                total += file.stat().st_size
        return total

    def append(self, upload: Path, parts: Iterable[bytes], *, is_image: bool) -> None:
        """Append to an upload. Raises Rejected if the store is full. After any error, the upload is deleted."""
        room = self.limit - self.used()
        try:
            with upload.open("ab") as file:
                for part in parts:
                    room -= len(part)
                    if (is_image and room < 0) or shutil.disk_usage(self._files).free < _RESERVE:
                        raise Rejected(413, f"{FOLDER} is full. See what can be removed: sudo nodebake images")
                    file.write(part)
        except BaseException:
            upload.unlink(missing_ok=True)
            raise

    def finish(self, upload: Path, digest: str) -> None:
        """Make a blob of an upload. Raises Rejected if it has another digest."""
        with upload.open("rb") as file:
            if hashlib.file_digest(file, "sha256").hexdigest() != digest:
                upload.unlink()
                raise Rejected(400, f"the content does not have the digest {digest}")
        fsync(upload)
        upload.replace(self.path(digest))
        fsync(self._files)

    def add(self, digest: str, parts: Iterable[bytes], *, is_image: bool = False) -> None:
        """Add a blob in one step. Raises Rejected."""
        upload = self.upload()
        self.append(upload, parts, is_image=is_image)
        self.finish(upload, digest)

    def put(self, name: str, top: str, digests: Iterable[str]) -> None:
        """Create or replace an entry, or remove it if `top` is empty. Raises Rejected if a blob is missing."""
        try:
            blobs = {digest: self.path(digest).stat().st_size for digest in digests}
        except FileNotFoundError as error:
            raise Rejected(400, f"the blob {Path(error.filename).name} is missing") from None
        before = self.entries[name].time if name in self.entries else 0
        self.merge(name, Entry(max(time.time_ns(), before + 1), top, blobs))

    def is_later(self, name: str, entry: Entry) -> bool:
        return name not in self.entries or entry[:2] > self.entries[name][:2]

    def merge(self, name: str, entry: Entry) -> None:
        """Store an entry unless a later one is there. Raises Rejected if a blob is missing."""
        with self._lock:
            if not self.is_later(name, entry):
                return
            if not all(self.path(digest).exists() for digest in entry.blobs):
                raise Rejected(503, "a blob was deleted during the upload. Try again")
            before = self.entries.get(name)
            entries = {**self.entries, name: entry}
            write_atomic(self._index, json.dumps(entries))
            fsync(self._index.parent)
            self.entries = entries
            for digest in before.blobs.keys() - self._needed() if before and not entry.top else ():
                self.path(digest).unlink(missing_ok=True)

    def collect(self) -> None:
        """Delete old files that no entry needs."""
        with self._lock:
            needed = self._needed()
            for file in self._files.iterdir():
                with suppress(FileNotFoundError):
                    if file.name not in needed and time.time() - file.stat().st_mtime > _GRACE_S:
                        file.unlink()

    def _needed(self) -> set[str]:
        return {digest for entry in self.entries.values() for digest in entry.blobs}
