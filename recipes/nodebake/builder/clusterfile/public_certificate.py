"""Read certificates from the operator's CA, for the API's public names or the cluster's CAs, and check their chains."""

import re
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.verification import VerificationError

from nodebake.builder.clusterfile.schema import EndorsementsEntry, Kubernetes
from nodebake.builder.model.cluster import Endorsement, PublicCertificate
from nodebake.builder.model.findings import Finding, Loc
from nodebake.builder.util import certificate_files, chains
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.warning_kinds import Kind

_LOC: Final = ("kubernetes", "apiServer", "publicCertificate")
_ENDORSEMENTS: Final = ("certificates", "endorsements")
_INTERNAL_NAME: Final = re.compile(r"localhost|apiserver-loopback-client|kubernetes(\.default(\.svc(\..*)?)?)?")
_CURVES: Final = (ec.SECP256R1, ec.SECP384R1, ec.SECP521R1)  # those of Go's crypto/tls
_WARNING_PERIOD: Final = timedelta(days=90)  # as on the machines


class _Refused(Exception):
    """An error in the value at a path in the cluster file."""

    def __init__(self, problem: str, remedy: str, *path: str | int) -> None:
        self.finding = Finding(problem, remedy, path)

    @classmethod
    def of(cls, error: BakeError, loc: Loc) -> _Refused:
        finding = Finding.of(error, loc)
        return cls(finding.problem, finding.remedy, *loc)


def read(
    kubernetes: Kubernetes, find_file: Callable[..., Path | None], find_key: Callable[..., Path | None], now: datetime
) -> tuple[PublicCertificate | None, list[Finding]]:
    """Return the certificate, if the cluster file has a usable one, and the errors and warnings.

    Args:
        find_file: Takes a name and its place in the cluster file. It returns the path, or None after an error.
        find_key: Does the same for the private key.
    """
    entry = kubernetes.api_server.public_certificate
    if entry is None:
        return None, []
    cert_file = find_file(entry.cert_file, *_LOC, "certFile")
    key_file = find_key(entry.key_file, *_LOC, "keyFile") if entry.key_file else None
    ca_file = find_file(entry.ca, *_LOC, "ca")
    if not (cert_file and ca_file):
        return None, []
    try:
        certificates = _chain(cert_file, *_LOC, "certFile")
        roots = _certificates(ca_file, *_LOC, "ca")
        key = _key(key_file, certificates[0]) if key_file else b""
        for at, name in enumerate(entry.names):
            _check_name(kubernetes, name, at)
            chain = _verified_chain(certificates, roots, name, now, (*_LOC, "certFile"))
    except _Refused as refused:
        return None, [refused.finding]
    pems = tuple(certificate.public_bytes(Encoding.PEM) for certificate in chain)
    return PublicCertificate(tuple(entry.names), pems, key, key_file), list(_expiry(chain, now, (*_LOC, "certFile")))


def read_endorsements(
    entry: EndorsementsEntry | None, find_file: Callable[..., Path | None], now: datetime
) -> tuple[tuple[Endorsement, ...] | None, list[Finding]]:
    """Return the endorsements, and the errors and warnings, like read(). Comparing them with the CAs needs secrets."""
    if entry is None or not (ca_file := find_file(entry.ca, *_ENDORSEMENTS, "ca")):
        return None, []
    verified: list[list[x509.Certificate]] = []
    warnings: list[Finding] = []
    try:
        roots = _certificates(ca_file, *_ENDORSEMENTS, "ca")
        if any(root.issuer != root.subject for root in roots):  # servers would not send this certificate
            remedy = "Keep only the root there, and append intermediate CAs to each file of certFiles."
            raise _Refused(f"cannot use {ca_file.name}: one certificate is not a root", remedy, *_ENDORSEMENTS, "ca")
        for at, name in enumerate(entry.cert_files):
            loc = (*_ENDORSEMENTS, "certFiles", at)
            if file := find_file(name, *loc):
                chain = _verified_chain(_chain(file, *loc), roots, None, now, loc)
                if any(chain[0].public_key() == other[0].public_key() for other in verified):
                    raise _Refused(f"cannot use {name}: another file endorses the same CA", "Remove one file.", *loc)
                verified.append(chain)
                warnings += _expiry(chain, now, loc)
    except _Refused as refused:
        return None, [refused.finding]
    return tuple(tuple(certificate.public_bytes(Encoding.PEM) for certificate in chain) for chain in verified), warnings


