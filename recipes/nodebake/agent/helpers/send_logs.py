"""Queue the lines that rsyslog prints, and send them to the collector by syslog over TLS (RFC 5425).

The protocol has no acknowledgements, so rsyslog's own client loses what it has written to a broken connection.
Here a batch stays on disk until its connection has lasted for a while, and each new connection repeats all batches.
"""

from __future__ import annotations

import logging
import os
import select
import signal
import socket
import ssl
import subprocess
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from nodebake.protocol import linux, paths

from ..host.files import write_atomic
from ..host.system import System

log = logging.getLogger(__name__)

_QUEUE_BYTES = 512 << 20
_BATCH_BYTES = 1 << 20
_PART_BYTES = 64_000  # some collectors close the connection after a message above 64 KiB, which would block the queue
_PAUSE_S = 2  # between batches, and between attempts
_TIMEOUT_S = 15  # until the kernel gives up on a silent collector
_KEEP_S = 2 * _TIMEOUT_S


class Queue:
    """Files with the numbers from `first` to before `end`. A full queue drops its oldest files."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._lock = threading.RLock()
        self._sizes = {int(path.name): _on_disk(path.stat().st_size) for path in folder.glob("[0-9]*")}
        self._used_bytes = sum(self._sizes.values())
        self.first = min(self._sizes, default=0)
        self.end = max(self._sizes, default=-1) + 1

    def path(self, number: int) -> Path:
        return self._folder / f"{number:012}"

    def add(self, batch: bytes) -> None:
        """Store a batch. Wait while the disk is full, which makes rsyslog wait too."""
        while not self.path(self.end).exists():
            try:
                write_atomic(self.path(self.end), batch)
            except OSError as error:
                log.warning("cannot queue logs: %s", error)
                time.sleep(_TIMEOUT_S)
        with self._lock:
            self._sizes[self.end] = _on_disk(len(batch))
            self._used_bytes += self._sizes[self.end]
            self.end += 1
            if self._used_bytes > _QUEUE_BYTES:
                log.warning("the queue is full: dropping its oldest tenth")
                while self._used_bytes > 0.9 * _QUEUE_BYTES:
                    self.drop_through(self.first)

    def drop_through(self, number: int) -> None:
        with self._lock:
            while self.first <= number:
                self.path(self.first).unlink(missing_ok=True)
                self._used_bytes -= self._sizes.pop(self.first, 0)
                self.first += 1


def _on_disk(size: int) -> int:
    return size + -size % 4096  # whole blocks


def frames(line: bytes) -> Iterator[bytes]:
    """Yield the frame of a message. A long message becomes several messages with the same header."""
    *header, text = line.split(b" ", 7)
    for start in range(0, len(text) or 1, _PART_BYTES):
        message = b" ".join([*header, text[start : start + _PART_BYTES]])
        yield b"%d %b" % (len(message), message)


def warnings(system: System) -> list[str]:
    """Return a warning if a batch has waited for five minutes."""
    with suppress(OSError, ValueError):  # the batch has just been dropped, or the queue is empty
        if time.time() - min(system.path(paths.LOG_QUEUE).glob("[0-9]*")).stat().st_mtime > 5 * 60:
            return [f"logs are not reaching the collector. Read {paths.RUNBOOK}/monitor.md"]
    return []


def main(server: str, authority: Path, reader: list[str]) -> None:
    """Run the command `reader`, and send its lines until it ends. The collector's certificate must name `server`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.load_verify_locations(authority)
    queue = Queue(Path(paths.LOG_QUEUE))
    threading.Thread(target=_keep_sending, args=(queue, server, context), daemon=True).start()
    output, pipe = os.pipe()
    process = subprocess.Popen(reader, stdout=pipe)
    os.close(pipe)
    signal.signal(signal.SIGTERM, lambda *_: process.terminate())  # its last lines must reach the queue
    pending = b""
    while chunk := os.read(output, _BATCH_BYTES):
        pending += chunk
        deadline = time.monotonic() + _PAUSE_S
        while chunk and len(pending) < _BATCH_BYTES and _is_readable(output, deadline):
            chunk = os.read(output, _BATCH_BYTES)
            pending += chunk
        *lines, pending = pending.split(b"\n")
        if lines:
            queue.add(b"".join(frame for line in lines for frame in frames(line)))


def _is_readable(descriptor: int, deadline: float) -> bool:
    return bool(select.select([descriptor], [], [], max(deadline - time.monotonic(), 0))[0])


def _keep_sending(queue: Queue, server: str, context: ssl.SSLContext) -> None:
    host, _, port = server.partition(":")
    reported = None
    while True:
        try:
            with socket.create_connection((host, int(port)), _TIMEOUT_S) as plain:
                plain.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                plain.setsockopt(socket.SOL_TCP, socket.TCP_KEEPIDLE, _TIMEOUT_S // 3)
                plain.setsockopt(socket.SOL_TCP, socket.TCP_KEEPINTVL, _TIMEOUT_S // 3)
                plain.setsockopt(socket.SOL_TCP, socket.TCP_USER_TIMEOUT, _TIMEOUT_S * 1000)
                plain.setsockopt(socket.SOL_TCP, linux.TCP_NOTSENT_LOWAT, _PART_BYTES)  # no second queue in the kernel
                with context.wrap_socket(plain, server_hostname=host) as connection:
                    _send(queue, connection)
        except OSError as error:
            if reported != (queue.first, str(error)):  # each warning is queued too
                log.warning("cannot send logs to %s: %s", server, error)
            reported = (queue.first, str(error))
        time.sleep(_PAUSE_S)


def _send(queue: Queue, connection: ssl.SSLSocket) -> None:
    """Send all batches, from the oldest on, until the connection fails with an OSError."""
    number = queue.first
    sent: deque[tuple[float, int]] = deque()  # time and number
    while True:
        connection.setblocking(False)
        with suppress(ssl.SSLWantReadError):
            if not connection.recv():
                raise OSError("the collector closed the connection")
        connection.setblocking(True)
        while sent and time.monotonic() - sent[0][0] > _KEEP_S:
            queue.drop_through(sent.popleft()[1])
        if number == queue.end:
            time.sleep(_PAUSE_S)
            continue
        with suppress(FileNotFoundError):  # the queue was full
            connection.sendall(queue.path(number).read_bytes())
        sent.append((time.monotonic(), number))
        number += 1
