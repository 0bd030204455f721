"""The store: blobs, which are files named by their SHA-256, and entries, which give names to sets of blobs.

An entry is stored only when all its blobs are there. If two entries have the same name, the newer entry wins. A removed
entry stays as a tombstone without blobs, so that a control plane that was offline does not bring the entry back.
"""

from __future__ import annotations

import hashlib
import json
import logging
import re
import secrets
import shutil
import threading
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple

from ..host.files import rename_durably, write_atomic
from ..protocol import paths
from ..protocol.errors import AgentError

log = logging.getLogger(__name__)

OCI = "application/vnd.oci.image"  # prefix of the media types of container images
IMAGE = "image/"  # prefix of the entries of container images
_GRACE_S = 3600  # how long a file without an entry stays, because an upload may still need it
_RESERVED_BYTES = 1 << 30  # bytes that stay free, because etcd may use the same disk


class RequestError(AgentError):
    """The content service cannot fulfill a request. The client receives the message.

    Attributes:
        status: HTTP status of the answer.
    """

    def __init__(self, status: HTTPStatus, problem: str, remedy: str = "") -> None:
        super().__init__(problem, remedy)
        self.status = status


class Entry(NamedTuple):
    """A named set of blobs.

    Attributes:
        time: When the entry was written, in nanoseconds since 1970.
        top: Digest of the blob that describes the other blobs, or "" if the entry was removed.
        blobs: Digest -> size in bytes, including `top`.
    """

    time: int
    top: str
    blobs: Mapping[str, int]


def parse_entries(text: bytes) -> dict[str, Entry]:
    """Parse the JSON of a store's entries. Return name -> entry."""
    return {name: Entry(*fields) for name, fields in json.loads(text).items()}


class Store:
    """The store in a folder. All methods are thread-safe.

    Attributes:
        limit: Size of the store in bytes above which it accepts no more container images.
        entries: Name -> entry. The mapping is replaced but never changed, so readers need no lock.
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
        """Return the path of the blob with this hexadecimal SHA-256. The file may not exist."""
        if not re.fullmatch("[0-9a-f]{64}", digest):
            raise RequestError(HTTPStatus.BAD_REQUEST, "invalid digest: expected a SHA-256 of 64 hexadecimal digits")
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
        """Append to an upload. After any error, the upload is deleted.

        Raises:
            RequestError: The disk is almost full, or a container image would exceed the store's limit.
        """
        available = self.limit - self.used()
        try:
            with upload.open("ab") as file:
                for part in parts:
                    available -= len(part)
                    if (is_image and available < 0) or shutil.disk_usage(self._files).free < _RESERVED_BYTES:
                        raise RequestError(
                            HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
                            f"cannot store the upload: {paths.CONTENT_STORE} on the control plane is full",
                            "To find container images to remove, run on a control plane: sudo nodebake images",
                        )
                    file.write(part)
        except BaseException:
            upload.unlink(missing_ok=True)
            raise

    def finish(self, upload: Path, digest: str) -> None:
        """Turn an upload into a blob.

        Raises:
            RequestError: The upload does not have this digest.
        """
        with upload.open("rb") as file:
            if hashlib.file_digest(file, "sha256").hexdigest() != digest:
                upload.unlink()
                raise RequestError(
                    HTTPStatus.BAD_REQUEST,
                    f"cannot store the upload: its SHA-256 differs from the expected {digest}",
                    "Repeat the upload",
                )
        rename_durably(upload, self.path(digest))

    def add(self, digest: str, parts: Iterable[bytes], *, is_image: bool = False) -> None:
        """Add a blob in one step, with the errors of append() and finish()."""
        upload = self.upload()
        self.append(upload, parts, is_image=is_image)
        self.finish(upload, digest)

    def put(self, name: str, top: str, digests: Iterable[str]) -> None:
        """Create or replace an entry, or remove it if `top` is empty.

        Raises:
            RequestError: A blob is missing.
        """
        try:
            blobs = {digest: self.path(digest).stat().st_size for digest in digests}
        except FileNotFoundError as error:
            raise RequestError(
                HTTPStatus.BAD_REQUEST,
                f"cannot store {name}: its blob {Path(error.filename).name} was not uploaded",
                "Repeat the upload, with all layers or files",
            ) from None
        previous_time = self.entries[name].time if name in self.entries else 0
        self.merge(name, Entry(max(time.time_ns(), previous_time + 1), top, blobs))

    def is_newer(self, name: str, entry: Entry) -> bool:
        """Return whether the entry would replace the stored entry. At equal times, the greater digest wins."""
        return name not in self.entries or entry[:2] > self.entries[name][:2]

    def merge(self, name: str, entry: Entry) -> None:
        """Store an entry unless the store has a newer entry with this name.

        Raises:
            RequestError: A blob is missing.
        """
        with self._lock:
            if not self.is_newer(name, entry):
                return
            if not all(self.path(digest).exists() for digest in entry.blobs):
                raise RequestError(
                    HTTPStatus.SERVICE_UNAVAILABLE,
                    f"cannot store {name}: one of its blobs was deleted during the upload",
                    "Repeat the upload",
                )
            previous = self.entries.get(name)
            entries = {**self.entries, name: entry}
            write_atomic(self._index, json.dumps(entries))
            self.entries = entries
            if previous and not entry.top:
                for digest in previous.blobs.keys() - self._referenced_digests():
                    self.path(digest).unlink(missing_ok=True)

    def collect_garbage(self) -> None:
        """Delete old files that no entry needs."""
        with self._lock:
            needed = self._referenced_digests()
            for file in self._files.iterdir():
                with suppress(FileNotFoundError):
                    if file.name not in needed and time.time() - file.stat().st_mtime > _GRACE_S:
                        file.unlink()
                        log.debug("deleted the unused file %s", file)

    def _referenced_digests(self) -> set[str]:
        return {digest for entry in self.entries.values() for digest in entry.blobs}
