"""Decide whether a kubelet's certificate signing request (CSR) matches the inventory. No I/O, and no clock.

A kubelet requests its first client certificate with its bootstrap token. It requests later client certificates, and its
serving certificates, with its current client certificate. With `access.approval: group`, kube-controller-manager
approves the client certificates instead.
"""

from __future__ import annotations

import base64
import hashlib
import re
from dataclasses import dataclass, replace
from datetime import datetime
from enum import Enum, auto

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import NameOID

from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ...host.log import printable
from ..inventory import Inventory, Kubelet

CLIENT_SIGNER = "kubernetes.io/kube-apiserver-client-kubelet"
SERVING_SIGNER = "kubernetes.io/kubelet-serving"

BOOTSTRAP_USER_PREFIX = "system:bootstrap:"
NODE_USER_PREFIX = "system:node:"
_BOOTSTRAP_GROUP = "system:bootstrappers"
_NODE_GROUP = "system:nodes"

_MAX_SIZE = 16 << 10  # characters of a CSR in base64; a kubelet's CSR has about 500
_OPTIONAL_USAGES = frozenset(("digital signature", "key encipherment"))
# One block, without headers and without text around it. Go's pem.Decode, which the signer uses, might otherwise read a
# different request than this program.
_PEM = re.compile(
    rb"\s*-----BEGIN CERTIFICATE REQUEST-----[ \t\r]*\n[A-Za-z0-9+/=\s]+-----END CERTIFICATE REQUEST-----\s*"
)


@dataclass(frozen=True, slots=True)
class Csr:
    """A CertificateSigningRequest.

    Attributes:
        name: Name of the object.
        signer: Its signerName.
        username: The user who created the CSR, as the API server has authenticated the user.
        groups: The groups of that user.
        usages: The requested key usages.
        pem: The PKCS #10 request. Empty if the request is too large, so that large requests cannot fill the memory.
        version: Its resourceVersion.
    """

    name: str
    signer: str
    username: str
    groups: tuple[str, ...]
    usages: frozenset[str]
    pem: bytes
    version: str = ""

    @classmethod
    def from_json(cls, item: Json) -> Csr:
        spec = item["spec"]
        return cls(
            name=item["metadata"]["name"],
            signer=spec["signerName"],
            username=spec.get("username", ""),
            groups=tuple(spec.get("groups", ())),
            usages=frozenset(spec.get("usages", ())),
            pem=base64.b64decode(spec["request"]) if len(spec["request"]) <= _MAX_SIZE else b"",
            version=item["metadata"]["resourceVersion"],
        )


@dataclass(frozen=True, slots=True)
class TokenBinding:
    """The use of a bootstrap token with a key. A token is valid for only one key.

    Attributes:
        token_id: The public part of the token.
        node: The machine that the token belongs to.
        key: SHA-256 of the key's SubjectPublicKeyInfo, hexadecimal.
    """

    token_id: str
    node: str
    key: str


class Decision(Enum):
    """The decision about a CSR."""

    APPROVE = auto()
    DENY = auto()
    WAIT = auto()  # a later inventory may contain the machine, or an administrator has to decide
    IGNORE = auto()  # kube-controller-manager decides


@dataclass(frozen=True, slots=True)
class Verdict:
    """The decision about a CSR.

    Attributes:
        decision: What happens to the CSR.
        reason: The explanation for administrators.
        binding: If set, the approval holds only if the token is not bound to another key.
    """

    decision: Decision
    reason: str
    binding: TokenBinding | None = None


class _Denial(AgentError):
    """A CSR breaks a rule."""


def decide(csr: Csr, inventory: Inventory, now: datetime, admitted_until: datetime | None = None) -> Verdict:
    """Return the decision about a CSR. `admitted_until` extends a worker's installBy. Both times need a time zone."""
    if csr.signer == CLIENT_SIGNER and inventory.approval == "group":
        return Verdict(Decision.IGNORE, "")
    token_id = _without_prefix(BOOTSTRAP_USER_PREFIX, csr.username)
    node_name = _without_prefix(NODE_USER_PREFIX, csr.username)
    if token_id is not None:
        kubelet = inventory.by_token.get(token_id)
        requester = f"the bootstrap token {printable(token_id)}"
    elif node_name is not None:
        kubelet = inventory.kubelets.get(node_name)
        requester = f"the node {printable(node_name)}"
    else:
        return Verdict(
            Decision.WAIT,
            "the certificate request is not from a kubelet. An administrator has to decide whether to approve it:"
            f" kubectl describe csr {printable(csr.name)}",
        )
    if kubelet is None:
        return Verdict(
            Decision.WAIT,
            f"{requester} is not in the cluster's inventory of machines (generation {inventory.generation})."
            " If the machine is yours, add it to the cluster file, and run on the build host: doit update",
        )
    if admitted_until and kubelet.role == "worker" and now < admitted_until:
        kubelet = replace(kubelet, install_by=admitted_until)
    try:
        request = _validate(csr, kubelet, now)
    except _Denial as denial:
        return Verdict(Decision.DENY, str(denial))
    purpose = "client" if csr.signer == CLIENT_SIGNER else "serving"
    binding = TokenBinding(token_id, kubelet.name, key_digest(request)) if token_id is not None else None
    return Verdict(Decision.APPROVE, f"the {purpose} certificate of {kubelet.name} matches the inventory", binding)


def key_digest(request: x509.CertificateSigningRequest) -> str:
    """Return the SHA-256 of the request's SubjectPublicKeyInfo, hexadecimal."""
    key = request.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(key).hexdigest()


