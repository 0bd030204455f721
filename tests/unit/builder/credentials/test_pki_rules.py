"""Check certificates with pkilint, by the rules of RFC 5280: baked ones, and those that control planes issue."""

import re
from collections.abc import Callable, Iterator
from dataclasses import fields, replace
from datetime import UTC, datetime, timedelta
from ipaddress import IPv4Address
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID
from pkilint.loader import RFC5280CertificateDocumentLoader
from pkilint.pkix import certificate, extension, name
from pkilint.validation import ValidationFindingSeverity

from nodebake.agent.kube import client_certificates
from nodebake.builder.credentials import certificates, pki, store
from nodebake.builder.credentials.profiles import AUTHORITIES, admin_owner, holds, profiles_of
from nodebake.builder.credentials.store import Secrets
from nodebake.builder.model.cluster import Cluster, Endpoint, KeyType
from nodebake.builder.model.lifetimes import Lifetimes
from tests.support import samples
from tests.support.manual import runbook
from tests.support.security.certificates import data, embedded

NOW = datetime(2026, 11, 23, 12, 0, tzinfo=UTC)
LINTER = certificate.create_pkix_certificate_validator_container(
    certificate.create_decoding_validators(name.ATTRIBUTE_TYPE_MAPPINGS, extension.EXTENSION_MAPPINGS),
    [
        certificate.create_issuer_validator_container([]),
        certificate.create_validity_validator_container(),
        certificate.create_subject_validator_container([]),
        certificate.create_extensions_validator_container([]),
        certificate.create_spki_validator_container([]),
    ],
)
# pkilint requires a dot in every DNS name. RFC 5280 refers to RFC 1034, section 3.5, which allows a single label.
ONE_LABEL = re.compile(r'Invalid domain name syntax: "[a-z]([a-z0-9-]{0,61}[a-z0-9])?"')
CLUSTERS = {
    "stacked": samples.ha(
        name="a" * 63,  # the longest name; an organization in a certificate has up to 64 characters
        dns_domain="bake.test",
        vip=IPv4Address("192.168.10.9"),
        control_plane_endpoint=Endpoint("k8s.example.org", 443),
        cert_sans=("api.example.org", "10.1.2.3"),
    ),
    "external etcd": samples.external_etcd(),
    "load balancers": samples.balanced(),
    "one machine": samples.single(),
}


def findings(pem: bytes) -> list[str]:
    """Return the warnings and errors of pkilint."""
    document = RFC5280CertificateDocumentLoader().load_pem_document(pem.decode(), "certificate")
    results = [entry for result in LINTER.validate(document.root) for entry in result.finding_descriptions]
    return [
        f"{entry.finding.code}: {entry.message}"
        for entry in results
        if entry.finding.severity <= ValidationFindingSeverity.WARNING and not ONE_LABEL.fullmatch(entry.message or "")
    ]


def baked(cluster: Cluster, secrets: Secrets) -> Iterator[tuple[str, bytes]]:
    """Yield (place, PEM) of every certificate in every artifact and in admin.conf."""
    for node in cluster.nodes:
        for file in certificates.for_node(cluster, node, secrets):
            if file.path.endswith(".crt"):
                yield f"{node.name}:{file.path}", data(file)
            elif file.path.endswith(".conf"):
                yield f"{node.name}:{file.path}", embedded(data(file), "certificate")
    yield "admin.conf", embedded(certificates.admin_conf(cluster, secrets, "admin"), "certificate")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "key_type"),
    [*((kind, "ecdsa-p256") for kind in CLUSTERS), ("one machine", "ecdsa-p384"), ("one machine", "rsa-2048")],
)
def test_baked_certificates_follow_rfc_5280(kind: str, key_type: KeyType, tmp_path: Path) -> None:
    cluster = replace(CLUSTERS[kind], key_type=key_type)
    checked = dict(baked(cluster, store.open(tmp_path / "s", cluster, now=NOW)))
    leaves = sum(len(profiles_of(cluster, node)) for node in cluster.nodes)
    copies = sum(
        any(holds(node, holder) for holder in holders)
        for node in cluster.nodes
        for authority in AUTHORITIES
        for _, holders in authority.certificates
    )
    signers = len(cluster.control_planes) * sum(authority.key is not None for authority in AUTHORITIES)
    assert len(checked) == leaves + copies + signers + 1
    assert {place: problems for place, pem in checked.items() if (problems := findings(pem))} == {}


