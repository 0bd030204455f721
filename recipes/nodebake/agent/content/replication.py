"""Copy entries between control planes. Each control plane pulls from the others what it lacks."""

from __future__ import annotations

import logging
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http import HTTPStatus

from ..kube.backoff import KeyedBackoff
from .client import Client, ContentError, NotFoundError
from .index import Entry, parse_entries
from .store import IMAGE, RequestError, Store

log = logging.getLogger(__name__)


class Replication:
    """The exchange between one store and the stores of the other control planes, its peers.

    Attributes:
        problems: Name of an entry -> why the last pull could not copy the entry.
    """

    def __init__(self, store: Store, peers: Sequence[Client]) -> None:
        self._store = store
        self._peers = peers
        self._lock = threading.Lock()
        self._pauses = _new_pauses()
        self.problems: dict[str, str] = {}

    def pull(self, *, is_requested: bool = False) -> None:
        """Copy all newer entries from the peers that answer, and the blobs that this store has lost.

        A download that has failed is repeated only after a growing pause, unless a command has requested this pull.
        """
        with self._lock:
            if is_requested:
                self._pauses = _new_pauses()
            problems: dict[str, str] = {}
            for peer in self._peers:
                problems |= self._pull_from(peer)
            for name, reason in problems.items() - self.problems.items():
                log.warning("cannot copy %s from another control plane: %s", name, reason)
            self.problems = problems

    def replicate(self, name: str) -> None:
        """Make all peers that answer pull an entry, and wait for them.

        Raises:
            RequestError: A peer cannot store a container image. Or there are peers, and none has copied the entry.
        """
        request_copy = partial(_request_copy, name, self._store.entries[name])
        with ThreadPoolExecutor() as pool:
            copied = list(pool.map(request_copy, self._peers))
        if copied and not any(copied):
            raise RequestError(
                HTTPStatus.SERVICE_UNAVAILABLE,
                f"cannot copy {name} to any other control plane: only this control plane has a copy so far",
                "On the other control planes, run: sudo nodebake status",
            )

    def _pull_from(self, peer: Client) -> dict[str, str]:
        """Copy from one peer. Return name of an entry -> why the entry could not be copied."""
        try:
            entries = parse_entries(peer.send("GET", "/entries"))
        except (ContentError, ValueError) as error:
            log.debug("cannot list the content of the control plane %s: %s", peer.address, error)
            return {}
        problems = {}
        for name, entry in entries.items():
            if name in self.problems and self._pauses.remaining(f"{peer.address}/{name}"):
                problems[name] = self.problems[name]
            elif self._store.is_newer(name, entry) or entry == self._store.entries[name]:
                try:
                    self._copy(peer, name, entry)
                except (OSError, RequestError) as error:
                    problems[name] = str(error)
        return problems

    def _copy(self, peer: Client, name: str, entry: Entry) -> None:
        self._store.check_room(entry.blobs, is_image=name.startswith(IMAGE))  # otherwise each pull would fill the disk
        for digest in entry.blobs:
            if not self._store.path(digest).exists():
                log.debug("copying the blob %s of %s from the control plane %s", digest, name, peer.address)
                self._download(peer, name, digest)
        self._store.merge(name, entry)

    def _download(self, peer: Client, name: str, digest: str) -> None:
        try:
            self._store.add(digest, peer.stream("GET", f"/blobs/{digest}"), is_image=name.startswith(IMAGE))
        except (OSError, RequestError) as error:
            if not isinstance(error, NotFoundError):  # which has written nothing
                self._pauses.extend(f"{peer.address}/{name}")
            raise


def _new_pauses() -> KeyedBackoff:
    return KeyedBackoff(initial=10, maximum=3600, reset_after=3600)


def _request_copy(name: str, entry: Entry, peer: Client) -> bool:
    """Make a peer pull. Return whether the peer then has this entry or a newer one.

    Raises:
        RequestError: The peer has tried to copy a container image, and has failed.
    """
    try:
        entries = parse_entries(peer.waiting_for(sum(entry.blobs.values())).send("POST", "/entries"))
        if name in entries and entries[name].time >= entry.time:
            return True
        if not name.startswith(IMAGE):  # a broken control plane must not stop the update that removes it
            return False
        reason = peer.call("GET", "/usage")["problems"][name]
    except (ContentError, KeyError, ValueError):
        return False
    raise RequestError(HTTPStatus.CONFLICT, f"cannot copy {name} to the control plane {peer.address}: {reason}")
