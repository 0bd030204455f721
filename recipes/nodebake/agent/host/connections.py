"""Limits for the TLS servers to which anybody on the network can connect."""

from __future__ import annotations

import io
import ssl
import threading
import time
from collections import Counter
from dataclasses import dataclass
from typing import Any

_UNTRUSTED_REQUEST_BYTES = 32 << 10  # headers and body together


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
            self._active[address] -= 1
            if not self._active[address]:
                del self._active[address]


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
