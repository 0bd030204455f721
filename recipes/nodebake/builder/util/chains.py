"""Verify certificates from an operator's CA as a client would (RFC 5280)."""

from collections.abc import Sequence
from datetime import datetime

from cryptography import x509
from cryptography.x509.verification import Criticality, ExtensionPolicy, PolicyBuilder, Store, Subject


def verify(
    certificates: Sequence[x509.Certificate], roots: list[x509.Certificate], name: Subject | None, time: datetime
) -> list[x509.Certificate]:
    """Return the path from the first certificate to a root, or raise VerificationError.

    Args:
        name: The server's name or address. With None, the first certificate may have any purpose.
    """
    leaf, *intermediates = certificates
    # Private CAs often leave out extensions that only public CAs must have.
    ca_policy = ExtensionPolicy.webpki_defaults_ca().may_be_present(x509.KeyUsage, Criticality.AGNOSTIC, _signs)
    ca_policy = ca_policy.require_present(x509.BasicConstraints, Criticality.AGNOSTIC, None)
    builder = PolicyBuilder().store(Store(roots)).time(time)
    if name is None:
        ca_policy = ca_policy.may_be_present(x509.ExtendedKeyUsage, Criticality.AGNOSTIC, None)
        builder = builder.extension_policies(ca_policy=ca_policy, ee_policy=ExtensionPolicy.permit_all())
        return builder.build_client_verifier().verify(leaf, intermediates).chain
    ee_policy = ExtensionPolicy.webpki_defaults_ee().may_be_present(
        x509.AuthorityKeyIdentifier, Criticality.AGNOSTIC, None
    )
    builder = builder.extension_policies(ca_policy=ca_policy, ee_policy=ee_policy)
    return builder.build_server_verifier(name).verify(leaf, intermediates)


def _signs(_policy: object, _certificate: x509.Certificate, usage: x509.KeyUsage | None) -> None:
    if usage and not usage.key_cert_sign:
        raise ValueError("the CA may not sign certificates")
