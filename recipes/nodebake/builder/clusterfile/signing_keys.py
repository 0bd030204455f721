"""Read the public keys that `signedBy` names."""

from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from nodebake.builder.clusterfile.fields import Malformed
from nodebake.builder.util import certificate_files
from nodebake.builder.util.errors import BakeError


def read(path: Path) -> bytes:
    """Return the key of a file as DER. Raises Malformed."""
    try:
        key = certificate_files.public_key(path, "Use the output of: cosign public-key --key KEY")
    except BakeError as error:
        raise Malformed(error.problem, error.remedy or "") from None
    is_ecdsa = isinstance(key, ec.EllipticCurvePublicKey) and isinstance(key.curve, ec.SECP256R1)
    if not (is_ecdsa or (isinstance(key, rsa.RSAPublicKey) and key.key_size >= 2048)):
        remedy = "Remove signedBy, and run cosign verify for the digest in the lock file."
        raise Malformed("the key is neither ECDSA P-256 nor RSA with at least 2048 bits", remedy)
    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
