"""Every key that names a certificate or a key takes the files that CAs, Windows and editors write."""

import base64
import json
import re
import shlex
import ssl
import subprocess
import sys
import textwrap
from pathlib import Path

import certifi
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    pkcs7,
    pkcs12,
)

from nodebake.builder.clusterfile import signing_keys
from nodebake.builder.model.cluster import DownloadHost
from nodebake.builder.render import registries
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian import access
from nodebake.builder.util import certificate_files
from nodebake.builder.util.errors import BakeError, Location
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from tests.support.builder.cluster_files import cluster, errors, load
from tests.support.security import company_ca
from tests.support.security.certificates import private_ca

TEXT_FORMS = {
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "CR": lambda text: text.replace("\n", "\r").encode(),
    "byte order mark": lambda text: text.encode("utf-8-sig"),
    "PowerShell": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "indented": lambda text: textwrap.indent(text, "  \t").encode(),
    "trailing spaces": lambda text: text.replace("\n", " \xa0\n").encode(),
    "empty lines": lambda text: text.replace("\n", "\n\n").encode(),
    "one line": lambda text: text.replace("\n", " ").encode(),
    "no line ends": lambda text: text.replace("\n", "").encode(),
    "comments": lambda text: f"Bag Attributes\n  name: Müller\n{text}password: hunter2\n".encode(),
    "comments in Latin-1": lambda text: f"Bag Attributes\n  friendlyName: Müller\n{text}".encode("latin-1"),
}


def certificates(pem):
    return x509.load_pem_x509_certificates(pem.encode())


def as_pkcs7(pem, encoding):
    return pkcs7.serialize_certificates(certificates(pem), encoding)


FORMS = TEXT_FORMS | {
    "DER": lambda pem: certificates(pem)[0].public_bytes(Encoding.DER),
    "PKCS 7": lambda pem: as_pkcs7(pem, Encoding.DER),
    "PKCS 7 in PEM": lambda pem: as_pkcs7(pem, Encoding.PEM),
    "PKCS 7 from Windows": lambda pem: as_pkcs7(pem, Encoding.PEM).replace(b"PKCS7", b"CERTIFICATE"),
    "PKCS 12": lambda pem: pkcs12.serialize_key_and_certificates(None, None, None, certificates(pem), NoEncryption()),
}
USES = (
    "operatingSystem: {trustedCAs: [root.cer]}",
    "registries: [{host: r.test, ca: root.cer}]",
    "monitoring: {syslog: {server: 192.168.10.2, ca: root.cer}}",
)


def with_asterisk(pem):
    """Return a certificate as DER, with a common name that is a PrintableString and begins with *."""
    return re.sub(rb"(?s)(\x55\x04\x03)\x0c(.).", b"\\1\x13\\2*", FORMS["DER"](pem))


@pytest.fixture
def pem(tmp_path):
    return private_ca(tmp_path, "ca.test")[0].read_text()


@pytest.mark.parametrize("form", FORMS)
def test_machines_get_clean_pem(tmp_path, pem, form):
    (tmp_path / "root.cer").write_bytes(FORMS[form](pem))
    loaded = load(tmp_path, cluster(*USES))
    assert loaded.node("w1").system.trusted_cas == (pem.encode(),)
    assert [file.data for file in registries.authorities(loaded)] == [pem.encode()]
    assert loaded.log_collector.ca == pem


def test_a_registry_gets_only_the_certificates_of_a_file(tmp_path, pem):
    (tmp_path / "root.cer").write_text(pem + (tmp_path / "key.pem").read_text() + pem)
    assert load(tmp_path, cluster(USES[1])).registries[0].ca == 2 * pem


def test_the_build_host_and_apt_get_pem(tmp_path, pem):
    (tmp_path / "root.cer").write_bytes(FORMS["DER"](pem))
    entry = DownloadHost("mirror.test", Location(tmp_path), ca=tmp_path / "root.cer")
    host = BuildHost(build=tmp_path, progress=Lines(), choices=StateFile(tmp_path / "lock"), hosts=(entry,))
    [name] = re.findall('CaInfo "(.*)"', access.settings(["https://mirror.test/debian"], host))
    assert Path(name).read_text() == pem


