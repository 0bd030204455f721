"""Check the cluster's API servers from this machine: why a server does not answer, and how far its clock differs."""

from __future__ import annotations

import socket
import ssl
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from email.utils import parsedate_to_datetime
from pathlib import Path

from nodebake.protocol.machine.daemons import API_PORT

from .client import Connection

NAME = "kubernetes"  # in the certificate of every API server
_MAX_SKEW_S = 10  # a larger difference between two clocks causes a warning; API servers reject tokens at 60 s
_RESOLVERS = ("/run/systemd/resolve/resolv.conf", "/etc/resolv.conf")
_TIMEOUT_S = 5.0  # longer than the kernel searches for a machine that is off, so that the error is always the same
NO_CHECK_TIME = ssl.VerifyFlags(0x200000)  # X509_V_FLAG_NO_CHECK_TIME (OpenSSL); Python has no name for it


@dataclass(frozen=True)
class ApiServer:
    """The address of an API server or of a load balancer. `name` is the machine's name, or ""."""

    name: str
    host: str
    port: int = API_PORT

    def __str__(self) -> str:
        address = f"{self.host}:{self.port}"
        return f"{self.name} at {address}" if self.name else address


def listed(text: str) -> list[ApiServer]:
    """Return the servers in the text of paths.API_SERVERS."""
    lines = [line.split() for line in text.splitlines() if not line.startswith("#")]
    return [ApiServer(words[0], words[1]) for words in lines if len(words) == 2]


def reason(error: Exception, host: str) -> str:
    """Return why a connection to host failed. The same cause always gives the same text."""
    if isinstance(error, socket.gaierror):
        cause = "the nameservers return no address" if _has_resolver() else "this machine has no nameservers"
        return f"cannot resolve {host}: {cause}"
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"certificate not valid: {error.verify_message}"
    if isinstance(error, TimeoutError):
        return "no answer"
    if isinstance(error, OSError) and error.errno and not isinstance(error, ssl.SSLError | ConnectionResetError):
        return (error.strerror or "no connection").lower()
    return "the connection was closed"


def problems(servers: Iterable[ApiServer], authority: Path) -> list[str]:
    """Return one line with the reason for each server that is not ready. All servers are checked at the same time."""
    return [line for line in _in_parallel(lambda server: _problem(server, authority), servers) if line]


def clock_warnings(servers: Iterable[ApiServer], authority: Path) -> list[str]:
    """Return warnings if this machine's clock differs from the clocks of the servers that answer."""
    servers = list(servers)
    skews = _in_parallel(lambda server: _clock_skew(server, authority), servers)
    measured = {server.name: skew for server, skew in zip(servers, skews, strict=True) if skew is not None}
    warnings = []
    for sign, direction in ((1, "ahead of"), (-1, "behind")):
        too_far = {name: abs(skew) for name, skew in measured.items() if skew * sign >= _MAX_SKEW_S}
        if too_far:
            warnings.append(
                f"this machine's clock is {max(too_far.values()):.0f} s {direction} the clock of {', '.join(too_far)}. "
                "API servers reject tokens if clocks differ by a minute. "
                "Read the time client's log on these machines: journalctl -u nodebake-time -u systemd-timesyncd"
            )
    return warnings


def _in_parallel[T](check: Callable[[ApiServer], T], servers: Iterable[ApiServer]) -> list[T]:
    with ThreadPoolExecutor(16) as pool:
        return list(pool.map(check, servers))


def _problem(server: ApiServer, authority: Path) -> str | None:
    try:
        with _connection(server, ssl.create_default_context(cafile=authority)) as connection:
            status = connection.exchange("GET", "/readyz").status
    except OSError as error:
        return f"{server}: {reason(error, server.host)}"
    return None if status == 200 else f"{server}: not ready (HTTP {status})"


def _clock_skew(server: ApiServer, authority: Path) -> float | None:
    """Return by how many seconds this machine's clock is ahead, at least; negative if it is behind.

    The header Date has whole seconds, and was written at some time between the request and the response.
    """
    try:
        context = ssl.create_default_context(cafile=authority)
        context.verify_flags |= NO_CHECK_TIME  # a clock that is years off would find every certificate invalid
        with _connection(server, context) as connection:
            connection.connect()
            before = time.time()
            date = connection.exchange("GET", "/livez").date
            after = time.time()
        server_time = parsedate_to_datetime(date).timestamp()
    except (OSError, ValueError):
        return None
    if before > server_time + 1:
        return before - (server_time + 1)
    return min(after - server_time, 0)


def _connection(server: ApiServer, context: ssl.SSLContext) -> closing[Connection]:
    return closing(Connection(f"https://{server.host}:{server.port}", context, _TIMEOUT_S, name=NAME))


def _has_resolver() -> bool:
    """Return whether this machine has a name server.

    With systemd-resolved, /etc/resolv.conf lists only systemd-resolved itself. So the file with the real name servers
    is read first.
    """
    for path in map(Path, _RESOLVERS):
        if path.exists():
            return any(line.startswith("nameserver") for line in path.read_text(errors="replace").splitlines())
    return False
