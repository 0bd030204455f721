"""Check when the machine's certificates expire."""

from __future__ import annotations

import base64
import re
import ssl
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from ..host.system import System, run
from ..protocol.paths import KUBELET_PKI

WARNED = timedelta(days=90)  # warn so long before a certificate from the artifact expires: nothing renews it
ROTATED = 0.1  # warn if a smaller part of the lifetime is left: a kubelet normally renews its certificates much earlier
_PLACES = (
    "etc/kubernetes/pki/*.crt",
    "etc/etcd/pki/*.crt",
    "etc/nodebake/*.crt",
    "etc/kubernetes/metrics-server/*.crt",
    "etc/kubernetes/*.conf",
    "var/lib/kubelet/pki/*-current.pem",
)
_EMBEDDED = re.compile(r"client-certificate-data: *[\"']?([A-Za-z0-9+/=]+)")


@dataclass(frozen=True)
class Certificate:
    """A certificate on the machine.

    problem: why it is not valid, or None
    warning: when it expires, if that is soon
    """

    path: str
    subject: str
    start: datetime | None
    end: datetime | None
    problem: str | None = None
    warning: str | None = None


def each(system: System) -> Iterator[tuple[str, bytes]]:
    """Yield (path, PEM) for each certificate on the machine, sorted by path."""
    for path in sorted(name for place in _PLACES for name in system.glob(place)):
        pem = system.read(path)
        if pem is not None and path.endswith(".conf"):
            embedded = _EMBEDDED.search(pem.decode(errors="replace"))
            pem = _decoded(embedded[1]) if embedded else None
        if pem is not None:
            yield path, pem


def check_all(system: System, now: datetime) -> list[Certificate]:
    """Check all certificates, in the order of each()."""
    results = []
    for path, pem in each(system):
        if output := describe(pem, "-subject", "-startdate", "-enddate"):
            results.append(_judged(path, output, now))
        elif run(["openssl", "version"]).code != 0:
            system.record_unreadable("the certificates", "openssl is not installed")
            break
        else:
            results.append(Certificate(path, "", None, None, "is not a valid certificate file"))
    return results


def describe(pem: bytes, *options: str) -> str:
    """Return the output of `openssl x509` for the first certificate in a PEM, or "" if there is none."""
    result = run(["openssl", "x509", "-noout", *options], data=pem)
    return result.text if result.code == 0 else ""


def _judged(path: str, output: str, now: datetime) -> Certificate:
    fields = dict(line.split("=", 1) for line in output.splitlines() if "=" in line)
    subject = fields.get("subject", "").strip()
    try:
        start, end = (
            datetime.fromtimestamp(ssl.cert_time_to_seconds(fields[name]), UTC) for name in ("notBefore", "notAfter")
        )
    except (KeyError, ValueError, OverflowError):
        return Certificate(path, subject, None, None, "has invalid dates")
    problem = warning = None
    if end <= now:
        problem = f"expired on {end:%Y-%m-%d %H:%M} UTC"
    elif start > now:
        problem = f"is not valid before {start:%Y-%m-%d %H:%M} UTC. Check the clock: timedatectl"
    elif end - now < ((end - start) * ROTATED if path.startswith(KUBELET_PKI) else WARNED):
        warning = f"expires on {end:%Y-%m-%d %H:%M} UTC"
    return Certificate(path, subject, start, end, problem, warning)


def _decoded(text: str) -> bytes:
    try:
        return base64.b64decode(text)
    except ValueError:
        return b""
