"""The store: blobs, which are files named by their SHA-256, and entries, which give names to sets of blobs.

An entry is stored only when all its blobs are there. If two entries have the same name, the newer entry wins. A removed
entry stays as a tombstone without blobs, so that a control plane that was offline does not bring the entry back.

A damaged blob is deleted when it is read. The store then lacks the blob, and replication copies it again.
"""

from __future__ import annotations

import errno
import hashlib
import logging
import os
import re
import secrets
import shutil
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from typing import IO, NoReturn

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError

from ..host.files import rename_durably
from .client import parts_of
from .index import Entry, Index

log = logging.getLogger(__name__)

IMAGE = "image/"  # prefix of the entries of container images
VOLUME = "volume/"  # prefix of the entries of payloads from payloads.iso
_SCRUB_PAUSE_S = 0.05  # after each MiB, because etcd may use the same disk
_GRACE_S = 3600  # the longest pause between the files of an upload, which have no entry yet
_RESERVED_BYTES = 1 << 30  # bytes that stay free, because etcd may use the same disk


class RequestError(AgentError):
    """The content service cannot fulfill a request. The client receives the message.

    Attributes:
        status: HTTP status of the answer.
    """

    def __init__(self, status: HTTPStatus, problem: str, remedy: str = "") -> None:
        super().__init__(problem, remedy)
        self.status = status


def _no_room(subject: str) -> RequestError:
    return RequestError(
        HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
        f"cannot store {subject}: {paths.CONTENT_STORE} on the control plane is full",
        "To find container images to remove, run on a control plane: sudo nodebake images",
    )


class Store:
    """The store in a folder. All methods are thread-safe.

    Attributes:
        limit: Size of the store in bytes above which it accepts no more container images.
        index: The entries on the disk.
        entries: Name -> entry. The mapping is replaced but never changed, so readers need no lock.
    """

    def __init__(self, folder: Path, limit: int) -> None:
        self.limit = limit
        self._lock = threading.Lock()
        self._files = folder / "files"
        self._files.mkdir(parents=True, exist_ok=True)
        self.index = Index(folder)
        self.entries: Mapping[str, Entry] = self.index.load(has_blobs=any(self._files.iterdir()))

    def path(self, digest: str) -> Path:
        """Return the path of the blob with this hexadecimal SHA-256. The file may not exist."""
        if not re.fullmatch("[0-9a-f]{64}", digest):
            raise RequestError(HTTPStatus.BAD_REQUEST, "invalid digest: expected a SHA-256 of 64 hexadecimal digits")
        return self._files / digest

    def read(self, digest: str, part_bytes: int = 1 << 20) -> Iterator[bytes]:
        """Yield the parts of a blob. The last part comes only if the whole blob has its digest.

        Raises:
            RequestError: The blob was damaged, and is deleted now.
            FileNotFoundError: The store does not have the blob.
        """
        sha256 = hashlib.sha256()
        with self.path(digest).open("rb", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size
            try:
                for part in parts_of(file, part_bytes):
                    sha256.update(part)
                    if file.tell() == size and sha256.hexdigest() != digest:
                        break
                    yield part
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
            if sha256.hexdigest() != digest:
                self._discard_damaged(digest, file)

    def scrub(self) -> None:
        """Read all blobs slowly, so that damage is found while other control planes still have intact copies."""
        for digest in self._referenced_digests():
            try:
                for _ in self.read(digest):
                    time.sleep(_SCRUB_PAUSE_S)
            except (RequestError, FileNotFoundError):
                continue  # incomplete_entries() reports the blob
            except OSError as error:
                log.warning("cannot check the stored file %s for damage: %s", self.path(digest), error)

    def incomplete_entries(self) -> list[str]:
        """Return the sorted names of the entries that lack a blob."""
        return sorted(name for name, entry in self.entries.items() if not self._has_blobs(entry))

    def lost_blobs(self) -> list[str]:
        """Return the sorted digests of the blobs that entries list, but the store does not have."""
        return sorted(digest for digest in self._referenced_digests() if not self.path(digest).exists())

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

    def check_room(self, sizes: Mapping[str, int], *, is_image: bool) -> None:
        """Raise RequestError unless the store has, or has room for, all these blobs: digest -> bytes."""
        needed = sum(size for digest, size in sizes.items() if not self.path(digest).exists())
        if not needed:
            return
        is_over_limit = is_image and self.used() + needed > self.limit
        if is_over_limit or shutil.disk_usage(self._files).free - needed < _RESERVED_BYTES:
            raise _no_room(f"{needed / 1e6:.1f} MB")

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
                        raise _no_room("the upload")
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
            if not self._has_blobs(entry):
                raise RequestError(
                    HTTPStatus.SERVICE_UNAVAILABLE,
                    f"cannot store {name}: one of its blobs was deleted during the upload",
                    "Repeat the upload",
                )
            previous = self.entries.get(name)
            entries = {**self.entries, name: entry}
            self.index.write(entries)
            self.entries = entries
            if previous and not entry.top:
                for digest in previous.blobs.keys() - self._referenced_digests():
                    self.path(digest).unlink(missing_ok=True)

    def collect_garbage(self) -> None:
        """Delete the files that no entry and no running upload needs. If entries were lost, delete nothing."""
        if self.index.has_lost_entries:
            return
        with self._lock:
            needed = self._referenced_digests()
            unused = []
            for file in self._files.iterdir():
                with suppress(FileNotFoundError):
                    if file.name not in needed:
                        unused.append((file.stat().st_mtime, file))
            upload_start = time.time()  # a bundle with a large model can take hours, and its entry comes last
            for written, file in sorted(unused, reverse=True):
                if upload_start - written <= _GRACE_S:
                    upload_start = min(upload_start, written)
                else:
                    file.unlink(missing_ok=True)
                    log.debug("deleted the unused file %s", file)

    def _has_blobs(self, entry: Entry) -> bool:
        return all(self.path(digest).exists() for digest in entry.blobs)

    def _discard_damaged(self, digest: str, file: IO[bytes]) -> NoReturn:
        path = self.path(digest)
        with suppress(FileNotFoundError):
            if os.path.samestat(path.stat(), os.fstat(file.fileno())):  # an intact copy may have replaced the file
                path.unlink()
                log.error(
                    "deleted %s, a damaged part of a container image or software payload."
                    " If another control plane has a copy, that copy is fetched. Look for disk errors: dmesg",
                    path,
                )
        raise RequestError(
            HTTPStatus.NOT_FOUND,
            "cannot send the requested payload or image layer: the copy on this control plane was damaged",
            "Try another control plane, or run on this control plane: sudo nodebake status",
        )

    def _referenced_digests(self) -> set[str]:
        return {digest for entry in self.entries.values() for digest in entry.blobs}
