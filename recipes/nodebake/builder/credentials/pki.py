"""Generate keys, and issue certificates and signatures, without I/O and without reading the clock.

The same keys, names, times and serial seed always give the same certificate. ECDSA signatures are deterministic (RFC
6979), and so are RSA signatures with PKCS #1 v1.5. The serial number is a keyed digest of everything else in the
certificate.
"""

import hmac
from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache
from ipaddress import ip_address

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
    load_pem_public_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from nodebake.builder.credentials.profiles import KeyPair
from nodebake.builder.model.cluster import KeyType

PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey
SERVERS_ONLY = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])


@dataclass(frozen=True, slots=True)
class Subject:
    """The subject of a certificate, and its uses.

    Attributes:
        common_name: The CN. Kubernetes takes it as the user name.
        organization: The O. Kubernetes takes it as the user's group.
        server: Whether the certificate may authenticate a TLS server.
        client: Whether the certificate may authenticate a TLS client.
        sans: Subject alternative names: DNS names, and IP addresses as text.
        country: The C.
        units: The OUs.
    """

    common_name: str
    organization: str | None = None
    server: bool = False
    client: bool = False
    sans: tuple[str, ...] = ()
    country: str | None = None
    units: tuple[str, ...] = ()


def new_key(key_type: KeyType) -> bytes:
    """Generate a private key in PKCS #8 PEM. The key is not encrypted, because etcd rejects encrypted keys."""
    key: PrivateKey
    match key_type:
        case "ecdsa-p256":
            key = ec.generate_private_key(ec.SECP256R1())
        case "ecdsa-p384":
            key = ec.generate_private_key(ec.SECP384R1())
        case _:
            key = rsa.generate_private_key(public_exponent=65537, key_size=int(key_type.removeprefix("rsa-")))
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def p256_key(number: bytes) -> bytes:
    """Return the ECDSA P-256 key with this private_number(), in PKCS #8 PEM."""
    key = ec.derive_private_key(int.from_bytes(number), ec.SECP256R1())
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


@lru_cache(maxsize=256)
def load_key(pem: bytes) -> PrivateKey:
    """Parse a private key in PEM.

    Raises:
        ValueError: The key is invalid.
        TypeError: The key is encrypted, or neither ECDSA nor RSA.
    """
    # The slow consistency check of RSA keys is not needed: the store compares every key file with its digest.
    key = load_pem_private_key(pem, password=None, unsafe_skip_rsa_key_validation=True)
    if not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise TypeError("neither an ECDSA nor an RSA key")
    return key


@lru_cache(maxsize=64)
def load_certificate(pem: bytes) -> x509.Certificate:
    return x509.load_pem_x509_certificate(pem)


def public_pem(key_pem: bytes) -> bytes:
    return load_key(key_pem).public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)


def private_number(key_pem: bytes) -> bytes:
    """Return the secret number of a private key as bytes, to search for: for RSA, one of the primes.

    The result has no leading zeros, because some encodings of a key omit them. So every encoding contains the result.
    """
    key = load_key(key_pem)
    if isinstance(key, rsa.RSAPrivateKey):
        return key.private_numbers().p.to_bytes(key.key_size // 8, "big").lstrip(b"\0")
    return key.private_numbers().private_value.to_bytes((key.key_size + 7) // 8, "big").lstrip(b"\0")


def authority(
    subject: Subject,
    key_pem: bytes,
    *,
    start: datetime,
    end: datetime,
    serial_seed: bytes,
    signs_successor: bool = False,
    predecessor: KeyPair | None = None,
) -> bytes:
    """Return a CA certificate in PEM.

    Args:
        subject: The CA's name.
        key_pem: The CA's private key.
        start: When the certificate becomes valid.
        end: When the certificate expires.
        serial_seed: The secret that serial numbers are derived from, 32 bytes.
        signs_successor: Whether the CA may sign another CA. Otherwise it may sign only leaf certificates.
        predecessor: The CA that signs the certificate ("new with old" in RFC 4210, section 4.4). None means
            self-signed.
    """
    key = load_key(key_pem)
    signer = load_key(predecessor.key_pem) if predecessor else key
    builder = (
        _builder(subject, key, start, end)
        .issuer_name(load_certificate(predecessor.cert_pem).subject if predecessor else _name(subject))
        .add_extension(x509.BasicConstraints(ca=True, path_length=None if signs_successor else 0), critical=True)
        .add_extension(_usage(signs_certificates=True), critical=True)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False)
    )
    return _sign(builder, signer, serial_seed)


def leaf(
    subject: Subject, key_pem: bytes, issuer: KeyPair, *, start: datetime, end: datetime, serial_seed: bytes
) -> bytes:
    """Return a leaf certificate in PEM, signed by issuer. It expires no later than the issuer's certificate."""
    key = load_key(key_pem)
    issuer_key = load_key(issuer.key_pem)
    issuer_certificate = load_certificate(issuer.cert_pem)
    purposes = []
    if subject.server:
        purposes.append(ExtendedKeyUsageOID.SERVER_AUTH)
    if subject.client:
        purposes.append(ExtendedKeyUsageOID.CLIENT_AUTH)
    issuer_identifier = issuer_certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    builder = (
        _builder(subject, key, start, min(end, issuer_certificate.not_valid_after_utc))
        .issuer_name(issuer_certificate.subject)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(enciphers_keys=isinstance(key, rsa.RSAPrivateKey)), critical=True)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(issuer_identifier), False)
    )
    if subject.sans:
        builder = builder.add_extension(x509.SubjectAlternativeName([*map(_alternative, subject.sans)]), critical=False)
    return _sign(builder, issuer_key, serial_seed)


