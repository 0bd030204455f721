"""Issue the certificates with which machines identify themselves to the content service.

A machine from an old ISO has only expired certificates of retired CAs, and cannot verify the control planes. It must
not send them a password, but it can use a client certificate, because TLS lets no impostor reuse one. So these
certificates never expire, and no rotation replaces their CA. The content service accepts only those of current
machines. After `doit rekey NODE.iso`, the OU has a revision, and the service refuses lower ones. All keys are derived
from the secret store, and the CA's key never leaves the build host.
"""

import hmac
from datetime import UTC, datetime
from functools import lru_cache

from nodebake.builder.credentials import pki
from nodebake.builder.credentials.profiles import KeyPair
from nodebake.builder.credentials.store import Secrets
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.model.files import File
from nodebake.protocol import paths

_P256_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551  # NIST SP 800-186, section 3.2.1.3
_START = datetime(1970, 1, 1, tzinfo=UTC)
_END = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)  # no expiration date: RFC 5280, section 4.1.2.5


def is_holder(cluster: Cluster, node: Node) -> bool:
    """Return whether a machine gets a certificate. A worker needs one only to download its first payload."""
    return node.role != "worker" or (node.media == "thin" and cluster.payload_server is None)


def for_node(cluster: Cluster, node: Node, secrets: Secrets) -> list[File]:
    """Return the machine's certificate with its key, if it gets one. A control plane also gets the CA certificate."""
    if not is_holder(cluster, node):
        return []
    issuer = authority(secrets.serial_seed)
    key = pki.p256_key(private_number(node, secrets))
    subject = pki.Subject(node.name, _token_id(node, secrets) or None, client=True, units=_revision(node, secrets))
    certificate = pki.leaf(subject, key, issuer, start=_START, end=_END, serial_seed=secrets.serial_seed)
    files = [File(paths.MACHINE_CERTIFICATE, data=certificate + key, mode=0o600)]
    if node.role == "control-plane":
        files.append(File(paths.MACHINE_CA, data=issuer.cert_pem))
    return files


@lru_cache(maxsize=1)
def authority(serial_seed: bytes) -> KeyPair:
    """Return the CA of the secret store that has this seed."""
    key = pki.p256_key(_derive(serial_seed, "machine CA"))
    return KeyPair(pki.authority(pki.Subject("machine-ca"), key, start=_START, end=_END, serial_seed=serial_seed), key)


def private_number(node: Node, secrets: Secrets) -> bytes:
    """Return the secret number of a machine's key."""
    label = " ".join(["machine key", node.name, _token_id(node, secrets), *_revision(node, secrets)])
    return _derive(secrets.serial_seed, label)


def _revision(node: Node, secrets: Secrets) -> tuple[str, ...]:
    """Return the certificate's OUs. A machine's first certificate has none."""
    revision = secrets.iso_revision(node.name)
    return (str(revision),) if revision else ()


def _token_id(node: Node, secrets: Secrets) -> str:
    """Return the ID that ties a worker's certificate to its bootstrap token, so that `doit rekey` revokes both."""
    return secrets.tokens[node.name].id if node.role == "worker" else ""


def _derive(serial_seed: bytes, label: str) -> bytes:
    """Return a private number of P-256 without leading zeros (FIPS 186-5, appendix A.2.1)."""
    # Published digests use the same seed with SHA-256. With another hash function, none of them can equal a key.
    bits = hmac.digest(serial_seed, label.encode(), "sha512")
    return (int.from_bytes(bits) % (_P256_ORDER - 1) + 1).to_bytes(32).lstrip(b"\0")
