"""Check when the machine's certificates expire."""

from __future__ import annotations

import base64
import re
import ssl
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from nodebake.protocol import paths
from nodebake.protocol.updates import deadlines
from nodebake.protocol.updates.deadlines import Deadline

from ..host.identity import validity
from ..host.system import System, run

WARNING_PERIOD = timedelta(days=90)  # for certificates that only a person can renew
KUBELET_WARNING_FRACTION = 0.1  # of the lifetime; a kubelet normally renews its certificates much earlier
WORKER_ANNOTATION = "nodebake.local/certificate-expires"  # of a worker's Node: the day, as YYYY-MM-DD
_WORKER_WARNING_FRACTION = 0.6  # of the configured lifetime; a worker renews its client certificate at two thirds
_SHUTDOWN = timedelta(days=365)  # the time for which a site can stay without power
_LONG_VALIDITY = timedelta(days=1096)  # with less, one update a year may not leave room for _SHUTDOWN
_RENEWAL = f"To renew it, follow {paths.RUNBOOK}/rotate-keys.md"
_PATTERNS = (
    "/etc/kubernetes/pki/*.crt",
    "/etc/etcd/pki/*.crt",
    "/etc/nodebake/*.crt",
    f"{paths.ENDORSEMENT}-*.pem",
    f"{paths.TRUSTED_CAS}/*.crt",
    "/etc/kubernetes/metrics-server/*.crt",
    "/etc/kubernetes/*.conf",
    f"{paths.KUBELET_PKI}/*-current.pem",
)
_OPTIONAL = (paths.ENDORSEMENT, paths.TRUSTED_CAS)  # the cluster works after these certificates have expired
_FIRST_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]*-----END CERTIFICATE-----")
_FIELDS = re.compile(r"^ +Not Before: (.*)\n +Not After : (.*)\n +Subject: ?(.*)", re.MULTILINE)
_IN_KUBECONFIG = re.compile(r"client-certificate-data: *[\"']?([A-Za-z0-9+/=]+)")


@dataclass(frozen=True)
class Certificate:
    """A certificate on the machine.

    Attributes:
        path: The certificate file, or the kubeconfig that contains the certificate.
        subject: The subject as OpenSSL prints it.
        not_before: Start of the validity. None if the certificate is damaged.
        not_after: End of the validity. None if the certificate is damaged.
        problem: Why the certificate is not valid, as text that follows the path. None if it is valid.
        warning: When the certificate expires, as text that follows the path. None unless that is soon.
        action: What a person must do before the certificate expires. None if the certificate renews itself.
    """

    path: str
    subject: str = ""
    not_before: datetime | None = None
    not_after: datetime | None = None
    problem: str | None = None
    warning: str | None = None
    action: str | None = None


def read_all(system: System, new_files: Mapping[str, bytes] | None = None) -> Iterator[tuple[str, bytes]]:
    """Yield (path, PEM) for each certificate on the machine, sorted by path. `new_files` replace those on the disk."""
    for path in sorted(path for pattern in _PATTERNS for path in system.glob(pattern)):
        pem = new_files[path] if new_files and path in new_files else system.read(path)
        if pem is not None and path.endswith(".conf"):
            pem = _extract_from_kubeconfig(pem)
        if pem is not None:
            yield path, pem


def check_all(system: System, now: datetime, new_files: Mapping[str, bytes] | None = None) -> list[Certificate]:
    """Check the certificates of read_all()."""
    results = []
    pems = dict(read_all(system, new_files))
    for path, fields in zip(pems, _read_fields(list(pems.values())), strict=True):
        if fields:
            results.append(_check_dates(system, path, *fields, now))
        elif run(["openssl", "version"]).code != 0:
            system.record_unreadable("the certificates", "openssl is not installed")
            break
        else:
            results.append(Certificate(path, problem="is damaged: openssl cannot read a certificate from the file"))
    return results


def problems(certificates: list[Certificate]) -> list[str]:
    """Return one line for each certificate that is not valid."""
    return [f"the certificate {entry.path} {entry.problem}" for entry in certificates if entry.problem]


def warnings(certificates: list[Certificate]) -> list[str]:
    """Return one line for each certificate that expires soon."""
    return [f"the certificate {entry.path} {entry.warning}" for entry in certificates if entry.warning]


