"""Serve Unix sockets, and join two connections."""

from __future__ import annotations

import hashlib
import logging
import os
import select
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from nodebake.protocol import paths

from .system import System

log = logging.getLogger(__name__)

_CONNECTIONS = 16  # of one socket; restic opens five
_CHUNK_BYTES = 1 << 20
_IDLE_S = 3600
_ENDING_S = 5


def gateway_path(system: System, node: str, token: str) -> Path:
    """Return the socket of a job. The name depends on the node, so the token is of no use to another node."""
    return system.path(paths.GATEWAYS) / hashlib.sha256(f"{node} {token}".encode()).hexdigest()[:32]


def connect(path: Path) -> socket.socket:
    """Return a connection to a Unix socket."""
    connection = socket.socket(socket.AF_UNIX)
    try:
        with _short(path) as address:
            connection.connect(address)
    except OSError:
        connection.close()
        raise
    return connection


@contextmanager
def serving(path: Path, handle: Callable[[socket.socket], None]) -> Iterator[None]:
    """Call `handle` in a thread for each connection to a new socket. All connections end with the context.

    Only the permissions of the socket's directory decide who may connect.
    """
    connections: dict[socket.socket, threading.Thread] = {}

    def serve(connection: socket.socket) -> None:
        try:
            handle(connection)
        except OSError as error:
            log.debug("a connection to %s has failed: %s", path, error)
        finally:
            connection.close()
            del connections[connection]

    def accept() -> None:
        with suppress(OSError):  # the listener was shut down
            while True:
                connection = listener.accept()[0]
                if len(connections) >= _CONNECTIONS:
                    connection.close()
                else:
                    connections[connection] = threading.Thread(target=serve, args=[connection], daemon=True)
                    connections[connection].start()

    with socket.socket(socket.AF_UNIX) as listener:
        with _short(path) as address:
            listener.bind(address)
        path.chmod(0o666)
        listener.listen()
        acceptor = threading.Thread(target=accept, daemon=True)
        acceptor.start()
        try:
            yield
        finally:
            path.unlink(missing_ok=True)
            listener.shutdown(socket.SHUT_RDWR)
            acceptor.join()
            _end(connections.copy())


def join(tls: ssl.SSLSocket, plain: socket.socket) -> None:
    """Copy bytes in both directions until one connection ends. The two ends must take turns, as they do in HTTP."""
    buffer = memoryview(bytearray(_CHUNK_BYTES))
    tls.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    tls.settimeout(_IDLE_S)
    plain.settimeout(_IDLE_S)
    plain.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _CHUNK_BYTES)
    poller = select.poll()
    poller.register(tls, select.POLLIN)
    poller.register(plain, select.POLLIN)
    is_open = True
    while is_open and (ready := [tls.fileno()] if tls.pending() else list(dict(poller.poll(_IDLE_S * 1000)))):
        if tls.fileno() in ready:
            size, is_open = _receive_available(tls, buffer)
            plain.sendall(buffer[:size])
        elif size := plain.recv_into(buffer):
            tls.sendall(buffer[:size])
        else:
            is_open = False


def _receive_available(tls: ssl.SSLSocket, buffer: memoryview) -> tuple[int, bool]:
    """Return the number of bytes, and whether more can follow. A single call would return only 16 kB."""
    size = 0
    tls.setblocking(False)
    try:
        while size < len(buffer):
            if not (count := tls.recv_into(buffer[size:])):
                return size, False
            size += count
    except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
        pass
    finally:
        tls.settimeout(_IDLE_S)
    return size, True


def _end(connections: dict[socket.socket, threading.Thread]) -> None:
    for connection in connections:
        with suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)
    deadline = time.monotonic() + _ENDING_S  # a thread may hang on a disk
    for thread in connections.values():
        thread.join(max(0, deadline - time.monotonic()))


@contextmanager
def _short(path: Path) -> Iterator[str]:
    """Yield an address for a path. An address has room for only 107 bytes."""
    directory = os.open(path.parent, os.O_PATH)
    try:
        yield f"/proc/self/fd/{directory}/{path.name}"
    finally:
        os.close(directory)
