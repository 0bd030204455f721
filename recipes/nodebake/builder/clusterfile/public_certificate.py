"""Read the operator's certificate for the API's public names, and check it as a client would."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key
from cryptography.x509.verification import Criticality, ExtensionPolicy, PolicyBuilder, Store, VerificationError

from nodebake.builder.clusterfile.schema import Kubernetes
from nodebake.builder.model.cluster import PublicCertificate
from nodebake.builder.model.findings import Finding

_LOC: Final = ("kubernetes", "apiServer", "publicCertificate")
_INTERNAL_NAME: Final = re.compile(r"localhost|apiserver-loopback-client|kubernetes(\.default(\.svc(\..*)?)?)?")
_CURVES: Final = (ec.SECP256R1, ec.SECP384R1, ec.SECP521R1)  # those of Go's crypto/tls
_WARNING_PERIOD: Final = timedelta(days=90)  # as on the machines


class _Refused(Exception):
    """An error in the value at a path below publicCertificate."""

    def __init__(self, problem: str, remedy: str, *path: str | int) -> None:
        self.finding = Finding(problem, remedy, (*_LOC, *path))


def read(
    kubernetes: Kubernetes, find_file: Callable[..., Path | None], now: datetime
) -> tuple[PublicCertificate | None, list[Finding]]:
    """Return the certificate, if the cluster file has a usable one, and the errors and warnings.

    Args:
        find_file: Takes a name and its place in the cluster file. It returns the path, or None after an error.
    """
    entry = kubernetes.api_server.public_certificate
    if entry is None:
        return None, []
    cert_file = find_file(entry.cert_file, *_LOC, "certFile")
    key_file = find_file(entry.key_file, *_LOC, "keyFile") if entry.key_file else None
    ca_file = find_file(entry.ca, *_LOC, "ca")
    if not (cert_file and ca_file):
        return None, []
    try:
        certificates = _certificates(cert_file, "certFile")
        roots = _certificates(ca_file, "ca")
        key = _key(key_file, certificates[0]) if key_file else b""
        for at, name in enumerate(entry.names):
            _check_name(kubernetes, name, at)
            chain = _verified_chain(certificates, roots, name, now)
    except _Refused as refused:
        return None, [refused.finding]
    pems = tuple(certificate.public_bytes(Encoding.PEM) for certificate in chain)
    return PublicCertificate(tuple(entry.names), pems, key, key_file), list(_expiry(chain, now))


def _certificates(file: Path, field: str) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(file.read_bytes())
    except (ValueError, x509.InvalidVersion):
        raise _Refused(f"{file.name} is not a PEM certificate", "Convert the file to PEM.", field) from None


def _key(file: Path, certificate: x509.Certificate) -> bytes:
    """Return the certificate's private key as PKCS #8 in PEM."""
    try:
        key = load_pem_private_key(file.read_bytes(), password=None)
        matches = key.public_key() == certificate.public_key()
    except (ValueError, TypeError, UnsupportedAlgorithm):
        remedy = "Convert the key to PEM without a passphrase: openssl pkey -in FILE -out NEW_FILE."
        raise _Refused(f"cannot read a private key from {file.name}", remedy, "keyFile") from None
    if not matches:
        problem = f"{file.name} is not the key of the certificate {certificate.subject.rfc4514_string()!r}"
        raise _Refused(
            problem, "Specify the matching key, and put the server's certificate first in certFile.", "keyFile"
        )
    is_rsa = isinstance(key, rsa.RSAPrivateKey) and key.key_size >= 2048
    is_ecdsa = isinstance(key, ec.EllipticCurvePrivateKey) and isinstance(key.curve, _CURVES)
    if not is_rsa and not is_ecdsa:
        remedy = "Request a certificate for RSA with at least 2048 bits, or for ECDSA with P-256, P-384 or P-521."
        raise _Refused(f"cannot use {file.name}: its type or size is not supported", remedy, "keyFile")
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _check_name(kubernetes: Kubernetes, name: str, at: int) -> None:
    problem = f"cannot use the name {name}: the cluster's own clients connect to it, and trust only the cluster's CA"
    if _INTERNAL_NAME.fullmatch(name):
        raise _Refused(problem, "Remove this name.", "names", at)
    endpoint = kubernetes.control_plane_endpoint
    if kubernetes.load_balancer == "external" and endpoint and endpoint.host == name:
        remedy = "Set controlPlaneEndpoint to the address of the load balancer, or to a second name for it."
        raise _Refused(problem, remedy, "names", at)


def _verified_chain(
    certificates: Sequence[x509.Certificate], roots: list[x509.Certificate], name: str, now: datetime
) -> list[x509.Certificate]:
    """Return the path from the first certificate to a root (RFC 5280). It is valid now, or was when it was issued."""
    leaf, *intermediates = certificates
    # Private CAs often leave out extensions that only public CAs must have.
    ca_policy = ExtensionPolicy.webpki_defaults_ca().may_be_present(x509.KeyUsage, Criticality.AGNOSTIC, _signs)
    ca_policy = ca_policy.require_present(x509.BasicConstraints, Criticality.AGNOSTIC, None)
    ee_policy = ExtensionPolicy.webpki_defaults_ee().may_be_present(
        x509.AuthorityKeyIdentifier, Criticality.AGNOSTIC, None
    )
    builder = PolicyBuilder().store(Store(roots)).extension_policies(ca_policy=ca_policy, ee_policy=ee_policy)
    # Expiry is only a warning: it must not block a repair or a revocation, and the cluster works without the name.
    starts = {certificate.not_valid_before_utc for certificate in (*certificates, *roots)}
    errors = []
    for time in (now, *sorted(start for start in starts if leaf.not_valid_before_utc <= start < now)):
        try:
            return builder.time(time).build_server_verifier(x509.DNSName(name)).verify(leaf, intermediates)
        except VerificationError as error:
            errors.append(error)
    remedy = (
        "Check the certificate's names and start date, that certFile has all intermediate CAs, and that ca is the root."
    )
    raise _Refused(f"cannot verify the certificate for {name}: {errors[-1]}", remedy, "certFile")


def _signs(_policy: object, _certificate: x509.Certificate, usage: x509.KeyUsage | None) -> None:
    if usage and not usage.key_cert_sign:
        raise ValueError("the CA may not sign certificates")


def _expiry(chain: Sequence[x509.Certificate], now: datetime) -> Iterator[Finding]:
    first = min(chain, key=lambda certificate: certificate.not_valid_after_utc)
    end = first.not_valid_after_utc
    if end - now < _WARNING_PERIOD:
        verb = "expired" if end < now else "expires"
        problem = f"the certificate {first.subject.rfc4514_string()!r} {verb} on {end:%Y-%m-%d}"
        remedy = "Renew it: see recipes/docs/runbook/renew-certificates.md."
        kind = "public-certificate-expired" if end < now else "public-certificate-expires"
        yield Finding(problem, remedy, (*_LOC, "certFile"), warning=f"{kind}:{end:%Y-%m-%d}")