def _certificates(file: Path, *loc: str | int) -> list[x509.Certificate]:
    try:
        return certificate_files.certificates(file)
    except BakeError as error:
        raise _Refused.of(error, loc) from None


def _chain(file: Path, *loc: str | int) -> list[x509.Certificate]:
    """Return a file's certificates. The first one has issued none of the others: PKCS #7 has no order."""
    certificates = _certificates(file, *loc)
    issuers = {certificate.issuer for certificate in certificates}
    return sorted(certificates, key=lambda certificate: certificate.subject in issuers)


def _key(file: Path, certificate: x509.Certificate) -> bytes:
    """Return the certificate's private key as PKCS #8 in PEM."""
    try:
        key = certificate_files.private_key(file)
    except BakeError as error:
        raise _Refused.of(error, (*_LOC, "keyFile")) from None
    if not _is_key_of(key, certificate):
        problem = f"{file.name} is not the key of the certificate {certificate.subject.rfc4514_string()!r}"
        raise _Refused(problem, "Specify the key for which the certificate was requested.", *_LOC, "keyFile")
    is_rsa = isinstance(key, rsa.RSAPrivateKey) and key.key_size >= 2048
    is_ecdsa = isinstance(key, ec.EllipticCurvePrivateKey) and isinstance(key.curve, _CURVES)
    if not is_rsa and not is_ecdsa:
        remedy = "Request a certificate for RSA with at least 2048 bits, or for ECDSA with P-256, P-384 or P-521."
        raise _Refused(f"cannot use {file.name}: its type or size is not supported", remedy, *_LOC, "keyFile")
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _is_key_of(key: PrivateKeyTypes, certificate: x509.Certificate) -> bool:
    try:
        return key.public_key() == certificate.public_key()
    except ValueError, UnsupportedAlgorithm:
        return False


def _check_name(kubernetes: Kubernetes, name: str, at: int) -> None:
    problem = f"cannot use the name {name}: the cluster's own clients connect to it, and trust only the cluster's CA"
    if _INTERNAL_NAME.fullmatch(name):
        raise _Refused(problem, "Remove this name.", *_LOC, "names", at)
    endpoint = kubernetes.control_plane_endpoint
    if kubernetes.load_balancer == "external" and endpoint and endpoint.host == name:
        remedy = "Set controlPlaneEndpoint to the address of the load balancer, or to a second name for it."
        raise _Refused(problem, remedy, *_LOC, "names", at)


def _verified_chain(
    certificates: Sequence[x509.Certificate], roots: list[x509.Certificate], name: str | None, now: datetime, loc: Loc
) -> list[x509.Certificate]:
    """Return the path from the first certificate to a root (RFC 5280). It is valid now, or was when it was issued."""
    leaf = certificates[0]
    # Expiry is only a warning: it must not block a repair or a revocation, and the cluster works without the name.
    starts = {certificate.not_valid_before_utc for certificate in (*certificates, *roots)}
    errors = []
    for time in (now, *sorted(start for start in starts if leaf.not_valid_before_utc <= start < now)):
        try:
            return chains.verify(certificates, roots, x509.DNSName(name) if name else None, time)
        except VerificationError as error:
            errors.append(error)
    remedy = (
        "Check the certificate's names and start date, that its file has all intermediate CAs, and that ca is the root."
    )
    subject = name or repr(leaf.subject.rfc4514_string())
    raise _Refused(f"cannot verify the certificate for {subject}: {errors[-1]}", remedy, *loc)


def _expiry(chain: Sequence[x509.Certificate], now: datetime, loc: Loc) -> Iterator[Finding]:
    first = min(chain, key=lambda certificate: certificate.not_valid_after_utc)
    end = first.not_valid_after_utc
    if end - now < _WARNING_PERIOD:
        verb = "expired" if end < now else "expires"
        problem = f"the certificate {first.subject.rfc4514_string()!r} {verb} on {end:%Y-%m-%d}"
        remedy = "Renew it: see recipes/docs/rotate-keys.md."
        kind = Kind.PUBLIC_CERTIFICATE_EXPIRED if end < now else Kind.PUBLIC_CERTIFICATE_EXPIRES
        yield Finding(problem, remedy, loc, kind, f"{end:%Y-%m-%d}")
