"""A company's certificates for the API's public name: a root, an intermediate CA and a wildcard certificate."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from nodebake.builder.credentials import pki
from nodebake.builder.credentials.profiles import KeyPair
from tests.support.builder.cluster_files import NOW

NAME = "api.example.internal"
ENTRY = {"names": [NAME], "certFile": "api.crt", "keyFile": "api.key", "ca": "root.crt"}
# The certificate would also be a user's credential, if the API server trusted its CA.
SUBJECT = pki.Subject("api", "admins", server=True, client=True, sans=("*.example.internal", "kubernetes"))
START = datetime(2020, 1, 1, tzinfo=UTC)
END = max(NOW, datetime.now(UTC)) + timedelta(days=200)


def write(folder: Path, subject: pki.Subject = SUBJECT, *, start: datetime = START, root_end: datetime = END) -> None:
    """Write the files of ENTRY, and leaf.crt without the intermediate CA."""
    root_key, issuer_key, key = (pki.new_key("ecdsa-p256") for _ in range(3))
    root = pki.authority(
        pki.Subject("Root"), root_key, start=START, end=root_end, serial_seed=b"a", signs_successor=True
    )
    signer = KeyPair(cert_pem=root, key_pem=root_key)
    issuer = pki.authority(
        pki.Subject("Issuer"), issuer_key, start=START, end=END, serial_seed=b"a", predecessor=signer
    )
    signer = KeyPair(cert_pem=issuer, key_pem=issuer_key)
    leaf = pki.leaf(subject, key, signer, start=start, end=END, serial_seed=b"a")
    for name, pem in {"root.crt": root, "leaf.crt": leaf, "api.crt": leaf + issuer, "api.key": key}.items():
        (folder / name).write_bytes(pem)
