"""Decide whether a kubelet's certificate request matches the inventory. No I/O, and no clock.

A kubelet requests its first client certificate with its bootstrap token. It requests later client certificates, and its
serving certificates, with its current client certificate. With `approval: group`, kube-controller-manager approves the
client certificates instead.
"""

from __future__ import annotations

import base64
import hashlib
import re
from dataclasses import dataclass
from datetime import datetime
from typing import Literal

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import NameOID

from ..host.log import printable
from ..protocol.types import Json
from .inventory import Inventory, Kubelet

CLIENT = "kubernetes.io/kube-apiserver-client-kubelet"
SERVING = "kubernetes.io/kubelet-serving"

BOOTSTRAP = "system:bootstrap:"
NODE = "system:node:"
NODES = "system:nodes"

LARGEST = 16 << 10  # maximum characters of a request in base64; a kubelet's request has about 500
_ALWAYS = frozenset(("digital signature", "key encipherment"))
# One block, without headers and without text around it. Go's pem.Decode, which the signer uses, might otherwise read a
# different request than this program.
_PEM = re.compile(
    rb"\s*-----BEGIN CERTIFICATE REQUEST-----[ \t\r]*\n[A-Za-z0-9+/=\s]+-----END CERTIFICATE REQUEST-----\s*"
)


@dataclass(frozen=True, slots=True)
class Request:
    """A CertificateSigningRequest.

    username, groups: the authenticated user who created the request, as recorded by the API server
    pem: the request in PEM, or b"" if it is longer than LARGEST, so that large requests cannot fill the memory
    version: resourceVersion
    """

    name: str
    signer: str
    username: str
    groups: tuple[str, ...]
    usages: frozenset[str]
    pem: bytes
    version: str = ""

    @classmethod
    def of(cls, item: Json) -> Request:
        spec = item["spec"]
        return cls(
            name=item["metadata"]["name"],
            signer=spec["signerName"],
            username=spec.get("username", ""),
            groups=tuple(spec.get("groups", ())),
            usages=frozenset(spec.get("usages", ())),
            pem=base64.b64decode(spec["request"]) if len(spec["request"]) <= LARGEST else b"",
            version=item["metadata"]["resourceVersion"],
        )


@dataclass(frozen=True, slots=True)
class Pin:
    """A condition for an approval: the token must not be bound to another key.

    node: the machine that the token belongs to
    key: SHA-256 of the key's SubjectPublicKeyInfo, hexadecimal
    """

    token_id: str
    node: str
    key: str


@dataclass(frozen=True, slots=True)
class Verdict:
    """The decision about a request.

    "wait" leaves the request pending, because a later inventory may contain the machine, or an administrator has to
    decide. "ignore" means that kube-controller-manager decides.
    """

    decision: Literal["approve", "refuse", "wait", "ignore"]
    why: str  # reason, for administrators
    pin: Pin | None = None  # approve only if this condition holds


def judge(request: Request, inventory: Inventory, now: datetime) -> Verdict:
    """Decide about a request.

    now: the current time, with a time zone
    """
    client = request.signer == CLIENT
    if client and inventory.approval == "group":
        return Verdict("ignore", "")
    token_id = _behind(BOOTSTRAP, request.username)
    name = _behind(NODE, request.username)
    if token_id is not None:
        kubelet = inventory.by_token.get(token_id)
        whose = f"the token {printable(token_id)}"
    elif name is not None:
        kubelet = inventory.kubelets.get(name)
        whose = f"the node {printable(name)}"
    else:
        return Verdict(
            "wait",
            f"it is not from a kubelet. An administrator has to decide: kubectl describe csr {printable(request.name)}",
        )
    if kubelet is None:
        return Verdict(
            "wait",
            f"{whose} is not in the inventory of generation {inventory.generation}. If this machine is yours, add it to"
            " the cluster file, and update the cluster: doit update",
        )
    flaw = (
        (_flaw_of_token(request, kubelet, now) if token_id is not None else _flaw_of_node(request))
        or (f"{kubelet.name} is denied" if kubelet.denied else None)
        or _flaw_of_usages(request.usages, "client auth" if client else "server auth")
    )
    if flaw is not None:
        return Verdict("refuse", flaw)
    asked = _parse(request.pem)
    if isinstance(asked, str):
        return Verdict("refuse", asked)
    flaw = _flaw_of_subject(asked, kubelet) or (_flaw_of_client(asked) if client else _flaw_of_serving(asked, kubelet))
    if flaw is not None:
        return Verdict("refuse", flaw)
    what = "client" if client else "serving"
    pin = Pin(token_id, kubelet.name, _digest(asked)) if token_id is not None else None
    return Verdict("approve", f"the {what} certificate of {kubelet.name} matches the inventory", pin)


