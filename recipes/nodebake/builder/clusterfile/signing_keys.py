"""Read the public keys that `signedBy` names."""

from __future__ import annotations

from pathlib import Path

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_public_key

from nodebake.builder.clusterfile.fields import Malformed

_MAX_BYTES = 1 << 16


def read(path: Path) -> bytes:
    """Return the key of a PEM file as DER. Raises Malformed."""
    try:
        with path.open("rb") as file:
            key = load_pem_public_key(file.read(_MAX_BYTES))
    except (ValueError, UnsupportedAlgorithm):
        raise Malformed(
            "it is not a public key in PEM format", "Use the output of: cosign public-key --key KEY"
        ) from None
    is_ecdsa = isinstance(key, ec.EllipticCurvePublicKey) and isinstance(key.curve, ec.SECP256R1)
    if not (is_ecdsa or (isinstance(key, rsa.RSAPublicKey) and key.key_size >= 2048)):
        remedy = "Remove signedBy, and run cosign verify for the digest in the lock file."
        raise Malformed("the key is neither ECDSA P-256 nor RSA with at least 2048 bits", remedy)
    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
