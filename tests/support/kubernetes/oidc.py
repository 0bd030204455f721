"""The keys, files and tokens of the issuer in oidc_issuer.py."""

import base64
import json
import time
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

PROGRAM = Path(__file__).with_name("oidc_issuer.py")
PORT = 8443


def _encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class Issuer:
    """An issuer at an IPv4 address, with a certificate from a new private CA."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.url = f"https://{address}:{PORT}"
        self._ca_key = ec.generate_private_key(ec.SECP256R1())
        self._tls_key = ec.generate_private_key(ec.SECP256R1())
        self._token_key = ec.generate_private_key(ec.SECP256R1())

    def _certificate(self, name: str, key: ec.EllipticCurvePrivateKey, extension: x509.ExtensionType) -> str:
        authority = x509.Name.from_rfc4514_string("CN=private CA")
        subject = x509.Name.from_rfc4514_string(f"CN={name}")
        now = datetime.now(UTC)
        builder = x509.CertificateBuilder(authority, subject, key.public_key(), x509.random_serial_number())
        builder = builder.not_valid_before(now - timedelta(hours=1)).not_valid_after(now + timedelta(days=1))
        certificate = builder.add_extension(extension, critical=False).sign(self._ca_key, hashes.SHA256())
        return certificate.public_bytes(Encoding.PEM).decode()

    def authenticator(self) -> dict[str, Any]:
        """Return an item for `jwt` in the cluster file. Users and groups get the prefix "oidc:"."""
        ca = self._certificate("private CA", self._ca_key, x509.BasicConstraints(ca=True, path_length=0))
        return {
            "issuer": {"url": self.url, "audiences": ["kubernetes"], "certificateAuthority": ca},
            "claimMappings": {
                "username": {"claim": "sub", "prefix": "oidc:"},
                "groups": {"claim": "groups", "prefix": "oidc:"},
            },
        }

    def files(self) -> dict[str, str]:
        """Return relative path -> text, for the folder of PROGRAM."""
        names = x509.SubjectAlternativeName([x509.IPAddress(ip_address(self.address))])
        tls_key = self._tls_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
        point = self._token_key.public_key().public_numbers()
        key = {"kty": "EC", "crv": "P-256", "x": _encode(point.x.to_bytes(32)), "y": _encode(point.y.to_bytes(32))}
        discovery = {"issuer": self.url, "jwks_uri": f"{self.url}/keys"}
        return {
            "server.pem": self._certificate("issuer", self._tls_key, names) + tls_key,
            "public/.well-known/openid-configuration": json.dumps(discovery),
            "public/keys": json.dumps({"keys": [key]}),
        }

    def token(self, user: str, audience: str = "kubernetes") -> str:
        """Return an ID token (RFC 7519, ES256) for a member of the group "developers". It is valid for two hours."""
        claims = {
            "iss": self.url,
            "aud": audience,
            "sub": user,
            "groups": ["developers"],
            "exp": int(time.time()) + 7200,
        }
        text = ".".join(_encode(json.dumps(part).encode()) for part in ({"alg": "ES256"}, claims))
        numbers = decode_dss_signature(self._token_key.sign(text.encode(), ec.ECDSA(hashes.SHA256())))
        return f"{text}.{_encode(b''.join(number.to_bytes(32) for number in numbers))}"
