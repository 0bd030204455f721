"""Issue client certificates that are valid for ten minutes.

The controller signs them itself. Every control plane already has the CA key, because kube-controller-manager needs it.
"""

from __future__ import annotations

import logging
import threading
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from nodebake.protocol import paths

from ..host.files import write_atomic
from ..host.system import System

log = logging.getLogger(__name__)

LIFETIME = timedelta(minutes=10)
_BACKDATED = timedelta(seconds=30)
_KEY_USAGE = x509.KeyUsage(
    digital_signature=True,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    key_cert_sign=False,
    crl_sign=False,
    encipher_only=False,
    decipher_only=False,
)


@dataclass(frozen=True, slots=True)
class Authority:
    """Paths of the cluster CA's certificate and private key, both PEM."""

    certificate: Path
    key: Path


def kubernetes_ca(system: System) -> Authority:
    """Return the cluster's CA. Only control planes have its key."""
    return Authority(system.path(paths.KUBERNETES_CA), system.path(paths.KUBERNETES_CA_KEY))


class Identity:
    """A client certificate for the API server. It is renewed after half of its lifetime.

    The certificate and its key are in one PEM file, which only this user can read. All methods are thread-safe.

    Args:
        authority: The CA that signs the certificate.
        file: Where the certificate and its key are written.
        common_name: The Kubernetes user.
        organization: The Kubernetes group, if any.
    """

    def __init__(self, authority: Authority, file: Path, common_name: str, organization: str | None = None) -> None:
        self.file = file
        self._authority = authority
        self._common_name = common_name
        self._organization = organization
        self._lock = threading.Lock()
        self._version = 0
        self._usable: tuple[datetime, datetime] | None = None  # (valid from, renew at)

    def renew_if_due(self) -> int:
        """Renew the certificate if it is due. Return a version number that changes with each renewal."""
        with self._lock:
            # Check the start too, because the clock may have been set back.
            if self._usable is None or not self._usable[0] <= datetime.now(UTC) < self._usable[1]:
                self._issue()
            return self._version

    def mark_rejected(self, version: int) -> None:
        """Report that the API server rejected this version, so that renew_if_due() issues a new certificate."""
        with self._lock:
            if version == self._version:
                self._usable = None

    def remove(self) -> None:
        """Delete the file. The next call of renew_if_due() issues a new certificate."""
        with self._lock:
            self.file.unlink(missing_ok=True)
            self._usable = None

    def _issue(self) -> None:
        now = datetime.now(UTC).replace(microsecond=0)
        start = now - _BACKDATED
        end = now + LIFETIME
        write_atomic(self.file, issue(self._authority, self._common_name, self._organization, start, end), mode=0o600)
        log.debug("issued a client certificate for %s, valid until %s", self._common_name, end)
        self._version += 1
        self._usable = (start, end - LIFETIME / 2)


def issue(authority: Authority, common_name: str, organization: str | None, start: datetime, end: datetime) -> bytes:
    """Generate a P-256 key and issue a client certificate for it. Return both as one PEM."""
    issuer_key = _parse_key(authority.key.read_bytes())
    if not isinstance(issuer_key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise TypeError(
            f"cannot issue a client certificate: the CA key {authority.key} is neither an ECDSA nor an RSA key"
        )
    trusted = x509.load_pem_x509_certificates(authority.certificate.read_bytes())  # two while the CA is replaced
    issuer = next((entry for entry in trusted if entry.public_key() == issuer_key.public_key()), trusted[0])
    key = ec.generate_private_key(ec.SECP256R1())
    names = [x509.NameAttribute(NameOID.COMMON_NAME, common_name)]
    if organization is not None:
        names.insert(0, x509.NameAttribute(NameOID.ORGANIZATION_NAME, organization))
    issuer_identifier = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    certificate = (
        x509.CertificateBuilder()
        .subject_name(x509.Name(names))
        .issuer_name(issuer.subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(start)
        .not_valid_after(end)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_KEY_USAGE, critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(issuer_identifier), False)
        .sign(issuer_key, hashes.SHA256())
    )
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return certificate.public_bytes(Encoding.PEM) + private


@lru_cache(maxsize=1)
def _parse_key(pem: bytes) -> PrivateKeyTypes:
    """Parse a key once. OpenSSL's check of an RSA key is slow, and services connect again and again."""
    return load_pem_private_key(pem, password=None)
