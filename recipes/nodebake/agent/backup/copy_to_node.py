"""Deliver a copy or set-aside data to a volume's node, from a control plane. target_to_volume.py is the node's side."""

from __future__ import annotations

import logging
import os
import socket
import threading
import time
from collections.abc import Callable, Generator, Iterable
from contextlib import closing

from nodebake.protocol.errors import AgentError

from ..backup_store import repository
from ..backup_store.repository import Copy
from ..kube.client import Api
from ..volumes import tar_stream, tunnel
from ..volumes.calls import Access, Fill, Replaced
from ..volumes.directory import LocalVolume
from . import node_client, node_launcher, restic_gateway, set_aside_data
from .set_aside_data import Kept

log = logging.getLogger(__name__)

_PROGRESS_S = 5


def deliver(api: Api, volume: LocalVolume, source: Copy | Kept, label: str = "") -> Replaced:
    """Replace the data of a volume, and return the node's answer. calls.Move describes `label`."""
    if isinstance(source, Copy) and not source.is_archive:
        if not (result := _deliver_snapshot(api, volume, source, label)).lacks_restic:
            return result
        log.info("%s lacks restic, so the restore is slower", volume.node)
    return _deliver_archive(api, volume, source, label)


def _deliver_snapshot(api: Api, volume: LocalVolume, copy: Copy, label: str) -> Replaced:
    with restic_gateway.opened(copy.repository, volume.node, None) as (gate, access):
        request = Fill(copy.name, volume, copy.directory, access, snapshot=copy.snapshot, label=label)
        return _fill(api, request, lambda: gate.moved, lambda: gate.fault)


def _deliver_archive(api: Api, volume: LocalVolume, source: Copy | Kept, label: str) -> Replaced:
    """The control plane reads the archive. A repository of 0.4.0 has all claims, so no node may get its password."""
    end_mark = os.urandom(16).hex()
    sender = _Sender(_archive_of(api, source), end_mark)
    with tunnel.opened(node_launcher.this_machine(), volume.node, sender.send) as route:
        name = source.name if isinstance(source, Copy) else source.entry.claim
        request = Fill(name, volume, source.directory, Access(route, ""), end_mark=end_mark, label=label)
        return _fill(api, request, lambda: sender.sent, lambda: sender.fault)


def _fill(api: Api, request: Fill, moved: Callable[[], int], fault: Callable[[], Exception | None]) -> Replaced:
    """Call the node. If the source has failed, the control plane knows the better reason."""
    try:
        return node_client.call(api, request.volume.node, request, moved)
    except AgentError as error:
        raise fault() or error from None


class _Sender:
    """Sends an archive to the first connection.

    Attributes:
        sent: The number of bytes so far.
        fault: Why the archive could not be read, or None.
    """

    def __init__(self, chunks: Generator[bytes], end_mark: str) -> None:
        self._chunks = chunks
        self._end_mark = end_mark
        self._first = threading.Lock()
        self.sent = 0
        self.fault: AgentError | OSError | None = None

    def send(self, connection: socket.socket) -> None:
        if not self._first.acquire(blocking=False):
            return
        with closing(self._chunks):
            while (chunk := self._next()) is not None:
                connection.sendall(chunk)
                self.sent += len(chunk)
        if not self.fault:
            connection.sendall(self._end_mark.encode())

    def _next(self) -> bytes | None:
        try:
            return next(self._chunks, None)
        except (AgentError, OSError) as error:
            self.fault = error
            return None


def chunks_of(copy: Copy) -> Generator[bytes]:
    """Yield a copy's archive and show the progress. Raise an error at the end unless restic has verified the data."""
    with repository.read(copy) as stream:
        yield from _with_progress(iter(lambda: stream.read(tar_stream.CHUNK_BYTES), b""), copy.name, copy.size)


def _archive_of(api: Api, source: Copy | Kept) -> Generator[bytes]:
    if isinstance(source, Copy):
        return chunks_of(source)
    return _with_progress(set_aside_data.chunks_of(api, source), source.entry.claim, source.entry.size or 0)


def _with_progress(chunks: Iterable[bytes], name: str, size: int) -> Generator[bytes]:
    done = 0
    shown_at = time.monotonic()
    for chunk in chunks:
        yield chunk
        done += len(chunk)
        if time.monotonic() - shown_at > _PROGRESS_S:
            log.info("%s: %.0f of %.0f MB", name, done / 1e6, max(size, done) / 1e6)
            shown_at = time.monotonic()