def _behind(prefix: str, text: str) -> str | None:
    return text.removeprefix(prefix) if text.startswith(prefix) else None


def _flaw_of_token(request: Request, kubelet: Kubelet, now: datetime) -> str | None:
    if request.signer != CLIENT:
        return "a bootstrap token is only valid for client certificates"
    if "system:bootstrappers" not in request.groups:
        return "the requester is not in the group system:bootstrappers"
    if now >= kubelet.install_by:
        return f"the token of {kubelet.name} has expired: installBy was {kubelet.install_by.isoformat()}"
    return None


def _flaw_of_node(request: Request) -> str | None:
    return None if NODES in request.groups else f"the requester is not in the group {NODES}"


def _flaw_of_usages(usages: frozenset[str], needed: str) -> str | None:
    if needed not in usages:
        return f"the usage {needed} is missing"
    extra = usages - _ALWAYS - {needed}
    return f"unexpected usages: {printable(', '.join(sorted(extra)))}" if extra else None


def _parse(pem: bytes) -> x509.CertificateSigningRequest | str:
    """Parse a request in PEM, and verify its signature. Returns the request, or why it is not valid."""
    if not pem:
        return f"the request is larger than {LARGEST >> 10} kB"
    if not _PEM.fullmatch(pem):
        return "the request is not one PEM block"
    try:
        asked = x509.load_pem_x509_csr(pem)
        asked.extensions  # noqa: B018 - extensions are parsed on first access, which may fail
        if not asked.is_signature_valid:
            return "the signature of the request is not valid"
    except (ValueError, TypeError, UnsupportedAlgorithm, InvalidSignature, x509.DuplicateExtension) as error:
        return f"cannot parse the request: {printable(error)}"
    return asked


def _flaw_of_subject(asked: x509.CertificateSigningRequest, kubelet: Kubelet) -> str | None:
    names = [str(attribute.value) for attribute in asked.subject.get_attributes_for_oid(NameOID.COMMON_NAME)]
    groups = [str(attribute.value) for attribute in asked.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)]
    if names != [f"{NODE}{kubelet.name}"]:
        return f"the request of {kubelet.name} is for the name {printable(', '.join(names) or 'none')}"
    if groups != [NODES]:
        return f"the request is for the organization {printable(', '.join(groups) or 'none')} instead of {NODES}"
    if len(list(asked.subject)) != 2:
        return "the subject has more than a name and an organization"
    others = [extension.oid.dotted_string for extension in asked.extensions if not isinstance(extension.value, _SANS)]
    return f"unexpected extensions: {', '.join(others)}" if others else None


_SANS = x509.SubjectAlternativeName


def _alternatives(asked: x509.CertificateSigningRequest) -> list[x509.GeneralName]:
    return [name for extension in asked.extensions if isinstance(extension.value, _SANS) for name in extension.value]


def _flaw_of_client(asked: x509.CertificateSigningRequest) -> str | None:
    return "a client certificate must not have alternative names" if len(asked.extensions) else None


def _flaw_of_serving(asked: x509.CertificateSigningRequest, kubelet: Kubelet) -> str | None:
    alternatives = _alternatives(asked)
    if not alternatives:
        return "a serving certificate needs an address or a name"
    for name in alternatives:
        if isinstance(name, x509.IPAddress):
            if str(name.value) not in kubelet.addresses:
                return f"{name.value} is not an address of {kubelet.name}"
        elif isinstance(name, x509.DNSName):
            if name.value != kubelet.name:
                return f"{printable(name.value)} is not the name {kubelet.name}"
        else:
            return f"unexpected alternative name of the type {type(name).__name__}"
    return None


def _digest(asked: x509.CertificateSigningRequest) -> str:
    key = asked.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(key).hexdigest()
