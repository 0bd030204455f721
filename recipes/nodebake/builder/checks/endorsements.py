"""Derive the names that the company's endorsements must permit, and compare the endorsements with the cluster.

An endorsement that the cluster has outgrown causes only a warning, because it must not block a repair or a revocation.
"""

from collections.abc import Iterator
from ipaddress import ip_network

from cryptography import x509
from cryptography.x509.verification import VerificationError

from nodebake.builder.artifacts.node import inventory_document
from nodebake.builder.clusterfile import locations
from nodebake.builder.credentials import endorsements, pki, rotation
from nodebake.builder.credentials.profiles import BACKDATED, profiles_of
from nodebake.builder.credentials.store import Secrets
from nodebake.builder.model.cluster import Cluster, Endorsement
from nodebake.builder.util.errors import BakeError, Location
from nodebake.builder.util.progress import abbreviate
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning

_GUIDE = "recipes/docs/certificates.md"
_Permitted = dict[type, set[str]]  # type of name -> permitted subtrees. A missing type has no limit


def permitted_names(cluster: Cluster, secrets: Secrets, authority: str) -> list[x509.GeneralName]:
    """Return the name constraints that permit all serving certificates of a CA."""
    names = {name.removeprefix("*.") for _, sans in _server_names(cluster, secrets, authority) for name in sans}
    return list(map(_subtree, sorted(names)))


def _server_names(cluster: Cluster, secrets: Secrets, authority: str) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield the machine and the subject alternative names of each serving certificate of a CA."""
    for node in cluster.nodes:
        for spec in profiles_of(cluster, node):
            if spec.authority == authority and spec.sans:
                yield node.name, spec.sans.names(cluster, node)
    if authority == "kubelet-serving":  # the controller approves only the names in the inventory
        for kubelet in inventory_document(cluster, secrets, 0)["kubelets"]:
            yield kubelet["name"], (kubelet["name"], *kubelet["addresses"])


def _subtree(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_network(name))
    except ValueError:
        return x509.DNSName(name)


def check(cluster: Cluster, secrets: Secrets) -> Iterator[BakeWarning]:
    """Yield warnings. Raise BakeError for an endorsement that has never fitted a CA of this cluster."""
    if not cluster.endorsements:
        return
    document = locations.parse(cluster.file)
    authorities = [item for keys in rotation.rounds(secrets) for item in keys.authorities.items()]
    names = {endorsements.find(cluster, pair): name for name, pair in authorities}
    for at, endorsement in enumerate(cluster.endorsements):
        place = document.place("certificates", "endorsements", "certFiles", at)
        if (name := names.get(endorsement)) is None:
            problem = "cannot use the endorsement: no CA of this cluster has the key of the file's first certificate"
            raise BakeError(problem, where=place, remedy="put the answer to this cluster's request first, or remove it")
        if endorsement == endorsements.find(cluster, secrets.authorities[name]):
            yield from _check_current(cluster, secrets, name, endorsement, place)
        else:
            text = f"{place}: {name}-ca was replaced. After the update, have this endorsement revoked, and remove it"
            yield BakeWarning(Kind.ENDORSEMENT_UNUSABLE, text, name)


def _check_current(
    cluster: Cluster, secrets: Secrets, name: str, endorsement: Endorsement, place: Location
) -> Iterator[BakeWarning]:
    answer = pki.load_certificate(endorsement[0])
    authority = pki.load_certificate(secrets.authorities[name].cert_pem)
    extensions = {type(extension.value): extension.value for extension in answer.extensions}
    identifier = authority.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    remedy = f"have ca-requests/{name}.csr signed with its subject and extensions unchanged ({_GUIDE})"
    if answer.subject.public_bytes() != authority.subject.public_bytes():
        subjects = f"{answer.subject.rfc4514_string()!r} is not {authority.subject.rfc4514_string()!r}"
        problem = f"cannot use the endorsement: its subject {subjects} in the request's encoding (UTF8String)"
        raise BakeError(problem, where=place, remedy=f"{remedy}, or see certificates.caSubject")
    if extensions.get(x509.SubjectKeyIdentifier) != identifier:
        raise BakeError("cannot use the endorsement: it lacks the requested key identifier", where=place, remedy=remedy)
    constraints = extensions.get(x509.NameConstraints)
    permitted: _Permitted = {}
    for subtree in (constraints and constraints.permitted_subtrees) or ():
        permitted.setdefault(type(subtree), set()).add(str(subtree.value).lower())
    if failures := dict(_failures(cluster, secrets, name, permitted)):
        text = f"cannot verify {abbreviate(list(failures))} against the root: {min(failures.values())}"
        yield BakeWarning(Kind.ENDORSEMENT_UNUSABLE, f"{place}: {text}. Run doit admin, and {remedy}", name)
    if {x509.DNSName, x509.IPAddress} - permitted.keys() or extensions.get(x509.ExtendedKeyUsage) != pki.SERVERS_ONLY:
        needed = abbreviate([str(subtree.value) for subtree in permitted_names(cluster, secrets, name)])
        text = f"the key of {name}-ca can impersonate others in your company. To limit it to servers for {needed}"
        yield BakeWarning(Kind.ENDORSEMENT_UNCONSTRAINED, f"{place}: {text}, {remedy}", name)
    if name == "kubernetes" and secrets.chain:
        text = (
            f"{place}: with this endorsement, OpenSSL clients that still trust an earlier CA lose the API. "
            "Finish the rotation and restart your pods before you install the endorsement"
        )
        yield BakeWarning(Kind.ENDORSEMENT_AFTER_ROTATION, text, identifier.digest.hex()[:8])


def _failures(cluster: Cluster, secrets: Secrets, name: str, permitted: _Permitted) -> Iterator[tuple[str, str]]:
    """Yield (machine, reason). Samples stand for the serving certificates, because kubelets get theirs on site."""
    key = pki.new_key("ecdsa-p256")
    authority = secrets.authorities[name]
    workers = {node.name for node in cluster.workers}
    for machine, sans in _server_names(cluster, secrets, name):
        if machine in workers:  # samples would take quadratic time, because each worker adds constraints
            yield from ((machine, f"{san} is not permitted") for san in sans if not _permits(permitted, san))
            continue
        start = secrets.life(machine).generated - BACKDATED
        subject = pki.Subject(machine, server=True, sans=sans)
        sample = pki.leaf(subject, key, authority, start=start, end=secrets.authorities_end, serial_seed=b"")
        try:
            endorsements.verify(sample, endorsements.find(cluster, authority))
        except VerificationError as error:
            yield machine, str(error)


def _permits(permitted: _Permitted, name: str) -> bool:
    """Return whether an address or a host name is in a permitted subtree."""
    subtree = _subtree(name)
    allowed = permitted.get(type(subtree))
    if allowed and isinstance(subtree, x509.IPAddress):
        network = ip_network(name)
        return any(str(network.supernet(bits)) in allowed for bits in range(network.prefixlen + 1))
    labels = name.split(".")
    return not allowed or any(".".join(labels[start:]) in allowed for start in range(len(labels)))
