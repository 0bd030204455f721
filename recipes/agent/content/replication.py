"""Copy entries between control planes. Each one fetches from the others what it lacks."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from .client import Client, Unavailable
from .store import Rejected, Store, parse_entries


class Replication:
    """The exchange between one store and its peers.

    problems: name of an entry -> why it could not be copied last time
    """

    def __init__(self, store: Store, peers: Sequence[Client]) -> None:
        self._store = store
        self._peers = peers
        self._lock = threading.Lock()
        self.problems: dict[str, str] = {}

    def fetch(self) -> None:
        """Copy all later entries of the peers that answer, and blobs that this store has lost."""
        store = self._store
        problems = {}
        with self._lock:
            for peer in self._peers:
                try:
                    entries = parse_entries(peer.send("GET", "/entries"))
                except (Unavailable, ValueError):
                    continue
                for name, entry in entries.items():
                    if not store.is_later(name, entry) and entry != store.entries[name]:
                        continue
                    try:
                        for digest in entry.blobs:
                            if not store.path(digest).exists():
                                store.add(digest, peer.stream("GET", f"/blobs/{digest}"))
                        store.merge(name, entry)
                    except (OSError, Rejected) as error:
                        problems[name] = str(error)
            self.problems = problems

    def spread(self, name: str) -> None:
        """Wait until all peers that answer have an entry. Raises Rejected if there are peers, and none has it."""
        written = self._store.entries[name].time

        def has_copy(peer: Client) -> bool:
            with suppress(Unavailable, KeyError, ValueError):
                return parse_entries(peer.send("POST", "/entries"))[name].time >= written
            return False

        with ThreadPoolExecutor() as pool:
            copies = list(pool.map(has_copy, self._peers))
        if copies and not any(copies):
            raise Rejected(503, "only this control plane has a copy so far. On the others, run: nodebake status")