@pytest.mark.slow
@pytest.mark.parametrize("key_type", ["ecdsa-p256", "rsa-2048"])
def test_the_controllers_own_certificate_follows_rfc_5280(key_type: KeyType, tmp_path: Path) -> None:
    cluster = replace(samples.single(), key_type=key_type)
    pair = store.open(tmp_path / "s", cluster, now=NOW).authorities["kubernetes"]
    authority = client_certificates.Authority(tmp_path / "ca.crt", tmp_path / "ca.key")
    authority.certificate.write_bytes(pair.cert_pem)
    authority.key.write_bytes(pair.key_pem)
    issued = client_certificates.issue(
        authority, "nodebake:controller", "system:masters", NOW, NOW + client_certificates.LIFETIME
    )
    pem = x509.load_pem_x509_certificate(issued).public_bytes(Encoding.PEM)
    assert findings(pem) == []


Change = Callable[[x509.CertificateBuilder], x509.CertificateBuilder]
MISTAKES: dict[str, tuple[Change, str]] = {
    "no authority key id": (lambda builder: builder, "authority_key_identifier_extension_absent"),
    "CA without a key usage": (
        lambda builder: builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), True),
        "ca_certificate_no_ku_extension",
    ),
    "invalid DNS name": (
        lambda builder: builder.add_extension(x509.SubjectAlternativeName([x509.DNSName("no name.test")]), False),
        "invalid_domain_name_syntax",
    ),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_the_linter_finds_errors(mistake: str) -> None:
    change, code = MISTAKES[mistake]
    key = ec.generate_private_key(ec.SECP256R1())
    builder = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "one")]))
        .issuer_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "another")]))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(NOW)
        .not_valid_after(NOW + timedelta(days=1))
    )
    problems = findings(change(builder).sign(key, hashes.SHA256()).public_bytes(Encoding.PEM))
    assert any(code in problem for problem in problems), problems


def test_key_ids_lead_from_each_certificate_to_its_authority(tmp_path: Path) -> None:
    cluster = CLUSTERS["stacked"]
    secrets = store.open(tmp_path / "s", cluster, now=NOW)
    authorities = [pki.load_certificate(pair.cert_pem) for pair in secrets.authorities.values()]
    by_id = {key_id(authority): authority for authority in authorities}
    assert len(by_id) == len({authority.subject for authority in authorities}) == len(AUTHORITIES)
    for place, pem in baked(cluster, secrets):
        leaf = x509.load_pem_x509_certificate(pem)
        assert key_id(leaf) == x509.SubjectKeyIdentifier.from_public_key(leaf.public_key()).digest, place
        authority_id = leaf.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
        assert (authority_id.authority_cert_issuer, authority_id.authority_cert_serial_number) == (None, None)
        issuer = by_id[authority_id.key_identifier or b""]
        assert leaf.issuer == issuer.subject, place
        leaf.verify_directly_issued_by(issuer)


def key_id(subject: x509.Certificate) -> bytes:
    return subject.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value.digest


def test_each_bit_of_a_serial_number_depends_on_the_seed(tmp_path: Path) -> None:
    """RFC 5280, section 4.1.2.2, requires positive numbers of at most 20 octets.

    A serial number has 158 random bits. With 64 different seeds, each of these bits has both values.
    """
    cluster = samples.single()
    secrets = store.open(tmp_path / "s", cluster, now=NOW)
    other = store.open(tmp_path / "t", cluster, now=NOW)
    assert len(secrets.serial_seed) == 32 and secrets.serial_seed != other.serial_seed
    numbers = []
    for seed in range(64):
        pem = pki.leaf(
            pki.Subject("one", client=True),
            secrets.leaf_keys[admin_owner("admin"), "admin"],
            secrets.authorities["kubernetes"],
            start=NOW,
            end=NOW + timedelta(days=1),
            serial_seed=seed.to_bytes(32, "big"),
        )
        numbers.append(x509.load_pem_x509_certificate(pem).serial_number)
    assert {number.bit_length() for number in numbers} == {159}
    always = numbers[0]
    never = ~numbers[0]
    for number in numbers:
        always = always & number
        never = never & ~number
    assert (always, never & ((1 << 159) - 1)) == (1 << 158, 0)


def test_the_documentation_has_the_default_lifetimes() -> None:
    text = runbook.page("certificates")
    listed = dict(re.findall(r"^\| [^|]+ \| (\d+) days \| `([\w.]+)` \|", text, re.MULTILINE))
    expected = {f"certificates.validity.{field.name}": getattr(Lifetimes(), field.name) for field in fields(Lifetimes)}
    expected["media.installBy"] = samples.ha().install_by
    assert {key: timedelta(days=int(days)) for days, key in listed.items()} == expected
