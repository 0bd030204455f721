"""Tell why Go's crypto/x509 cannot load a certificate that `cryptography` has loaded.

containerd and Kubernetes skip such a certificate in a file of CAs, and a TLS handshake that contains one fails.
The rules are those of x509.ParseCertificate in Go 1.27. A test compares them with Go itself.
"""

import re
from contextlib import suppress
from ipaddress import IPv6Network, ip_address
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import PublicKeyAlgorithmOID

_CURVES: Final = (ec.SECP224R1, ec.SECP256R1, ec.SECP384R1, ec.SECP521R1)
_NEVER_CRITICAL: Final = (x509.SubjectKeyIdentifier, x509.AuthorityKeyIdentifier, x509.AuthorityInformationAccess)
_LABEL: Final = r"[!-\-/-~]+"  # printable ASCII without the dot
_DOMAIN: Final = rf"({_LABEL}(\.{_LABEL})*)"
_ATOM: Final = r"[\w!#$%&'*+/=?^`{|}~-]+"
_MAILBOX: Final = rf'(?a)({_ATOM}(\.{_ATOM})*|".*")@{_DOMAIN}'
_AUTHORITY: Final = re.compile(r"[^:/?#]*://(?:[^/?#]*@)?([^/?#]*)")


def objection(certificate: x509.Certificate) -> str | None:
    """Return the reason why Go cannot load a certificate, or None.

    Raises:
        ValueError: A part of the certificate violates RFC 5280. Go tolerates only a few such flaws.
    """
    if certificate.serial_number < 0:
        return "its serial number is negative"
    if not _has_one_signature_algorithm(certificate):
        return "it names two different signature algorithms"
    try:
        _ = certificate.subject, certificate.issuer  # the library parses each part on first use
        return _key_objection(certificate) or _extension_objection(certificate)
    except x509.UnsupportedGeneralNameType:
        return None  # Go skips such names
    except (TypeError, x509.DuplicateExtension) as error:
        raise ValueError(error) from error


def _has_one_signature_algorithm(certificate: x509.Certificate) -> bool:
    """Return whether the algorithm after the signed part is also in that part (RFC 5280, 4.1.1.2)."""
    signed = certificate.tbs_certificate_bytes
    rest = certificate.public_bytes(Encoding.DER).partition(signed)[2]
    return rest[: 2 + rest[1]] in signed  # a tag, a length of one byte, and the content


def _key_objection(certificate: x509.Certificate) -> str | None:
    algorithm = certificate.public_key_algorithm_oid
    if algorithm not in (PublicKeyAlgorithmOID.EC_PUBLIC_KEY, PublicKeyAlgorithmOID.RSAES_PKCS1_v1_5):
        return None
    try:
        key = certificate.public_key()
    except UnsupportedAlgorithm:
        return "its key has an unknown curve"
    if isinstance(key, ec.EllipticCurvePublicKey) and not isinstance(key.curve, _CURVES):
        return f"its key has the curve {key.curve.name}"
    # Go reads only the usual encoding, which is the one that the library writes.
    if key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo) in certificate.tbs_certificate_bytes:
        return None
    if isinstance(key, rsa.RSAPublicKey):
        return "its RSA key lacks the parameter NULL"
    return "its key has explicit curve parameters or a compressed point"


def _extension_objection(certificate: x509.Certificate) -> str | None:
    for extension in certificate.extensions:
        value = extension.value
        if extension.critical and isinstance(value, _NEVER_CRITICAL):
            return f"its extension {type(value).__name__} is marked as critical"
        if isinstance(value, x509.NameConstraints):
            for name in (*(value.permitted_subtrees or ()), *(value.excluded_subtrees or ())):
                if not _is_valid_constraint(name):
                    return f"it has the invalid name constraint {str(name.value)!r}"
        if isinstance(value, x509.SubjectAlternativeName):
            for name in value:
                if not _is_valid_name(name):
                    return f"it has the invalid alternative name {name.value!r}"
        if isinstance(value, x509.CertificatePolicies) and len({item.policy_identifier for item in value}) < len(value):
            return "it has the same policy twice"
    return None


def _is_valid_constraint(name: x509.GeneralName) -> bool:
    if isinstance(name.value, IPv6Network):
        return name.value.network_address.ipv4_mapped is None
    if not isinstance(name.value, str):
        return True
    if isinstance(name, x509.RFC822Name) and "@" in name.value:
        return bool(re.fullmatch(_MAILBOX, name.value))
    if isinstance(name, x509.UniformResourceIdentifier):
        with suppress(ValueError):
            ip_address(name.value)
            return False
    return bool(re.fullmatch(rf"(\.?{_DOMAIN})?", name.value))


def _is_valid_name(name: x509.GeneralName) -> bool:
    if isinstance(name, x509.UniformResourceIdentifier) and (authority := _AUTHORITY.match(name.value)):
        return name.value.isascii() and bool(re.fullmatch(f"{_DOMAIN}?", authority[1]))
    return not isinstance(name.value, str) or name.value.isascii()
