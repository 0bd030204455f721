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
from typing import TypeVar

from ..protocol.daemons import API_PORT
from .client import Connection

NAME = "kubernetes"  # in the certificate of every API server
DIFFERENCE = 10  # seconds between two clocks from which on to warn; API servers reject tokens from 60 seconds on
_RESOLVERS = ("/run/systemd/resolve/resolv.conf", "/etc/resolv.conf")
_SECONDS = 5.0  # longer than the kernel searches for a machine that is off, so that the error is always the same
NO_CHECK_TIME = ssl.VerifyFlags(0x200000)  # X509_V_FLAG_NO_CHECK_TIME (OpenSSL); Python has no name for it
_T = TypeVar("_T")


@dataclass(frozen=True)
class ApiServer:
    name: str
    host: str
    port: int = API_PORT

    def __str__(self) -> str:
        place = f"{self.host}:{self.port}"
        return f"{self.name} at {place}" if self.name else place


def listed(text: str) -> list[ApiServer]:
    """Return the servers in the text of paths.API_SERVERS."""
    lines = [line.split() for line in text.splitlines() if not line.startswith("#")]
    return [ApiServer(words[0], words[1]) for words in lines if len(words) == 2]


def reason(error: Exception, host: str) -> str:
    """Return why a connection to host failed. The same cause always gives the same text."""
    if isinstance(error, socket.gaierror):
        return f"cannot resolve {host}: " + ("no answer for this name" if _has_resolver() else "no nameservers")
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"certificate not valid: {error.verify_message}"
    if isinstance(error, TimeoutError):
        return "no answer"
    if isinstance(error, OSError) and error.errno and not isinstance(error, ssl.SSLError | ConnectionResetError):
        return (error.strerror or "no connection").lower()
    return "the connection was closed"


def problems(servers: Iterable[ApiServer], authority: Path) -> list[str]:
    """Return one line with the reason for each server that is not ready. All servers are asked at the same time."""
    return [line for line in _all(lambda server: _problem(server, authority), servers) if line]


def clock_warnings(servers: Iterable[ApiServer], authority: Path) -> list[str]:
    """Compare this machine's clock with the clocks of all servers that answer. Returns the warnings."""
    servers = list(servers)
    differences = dict(zip(servers, _all(lambda server: _difference(server, authority), servers), strict=True))
    warnings = []
    for sign, word in ((1, "ahead of"), (-1, "behind")):
        far = {server.name: abs(by) for server, by in differences.items() if by is not None and by * sign >= DIFFERENCE}
        if far:
            warnings.append(
                f"this machine's clock is {max(far.values()):.0f} s {word} the clock of {', '.join(far)}. API servers"
                " reject tokens from a minute on. Check the time servers on these machines: timedatectl timesync-status"
            )
    return warnings


def _all(ask: Callable[[ApiServer], _T], servers: Iterable[ApiServer]) -> list[_T]:
    with ThreadPoolExecutor(16) as pool:
        return list(pool.map(ask, servers))


def _problem(server: ApiServer, authority: Path) -> str | None:
    try:
        with _connection(server, ssl.create_default_context(cafile=authority)) as connection:
            status = connection.exchange("GET", "/readyz").status
    except OSError as error:
        return f"{server}: {reason(error, server.host)}"
    return None if status == 200 else f"{server}: not ready (answers {status})"


def _difference(server: ApiServer, authority: Path) -> float | None:
    """Return by how many seconds this machine's clock is ahead, at least; negative if it is behind.

    The answer's Date has whole seconds, and was written at some time between the request and the answer.
    """
    try:
        context = ssl.create_default_context(cafile=authority)
        context.verify_flags |= NO_CHECK_TIME  # a clock that is years off would find every certificate invalid
        with _connection(server, context) as connection:
            connection.connect()
            before = time.time()
            date = connection.exchange("GET", "/livez").date
            after = time.time()
        theirs = parsedate_to_datetime(date).timestamp()
    except (OSError, ValueError):
        return None
    return max(before - (theirs + 1), 0) or min(after - theirs, 0)


def _connection(server: ApiServer, context: ssl.SSLContext) -> closing[Connection]:
    return closing(Connection(f"https://{server.host}:{server.port}", context, _SECONDS, name=NAME))


def _has_resolver() -> bool:
    """Return whether this machine has a name server.

    With systemd-resolved, /etc/resolv.conf lists only systemd-resolved itself. So the file with the real name servers
    is read first.
    """
    for path in map(Path, _RESOLVERS):
        if path.exists():
            return any(line.startswith("nameserver") for line in path.read_text(errors="replace").splitlines())
    return False