def first_deadline(certificates: list[Certificate]) -> Deadline | None:
    """Return the date by which a person must act."""
    return deadlines.first(
        Deadline(entry.not_after, entry.action) for entry in certificates if entry.not_after and entry.action
    )


def describe(pem: bytes, *options: str) -> str:
    """Return the output of `openssl x509` for the first certificate in a PEM, or "" if there is none."""
    result = run(["openssl", "x509", "-noout", *options], data=pem)
    return result.text if result.code == 0 else ""


def expiry(pem: bytes) -> datetime | None:
    """Return when the first certificate in a PEM expires, or None if there is none."""
    output = describe(pem, "-enddate")
    return _parse_date(output.strip().removeprefix("notAfter=")) if output else None


def _read_fields(pems: list[bytes]) -> list[tuple[str, str, str] | None]:
    """Return the start, the end and the subject of each PEM's first certificate, or None if openssl cannot read it."""
    firsts = b"\n".join(match[0] for match in map(_FIRST_CERTIFICATE.search, pems) if match)
    fields = _FIELDS.findall(run(["openssl", "storeutl", "-noout", "-text", "-certs", "/dev/stdin"], data=firsts).text)
    if len(fields) == len(pems):
        return fields
    return [next(iter(_FIELDS.findall(describe(pem, "-text"))), None) for pem in pems]  # which file is damaged?


def _check_dates(system: System, path: str, start: str, end: str, subject: str, now: datetime) -> Certificate:
    try:
        not_before = _parse_date(start)
        not_after = _parse_date(end)
    except (ValueError, OverflowError):
        return Certificate(path, subject, problem="is damaged: its validity dates cannot be read")
    action = _action(path)
    period = _warning_period(system, path, not_after - not_before)
    problem = None
    warning = None
    if not_after <= now:
        problem = f"expired on {not_after:%Y-%m-%d %H:%M} UTC. {_RENEWAL}"
    elif not_before > now:
        problem = f"is not valid before {not_before:%Y-%m-%d %H:%M} UTC. Check the clock of this machine: timedatectl"
    elif not_after - now < period and not _ends_with_ca(system, path, not_after):
        warning = f"expires on {not_after:%Y-%m-%d %H:%M} UTC. {_RENEWAL}"
    if path.startswith(_OPTIONAL):
        return Certificate(path, subject, not_before, not_after, warning=problem or warning, action=action)
    return Certificate(path, subject, not_before, not_after, problem, warning, action)


def _warning_period(system: System, path: str, lifetime: timedelta) -> timedelta:
    """Return how long before its end a certificate gets a warning. By default, that still allows a year's shutdown."""
    if path == paths.KUBELET_CERTIFICATE and (configured := validity(system, "KUBELET")):
        return configured * _WORKER_WARNING_FRACTION
    if path.startswith(paths.KUBELET_PKI):
        return lifetime * KUBELET_WARNING_FRACTION
    if _action(path) in (deadlines.UPDATE, deadlines.ROTATE) and validity(system, "LEAF") >= _LONG_VALIDITY:
        return _SHUTDOWN + WARNING_PERIOD
    return WARNING_PERIOD


def _ends_with_ca(system: System, path: str, not_after: datetime) -> bool:
    """Return whether no renewal can extend the kubelet's certificate. The CA has its own warning."""
    return path == paths.KUBELET_CERTIFICATE and not_after == expiry(system.read(paths.KUBERNETES_CA) or b"")


def _action(path: str) -> str | None:
    if path.startswith(paths.KUBELET_PKI):
        return None
    if path.startswith((paths.API_SNI, *_OPTIONAL)):
        return f"replace your {path.rpartition('/')[2]}"
    return deadlines.ROTATE if path.endswith(("-ca.crt", "-signer.crt")) else deadlines.UPDATE


def _parse_date(text: str) -> datetime:
    return datetime.fromtimestamp(ssl.cert_time_to_seconds(text), UTC)


def _extract_from_kubeconfig(kubeconfig: bytes) -> bytes | None:
    """Return the client certificate: None if the kubeconfig has none, and empty if it is damaged."""
    match = _IN_KUBECONFIG.search(kubeconfig.decode(errors="replace"))
    if match is None:
        return None
    try:
        return base64.b64decode(match[1])
    except ValueError:
        return b""