def test_an_issuers_ca_is_cleaned_and_checked(tmp_path, pem):
    def with_ca(text):
        issuer = {"url": "https://192.168.10.2", "certificateAuthority": text}
        return cluster(f"kubernetes: {json.dumps({'apiServer': {'authentication': {'jwt': [{'issuer': issuer}]}}})}")

    loaded = load(tmp_path, with_ca(pem.replace("\n", " ")))
    assert json.loads(loaded.settings.authentication)["jwt"][0]["issuer"]["certificateAuthority"] == pem
    [(_, _, problem, _)] = errors(tmp_path, with_ca(pem + pem[:100]))
    assert "END line is missing" in problem


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda pem: pem[:200], "its END line is missing"),
        (lambda pem: f"{pem[:200]}\n{pem}", "its END line is missing"),
        (lambda pem: pem[-26:], "its BEGIN line is missing"),
        (lambda pem: pem[:100] + pem[165:], "it is damaged"),
        (lambda pem: pem.replace("CERTIFICATE", "TRUSTED CERTIFICATE"), "trust settings"),
    ],
)
def test_no_certificate_of_a_bundle_is_skipped(tmp_path, pem, use, damage, message):
    (tmp_path / "root.cer").write_text(pem + damage(pem))
    [(line, _, problem, _)] = errors(tmp_path, cluster(use))
    assert line == 8 and f"root.cer:{len(pem.splitlines()) + 1}: " in problem and message in problem


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (lambda pem: b"", "no line begins with -----BEGIN"),
        (lambda pem: pem.replace("CERTIFICATE", "X509 CRL").encode(), "there is only X509 CRL"),
        (lambda pem: FORMS["DER"](pem)[:-9], "binary file is damaged"),
        (lambda pem: pem.encode("utf-16") + 2 * pem.encode(), "joins PEM text with UTF-16"),
        (lambda pem: pem.encode() + FORMS["DER"](pem), "joins PEM text with UTF-16 or binary data"),
        (lambda pem: b"\xfe\xed\xfe\xed\0\0\0\2", "is a Java keystore"),
        (with_asterisk, "PrintableString forbids"),
        (lambda pem: ssl.DER_cert_to_PEM_cert(with_asterisk(pem)).encode(), "PrintableString forbids"),
        (lambda pem: bytes(5 << 20), "larger than 4 MiB"),
    ],
)
def test_an_error_says_what_the_file_is(tmp_path, pem, content, message):
    (tmp_path / "root.cer").write_bytes(content(pem))
    with pytest.raises(BakeError, match=message):
        certificate_files.certificates(tmp_path / "root.cer")


def test_the_remedy_for_trust_settings_keeps_the_whole_bundle(tmp_path, pem):
    (tmp_path / "root.cer").write_text(2 * pem.replace("CERTIFICATE", "TRUSTED CERTIFICATE"))
    with pytest.raises(BakeError) as caught:
        certificate_files.certificates(tmp_path / "root.cer")
    subprocess.run(shlex.split(caught.value.remedy.partition(": ")[2]), cwd=tmp_path, check=True)
    assert certificate_files.certificates(tmp_path / "converted.pem") == certificates(2 * pem)


@pytest.mark.slow
def test_the_public_roots_load_without_a_warning():
    program = "import sys, pathlib; from nodebake.builder.util.certificate_files import certificates as read\n"
    program += "print(len(read(pathlib.Path(sys.argv[1]))))"
    result = subprocess.run([sys.executable, "-c", program, certifi.where()], capture_output=True, text=True)
    assert (result.stdout, result.stderr) == (f"{certifi.contents().count('-----BEGIN')}\n", "")