def endorsement_request(pair: KeyPair, permitted: list[x509.GeneralName]) -> bytes:
    """Return a request (PKCS #10, PEM) to certify a CA again, but only for servers with the permitted names."""
    key = load_key(pair.key_pem)
    builder = (
        x509.CertificateSigningRequestBuilder()
        .subject_name(load_certificate(pair.cert_pem).subject)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(signs_certificates=True), critical=True)
        .add_extension(SERVERS_ONLY, critical=False)
        .add_extension(x509.NameConstraints(permitted, None), critical=True)
    )
    deterministic = True if isinstance(key, ec.EllipticCurvePrivateKey) else None
    return builder.sign(key, hashes.SHA256(), ecdsa_deterministic=deterministic).public_bytes(Encoding.PEM)


def _builder(subject: Subject, key: PrivateKey, start: datetime, end: datetime) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(_name(subject))
        .public_key(key.public_key())
        .not_valid_before(start)
        .not_valid_after(end)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _sign(builder: x509.CertificateBuilder, key: PrivateKey, serial_seed: bytes) -> bytes:
    p384 = isinstance(key, ec.EllipticCurvePrivateKey) and isinstance(key.curve, ec.SECP384R1)
    algorithm = hashes.SHA384() if p384 else hashes.SHA256()
    deterministic = True if isinstance(key, ec.EllipticCurvePrivateKey) else None
    # The serial number is a digest of a draft, which has everything else. So different certificates have different
    # serial numbers. The draft is signed only because the library has no to-be-signed bytes of unsigned certificates.
    draft = builder.serial_number(1).sign(key, algorithm, ecdsa_deterministic=deterministic)
    digest = hmac.digest(serial_seed, draft.tbs_certificate_bytes, "sha256")
    # 159 bits with the highest bit set: positive, of constant length, and within the 20 octets of RFC 5280.
    serial = (int.from_bytes(digest[:20], "big") >> 1) | 1 << 158
    certificate = builder.serial_number(serial).sign(key, algorithm, ecdsa_deterministic=deterministic)
    return certificate.public_bytes(Encoding.PEM)


def _name(subject: Subject) -> x509.Name:
    parts = [(NameOID.COUNTRY_NAME, subject.country), (NameOID.ORGANIZATION_NAME, subject.organization)]
    parts += [(NameOID.ORGANIZATIONAL_UNIT_NAME, unit) for unit in subject.units]
    parts.append((NameOID.COMMON_NAME, subject.common_name))
    return x509.Name(x509.NameAttribute(oid, value) for oid, value in parts if value is not None)


def _alternative(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def _usage(*, signs_certificates: bool = False, enciphers_keys: bool = False) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=enciphers_keys,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )


def sign(key_pem: bytes, data: bytes) -> bytes:
    """Return a deterministic ECDSA signature (RFC 6979) with SHA-256, in DER.

    Raises:
        TypeError: The key is not an elliptic curve key.
    """
    key = load_key(key_pem)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise TypeError("manifests are signed with an elliptic curve key")
    return key.sign(data, ec.ECDSA(hashes.SHA256(), deterministic_signing=True))


def is_valid_signature(public_pem: bytes, signature: bytes, data: bytes) -> bool:
    """Return whether a signature by sign() is valid for this public key and data.

    Raises:
        TypeError: The key is not an elliptic curve key.
    """
    key = load_pem_public_key(public_pem)
    if not isinstance(key, ec.EllipticCurvePublicKey):
        raise TypeError("manifests are signed with an elliptic curve key")
    try:
        key.verify(signature, data, ec.ECDSA(hashes.SHA256()))
    except InvalidSignature:
        return False
    return True


def new_ssh_host_key() -> tuple[bytes, str]:
    """Generate an Ed25519 host key. Return the private key in OpenSSH's format, and the public key as one line.

    The private format contains a random number, so the same key does not always give the same bytes.
    """
    key = Ed25519PrivateKey.generate()
    public = key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()
    return key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()), public
