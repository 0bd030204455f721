"""A node's list of set-aside data, in a file for `nodebake status`, and on its Node for the control planes."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from nodebake.protocol import paths
from nodebake.protocol.backups import claims
from nodebake.protocol.typed_json import Reader, UnreadableRecord
from nodebake.protocol.types import Json

from ..host.system import System
from .set_aside import Entry

ANNOTATION = "nodebake.local/set-aside"
FILE = f"{paths.VOLUME_RUNTIME}/set-aside.json"
_MAX_ENTRIES = 100  # every node watches all Nodes


@dataclass(frozen=True)
class Listing:
    """The set-aside data of a node.

    Attributes:
        count: The number of all entries.
        size: Their bytes, as far as they are measured.
        entries: The largest entries.
    """

    count: int = 0
    size: int = 0
    entries: list[Entry] = field(default_factory=list)

    @classmethod
    def of(cls, entries: Sequence[Entry]) -> Listing:
        """Return the listing of all these entries."""
        largest = sorted(entries, key=lambda entry: -(entry.size or 0))[:_MAX_ENTRIES]
        return cls(len(entries), sum(entry.size or 0 for entry in entries), largest)

    def describe(self) -> str:
        """Return the amount for status."""
        return f"{describe_size(self.size)} in {self.count} {'directory' if self.count == 1 else 'directories'}"


_LISTING = Reader(Listing, "a node's list of set-aside data", "That node writes the list again within five minutes")


def advice(node: str) -> str:
    """Return the line of status that names the command."""
    return f"To see or delete that data: kubectl nodebake free --node {node}"


def describe_size(size: int | None) -> str:
    """Return bytes as text."""
    if size is None:
        return "not measured yet"
    return f"{size / 1e9:.1f} GB" if size >= 1e9 else f"{math.ceil(size / 1e6)} MB"


def of_node(node: Json) -> Listing:
    """Return the listing on a Node, or raise UnreadableRecord."""
    return checked(_LISTING.parse(claims.annotations_of(node).get(ANNOTATION, "{}")))


def readable_entries(node: Json) -> list[Entry]:
    """Return the entries on a Node. An unreadable listing has none, and `nodebake status --cluster` reports it."""
    try:
        return of_node(node).entries
    except UnreadableRecord:
        return []


def of_machine(system: System) -> Listing:
    """Return the listing that this machine has published."""
    try:
        return _LISTING.parse(system.text(FILE) or "{}")
    except UnreadableRecord as error:
        system.record_unreadable(FILE, error.problem)
        return Listing()


def checked(listing: Listing) -> Listing:
    """Return a node's listing without invalid entries, or raise UnreadableRecord."""
    if not all(0 <= size < 1 << 63 for size in (listing.size, *(entry.size or 0 for entry in listing.entries))):
        raise _LISTING.error("a size is out of range")
    return replace(listing, entries=[entry for entry in listing.entries if entry.is_valid])