def _without_prefix(prefix: str, text: str) -> str | None:
    return text.removeprefix(prefix) if text.startswith(prefix) else None


def _validate(csr: Csr, kubelet: Kubelet, now: datetime) -> x509.CertificateSigningRequest:
    """Apply all rules, and return the parsed request. The first rule that is broken raises _Denial."""
    is_client = csr.signer == CLIENT_SIGNER
    if csr.username.startswith(BOOTSTRAP_USER_PREFIX):
        _check_token(csr, kubelet, now)
    else:
        _check_group(csr, _NODE_GROUP)
    if kubelet.denied:
        raise _Denial(f"the machine {kubelet.name} gets no certificate, because the cluster file lists it as denied")
    _check_usages(csr.usages, "client auth" if is_client else "server auth")
    request = _parse(csr.pem)
    _check_subject(request, kubelet)
    _check_extensions(request, is_client=is_client)
    if not is_client:
        _check_alternative_names(request, kubelet)
    return request


def _check_token(csr: Csr, kubelet: Kubelet, now: datetime) -> None:
    if csr.signer != CLIENT_SIGNER:
        raise _Denial("a bootstrap token is only valid for client certificates, but a serving certificate is requested")
    _check_group(csr, _BOOTSTRAP_GROUP)
    if now >= kubelet.install_by:
        raise _Denial(
            f"the bootstrap token of {kubelet.name} has expired: the deadline for installing the machine (installBy)"
            f" was {kubelet.install_by.isoformat()}. To let a worker join, run on a control plane:"
            f" sudo nodebake admit {kubelet.name}"
        )


def _check_group(csr: Csr, group: str) -> None:
    if group not in csr.groups:
        raise _Denial(f"the requester is not in the group {group}")


def _check_usages(usages: frozenset[str], required: str) -> None:
    if required not in usages:
        raise _Denial(f"the key usage {required} is missing from the certificate request")
    unexpected = usages - _OPTIONAL_USAGES - {required}
    if unexpected:
        raise _Denial(f"the certificate request has unexpected usages: {printable(', '.join(sorted(unexpected)))}")


def _parse(pem: bytes) -> x509.CertificateSigningRequest:
    """Parse a request in PEM, and verify its signature."""
    if not pem:
        raise _Denial(f"the certificate request is larger than {_MAX_SIZE >> 10} kB")
    if not _PEM.fullmatch(pem):
        raise _Denial("the certificate request is not exactly one PEM block")
    try:
        request = x509.load_pem_x509_csr(pem)
        request.extensions  # noqa: B018 - extensions are parsed on first access, which may fail
        is_signature_valid = request.is_signature_valid
    except (ValueError, TypeError, UnsupportedAlgorithm, InvalidSignature, x509.DuplicateExtension) as error:
        raise _Denial(f"cannot parse the certificate request: {printable(error)}") from None
    if not is_signature_valid:
        raise _Denial("the signature of the certificate request is not valid")
    return request


def _check_subject(request: x509.CertificateSigningRequest, kubelet: Kubelet) -> None:
    names = _subject_values(request, NameOID.COMMON_NAME)
    organizations = _subject_values(request, NameOID.ORGANIZATION_NAME)
    expected_name = f"{NODE_USER_PREFIX}{kubelet.name}"
    if names != [expected_name]:
        raise _Denial(f"the certificate request is for the name {_join(names)} instead of {expected_name}")
    if organizations != [_NODE_GROUP]:
        raise _Denial(
            f"the certificate request is for the organization {_join(organizations)} instead of {_NODE_GROUP}"
        )
    if len(list(request.subject)) != 2:
        raise _Denial("the subject of the certificate request has more than a name and an organization")


def _subject_values(request: x509.CertificateSigningRequest, oid: x509.ObjectIdentifier) -> list[str]:
    return [str(attribute.value) for attribute in request.subject.get_attributes_for_oid(oid)]


def _join(values: list[str]) -> str:
    return printable(", ".join(values) or "none")


def _check_extensions(request: x509.CertificateSigningRequest, *, is_client: bool) -> None:
    unexpected = [
        extension.oid.dotted_string
        for extension in request.extensions
        if not isinstance(extension.value, x509.SubjectAlternativeName)
    ]
    if unexpected:
        raise _Denial(f"the certificate request has unexpected extensions: {', '.join(unexpected)}")
    if is_client and len(request.extensions):
        raise _Denial("a kubelet's client certificate must not have alternative names, but the request has some")


def _check_alternative_names(request: x509.CertificateSigningRequest, kubelet: Kubelet) -> None:
    names: list[x509.GeneralName] = []
    for extension in request.extensions:
        if isinstance(extension.value, x509.SubjectAlternativeName):
            names += extension.value
    if not names:
        raise _Denial("a kubelet's serving certificate needs an address or a name, but the request has neither")
    for name in names:
        if isinstance(name, x509.IPAddress):
            if str(name.value) not in kubelet.addresses:
                raise _Denial(
                    f"the certificate request has the wrong IP address: {name.value} is not an address of"
                    f" {kubelet.name} in the cluster file"
                )
        elif isinstance(name, x509.DNSName):
            if name.value != kubelet.name:
                raise _Denial(
                    f"the certificate request has the wrong DNS name: {printable(name.value)} is not the name"
                    f" {kubelet.name}"
                )
        else:
            raise _Denial(f"the certificate request has an unexpected alternative name of type {type(name).__name__}")
