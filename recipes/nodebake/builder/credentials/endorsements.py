"""Find and verify endorsements: certificates in which a company's CA signs the key and name of a cluster's CA.

Servers only send an endorsement. It never enters a file of trusted CAs, so the company cannot authenticate a client.
"""

from cryptography import x509

from nodebake.builder.credentials import pki
from nodebake.builder.credentials.profiles import KeyPair
from nodebake.builder.model.cluster import Cluster, Endorsement
from nodebake.builder.util import chains


def find(cluster: Cluster, authority: KeyPair) -> Endorsement:
    """Return the endorsement with a CA's public key, or an empty tuple."""
    key = pki.load_certificate(authority.cert_pem).public_key()
    return next(
        (chain for chain in cluster.endorsements or () if pki.load_certificate(chain[0]).public_key() == key), ()
    )


def verify(pem: bytes, endorsement: Endorsement) -> None:
    """Raise VerificationError unless a serving certificate leads to the root. The clock plays no part."""
    chain = [x509.load_pem_x509_certificate(pem), *map(pki.load_certificate, endorsement)]
    # One name is enough, because name constraints apply to all names of a certificate.
    name = chain[0].extensions.get_extension_for_class(x509.SubjectAlternativeName).value[0]
    chains.verify(chain[:-1], chain[-1:], name, max(certificate.not_valid_before_utc for certificate in chain))