def private_key(file):
    return serialization.load_pem_private_key(file.read_bytes(), None)


def with_certificate(**changes):
    entry = json.dumps(company_ca.ENTRY | changes)
    return cluster(f"kubernetes: {{apiServer: {{publicCertificate: {entry}}}}}", planes=1)


@pytest.mark.parametrize("form", [*TEXT_FORMS, "binary", "one PEM file", "one PKCS 12 file"])
def test_the_api_gets_the_same_chain_and_key(tmp_path, form):
    company_ca.write(tmp_path)
    expected = load(tmp_path, with_certificate()).public_certificate
    chain, key, root = (tmp_path / name for name in ("api.crt", "api.key", "root.crt"))
    leaf, issuer = certificates(chain.read_text())
    if form in TEXT_FORMS:
        for file in (chain, key, root):
            file.write_bytes(TEXT_FORMS[form](file.read_text()))
    elif form == "binary":
        chain.write_bytes(as_pkcs7(chain.read_text() + root.read_text(), Encoding.DER))
        key.write_bytes(private_key(key).private_bytes(Encoding.DER, PrivateFormat.TraditionalOpenSSL, NoEncryption()))
    else:
        data = certificate_files.as_pem([issuer, leaf]) + key.read_bytes()
        if "PKCS" in form:
            data = pkcs12.serialize_key_and_certificates(b"a", private_key(key), leaf, [issuer], NoEncryption())
        chain.write_bytes(data)
        key.write_bytes(data)
    assert load(tmp_path, with_certificate()).public_certificate == expected


@pytest.mark.parametrize(
    ("encoding", "layout"),
    [
        (Encoding.PEM, PrivateFormat.PKCS8),
        (Encoding.PEM, PrivateFormat.TraditionalOpenSSL),
        (Encoding.DER, PrivateFormat.PKCS8),
        (None, None),
    ],
)
def test_the_remedy_for_a_password_works(tmp_path, pem, encoding, layout):
    key = private_key(tmp_path / "key.pem")
    lock = BestAvailableEncryption(b"secret")
    file = tmp_path / "locked"
    if encoding:
        file.write_bytes(key.private_bytes(encoding, layout, lock))
    else:
        file.write_bytes(pkcs12.serialize_key_and_certificates(b"a", key, certificates(pem)[0], None, lock))
    with pytest.raises(BakeError, match="it has a pass") as caught:
        certificate_files.private_key(file)
    command = shlex.split(caught.value.remedy.partition(": ")[2])
    subprocess.run([*command, "-passin", "pass:secret"], cwd=tmp_path, check=True)
    assert certificate_files.private_key(tmp_path / command[-1]).public_key() == key.public_key()


@pytest.mark.parametrize("form", [*TEXT_FORMS, "DER"])
def test_a_signing_key_is_the_same_in_each_form(tmp_path, pem, form):
    key = private_key(tmp_path / "key.pem").public_key()
    der = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    text = f"-----BEGIN PUBLIC KEY-----\n{base64.encodebytes(der).decode()}-----END PUBLIC KEY-----\n"
    (tmp_path / "cosign.pub").write_bytes(der if form == "DER" else TEXT_FORMS[form](text))
    assert signing_keys.read(tmp_path / "cosign.pub") == der


@pytest.mark.parametrize("form", ["PowerShell", "DER", "PuTTY"])
def test_no_form_of_a_private_key_reaches_machines(tmp_path, pem, form):
    key = tmp_path / "key.pem"
    forms = {
        "PowerShell": TEXT_FORMS["PowerShell"](key.read_text()),
        "DER": private_key(key).private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption()),
        "PuTTY": b"PuTTY-User-Key-File-3: ssh-ed25519\r\n",
    }
    key.write_bytes(forms[form])
    [(_, _, problem, _)] = errors(tmp_path, cluster("operatingSystem: {files: [{path: /opt/a, source: key.pem}]}"))
    assert "contains a private key" in problem
