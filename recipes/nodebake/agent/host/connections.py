"""Limits for the TLS servers to which anybody on the network can connect."""

from __future__ import annotations

import io
import socket
import ssl
import threading
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

_UNTRUSTED_REQUEST_BYTES = 32 << 10  # headers and body together
_MAX_DISPLACED = 64  # closed connections whose threads have not ended yet


@dataclass(frozen=True)
class Limits:
    """Limits for connections.

    Attributes:
        connections: Open connections of all clients together.
        connections_per_address: Open connections from one IP address.
        handshake_s: Seconds for the whole TLS handshake.
        untrusted_request_s: Seconds in which an untrusted client must send its whole request.
        idle_s: Seconds for which a client may neither send nor receive.
        kept_connections: Connections that wait for a node's next request. They have no thread, and do not count as
            open. The unit's LimitNOFILE must cover them, and a socket and a file for each open connection.
        kept_per_node: The same for one node, which leaves a connection behind when it loses power.
        kept_s: Seconds for which such a connection waits. Each of 5,000 workers reports at least every 100 s.
    """

    connections: int = 4096
    connections_per_address: int = 64
    handshake_s: float = 10
    untrusted_request_s: float = 10
    idle_s: float = 60
    kept_connections: int = 6000
    kept_per_node: int = 2
    kept_s: float = 150


def has_expired(tls: ssl.SSLSocket) -> bool:
    """Return whether the peer's verified certificate has expired. TLS checks the date only in the handshake."""
    certificate = tls.getpeercert()
    return bool(certificate and ssl.cert_time_to_seconds(str(certificate["notAfter"])) < time.time())


class ConcurrencyLimit:
    """A limit for all clients together and for each address, so that one client cannot lock the others out.

    The total does not apply to this machine, so that its own commands work during a flood.
    """

    def __init__(self, total: int, per_address: int) -> None:
        self._total = total
        self._per_address = per_address
        self._active = Counter[str]()
        self._lock = threading.Lock()

    def acquire(self, address: str) -> bool:
        """Count one more use by an IP address or a node. Return False instead if a limit is reached."""
        with self._lock:
            is_full = self._active.total() >= self._total and address != "127.0.0.1"
            if is_full or self._active[address] >= self._per_address:
                return False
            self._active[address] += 1
            return True

    def release(self, address: str) -> None:
        with self._lock:
            _decrement(self._active, address)


class OpenConnections:
    """The connections that have a thread. Thread-safe.

    Only the handshake shows who a client is, so no slot can be set aside for authenticated clients. Instead, a new
    connection at a limit displaces the oldest anonymous connection. The total does not apply to this machine.
    """

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._addresses: dict[socket.socket, str] = {}
        self._per_address = Counter[str]()
        self._anonymous: dict[socket.socket, socket.socket] = {}  # -> a duplicate, because TLS detaches the original
        self._displaced: set[socket.socket] = set()
        self._users: dict[socket.socket, str] = {}
        self._per_user = Counter[str]()
        self._lock = threading.Lock()

    def add(self, connection: socket.socket, address: str) -> bool:
        """Count a connection as anonymous. Return False instead if there is no room."""
        with self._lock:
            if not self._make_room(address):
                return False
            try:
                self._anonymous[connection] = socket.fromfd(connection.fileno(), connection.family, connection.type)
            except OSError:  # the process has too many open files
                return False
            self._addresses[connection] = address
            self._per_address[address] += 1
            return True

    def authenticate(self, connection: socket.socket, user: str) -> None:
        """Protect a connection from being displaced. One user gets as many protected connections as one address."""
        with self._lock:
            if connection in self._anonymous and self._per_user[user] < self._limits.connections_per_address:
                self._anonymous.pop(connection).close()
                self._users[connection] = user
                self._per_user[user] += 1

    def remove(self, connection: socket.socket) -> None:
        """Stop counting a connection whose thread ends."""
        with self._lock:
            if connection in self._displaced:
                self._displaced.remove(connection)
            else:
                self._forget(connection)

    def _make_room(self, address: str) -> bool:
        if self._per_address[address] >= self._limits.connections_per_address:
            oldest = next((other for other in self._anonymous if self._addresses[other] == address), None)
        elif len(self._addresses) >= self._limits.connections and address != "127.0.0.1":
            oldest = next(iter(self._anonymous), None)
        else:
            return True
        if oldest is None or len(self._displaced) >= _MAX_DISPLACED:
            return False
        with suppress(OSError):
            self._anonymous[oldest].shutdown(socket.SHUT_RDWR)
        self._forget(oldest)
        self._displaced.add(oldest)
        return True

    def _forget(self, connection: socket.socket) -> None:
        _decrement(self._per_address, self._addresses.pop(connection))
        if connection in self._users:
            _decrement(self._per_user, self._users.pop(connection))
        else:
            self._anonymous.pop(connection).close()


def _decrement(counter: Counter[str], key: str) -> None:
    counter[key] -= 1
    if not counter[key]:
        del counter[key]


class Input(io.RawIOBase):
    """The bytes that a client sends."""

    def __init__(self, tls: ssl.SSLSocket) -> None:
        self._tls = tls

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._tls.recv_into(buffer)


class UntrustedInput(Input):
    """The bytes of an untrusted client, which could otherwise send a huge request, or one byte in a minute."""

    def __init__(self, tls: ssl.SSLSocket, limits: Limits) -> None:
        super().__init__(tls)
        self._idle_s = limits.idle_s
        self._deadline = time.monotonic() + limits.untrusted_request_s
        self._remaining_bytes = _UNTRUSTED_REQUEST_BYTES

    def readinto(self, buffer: Any) -> int:
        remaining_s = self._deadline - time.monotonic()
        if self._remaining_bytes <= 0 or remaining_s <= 0:
            raise ConnectionAbortedError("the request is too large or too slow")
        self._tls.settimeout(remaining_s)
        count = super().readinto(buffer)
        self._tls.settimeout(self._idle_s)
        self._remaining_bytes -= count
        return count
