"""Write certificates for test servers, read the certificates of machines, and try them in TLS handshakes."""

import base64
import ipaddress
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

import yaml
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from nodebake.builder.model.files import File


def private_ca(folder: Path, name: str) -> tuple[Path, Path]:
    """Write a self-signed certificate for a host name or address. Return the paths of the certificate and its key."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    try:
        san: x509.GeneralName = x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        san = x509.DNSName(name)
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(subject, subject, key.public_key(), x509.random_serial_number())
    certificate = (
        builder.not_valid_before(now - timedelta(hours=1))
        .not_valid_after(now + timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([san]), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .sign(key, hashes.SHA256())
    )
    plain = serialization.NoEncryption()
    encoded = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, plain)
    (folder / "ca.pem").write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    (folder / "key.pem").write_bytes(encoded)
    return folder / "ca.pem", folder / "key.pem"


def data(file: File) -> bytes:
    assert file.data is not None
    return file.data


def embedded(config: bytes, kind: str) -> bytes:
    return base64.b64decode(yaml.safe_load(config)["users"][0]["user"][f"client-{kind}-data"])


class Refused(Exception):
    """One side refused the handshake."""


Pair = tuple[bytes, bytes]


def context(side: int, pair: Pair | None, ca: bytes, tmp_path: Path) -> ssl.SSLContext:
    result = ssl.SSLContext(side)
    result.verify_mode = ssl.CERT_REQUIRED
    result.verify_flags |= ssl.VERIFY_X509_STRICT
    result.load_verify_locations(cadata=ca.decode())
    if pair is not None:
        file = tmp_path / "chain.pem"
        file.write_bytes(pair[1] + pair[0])
        result.load_cert_chain(file)
    return result


def handshake(
    server: Pair, client: Pair | None, *, server_ca: bytes, client_ca: bytes, name: str, tmp_path: Path
) -> None:
    """Run a mutual TLS handshake in memory. Raises Refused if it fails.

    server_ca, client_ca: the CAs of the server's and of the client's certificate, trusted by the other side.
    name: the name or address that the client connects to.
    """
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    server_side = context(ssl.PROTOCOL_TLS_SERVER, server, client_ca, tmp_path).wrap_bio(
        to_server, to_client, server_side=True
    )
    client_side = context(ssl.PROTOCOL_TLS_CLIENT, client, server_ca, tmp_path).wrap_bio(
        to_client, to_server, server_hostname=name
    )
    unfinished = [client_side, server_side]
    for _ in range(10):
        for side in [*unfinished]:
            try:
                side.do_handshake()
                unfinished.remove(side)
            except ssl.SSLWantReadError:
                pass
            except ssl.SSLError as error:
                raise Refused(error.reason) from error
    assert not unfinished
    client_side.write(b"hello")
    assert server_side.read() == b"hello"
