"""The index of the store: its entries, on the disk.

Blobs without an entry are deleted as garbage, so a damaged index must never pass for a shorter one. The index is
written twice, each time with a checksum, because a cluster may have no other control plane with a copy.
"""

from __future__ import annotations

import hashlib
import json
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from nodebake.protocol.typed_json import CHECK_VERSIONS, Reader, UnreadableRecord
from nodebake.protocol.types import Json

from ..host.files import write_atomic

log = logging.getLogger(__name__)

LOSS_MARKER = "entries.lost"  # exists from the loss of both copies until the operator deletes this file
# The names of the entries with update bundles
OFFERED = "update/offered"  # the last bundle that an operator has brought
STARTED = "update/started"  # the last bundle whose rollout has started
FINISHED = "update/finished"  # the last round that all control planes have had
PREVIOUS = "update/previous"  # the bundle of ClusterTarget.rollback_build
BUNDLES = (FINISHED, STARTED, OFFERED, PREVIOUS)
MACHINE_LIST = "update/reboot"  # the machines of the last rollout that had no bundle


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


class _IndexFile(NamedTuple):
    """One copy. `entries` stays JSON, because the checksum also covers what a later version has added."""

    sha256: str
    entries: Json


_ENTRIES = Reader(dict[str, Entry], "the entries of a content store", CHECK_VERSIONS)
_INDEX_FILE = Reader(_IndexFile, "the index of the content store", "Run: sudo nodebake status")


def parse_entries(text: bytes) -> dict[str, Entry]:
    """Parse the JSON of a store's entries. Return name -> entry."""
    return _ENTRIES.parse(text)


def bundles_for_catch_up(entries: Mapping[str, Entry]) -> dict[str, str]:
    """Return name of the entry -> digest of the manifest."""
    return {name: entries[name].top for name in BUNDLES if name in entries and entries[name].top}


class Index:
    """The two copies of the index in a store's folder."""

    def __init__(self, folder: Path) -> None:
        self._copies = (folder / "entries.json", folder / "entries.copy.json")
        self._loss_marker = folder / LOSS_MARKER

    @property
    def has_lost_entries(self) -> bool:
        """True if blobs without an entry may still be needed."""
        return self._loss_marker.exists()

    def load(self, *, has_blobs: bool) -> dict[str, Entry]:
        """Return name -> entry, and repair the copies.

        Args:
            has_blobs: The store has files. Only a store without files may lack an index.
        """
        first, second = map(_read, self._copies)
        entries = second if first is None else first  # the first copy is newer if a write was interrupted
        if entries is None:
            entries = {}
            if has_blobs:
                write_atomic(self._loss_marker, "")
                log.error(
                    "cannot read the list of container images and software payloads: %s and %s are damaged or missing."
                    " No image is deleted. To see what to do: sudo nodebake status",
                    *self._copies,
                )
        if first is None or first != second:
            try:
                self.write(entries)
            except OSError as error:  # on a full disk, the store can still be read
                log.warning("cannot write the list of container images and software payloads: %s", error)
        return entries

    def write(self, entries: Mapping[str, Entry]) -> None:
        """Replace both copies."""
        text = json.dumps({"sha256": _checksum(entries), "entries": entries})
        for path in self._copies:
            write_atomic(path, text)


def _read(path: Path) -> dict[str, Entry] | None:
    """Return the entries in one copy, or None if the copy is damaged or missing."""
    try:
        stored = _INDEX_FILE.read(path)
        if stored and stored.sha256 != _checksum(stored.entries):
            raise _INDEX_FILE.error("the checksum is wrong")
        return _ENTRIES.convert(stored.entries) if stored else None
    except (OSError, UnreadableRecord) as error:
        reason = error.problem if isinstance(error, UnreadableRecord) else error
        log.warning(
            "ignoring %s, a damaged copy of the list of container images and software payloads: %s", path, reason
        )
        return None


def _checksum(entries: object) -> str:
    return hashlib.sha256(json.dumps(entries).encode()).hexdigest()
