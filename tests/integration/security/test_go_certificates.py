"""The build refuses the CAs that Go cannot load, and accepts unusual ones that Go loads."""

import shlex
import ssl
import subprocess

import pytest

from nodebake.builder.util import certificate_files
from nodebake.builder.util.errors import BakeError

pytestmark = [pytest.mark.built, pytest.mark.filterwarnings("ignore:Parsed a serial number")]

LOADER = """
package main

import ("crypto/x509"; "fmt"; "os")

func main() {
    for _, name := range os.Args[1:] {
        data, _ := os.ReadFile(name)
        fmt.Println(x509.NewCertPool().AppendCertsFromPEM(data))
    }
}
"""
P256 = "-newkey ec -pkeyopt ec_paramgen_curve:P-256"
CURVES = ("P-192", "P-224", "P-384", "P-521", "secp256k1", "brainpoolP256r1", "sect283k1")
EXTENSIONS = (
    "subjectKeyIdentifier=critical,hash",
    "authorityKeyIdentifier=critical,keyid:always",
    "authorityInfoAccess=critical,OCSP;URI:http://a.test",
    "authorityInfoAccess=caIssuers;URI:ldap:///CN=My CA",
    "crlDistributionPoints=URI:ldap:///CN=My CA?list",
    "1.2.3.4=critical,DER:0500",
    "keyUsage=DER:0500",
    "certificatePolicies=1.2.3,1.2.4",
    "certificatePolicies=1.2.3,1.2.3",
    "subjectAltName=DNS:*.a_b.test.,email:a,URI:urn:a:b,URI:spiffe://a.test:1/b",
    "subjectAltName=URI:https://a..test/",
    "subjectAltName=URI:https://a b/",
    "subjectAltName=DNS:ü.test",
    "nameConstraints=permitted;DNS:.a.test,permitted;email:a.b@a.test,excluded;IP:10.0.0.0/255.0.0.0",
    "nameConstraints=permitted;DNS:10.0.0.1",
    "nameConstraints=permitted;DNS:a.test.",
    "nameConstraints=permitted;email:@a.test",
    "nameConstraints=permitted;URI:192.0.2.1",
    "nameConstraints=permitted;IP:10.0.0.0/255.0.255.0",
    "nameConstraints=permitted;IP:::ffff:0:0/ffff:ffff:ffff:ffff:ffff:ffff::",
)
OPTIONS = (
    *(f"-newkey {key}" for key in ("rsa:1024", "rsa:1024 -md5", "rsa-pss", "ed25519", "ed448")),
    *(f"-newkey ec -pkeyopt ec_paramgen_curve:{curve}" for curve in CURVES),
    *(f"{P256} {more}" for more in ("-sha1", "-set_serial 0", "-set_serial -5", f"-set_serial 0x{'7' * 60}")),
    f"{P256} -pkeyopt ec_param_enc:explicit",
    "-key compressed.key",
    *(f"{P256} -addext {shlex.quote(extension)}" for extension in EXTENSIONS),
)
# Certificates that OpenSSL does not write: the options, and the last bytes to replace
PATCHES = (
    (P256, "2a8648ce3d040302", "2a8648ce3d040303"),  # two signature algorithms
    (f"{P256} -addext 2.5.29.99=DER:3000", "0603551d63", "0603551d13"),  # an extension twice
    (f"{P256} -subj /CN=a@b", "0c03614062", "1303614062"),  # a PrintableString with @
    (f"{P256} -subj /CN=a_b", "0c03615f62", "1403615f62"),  # a T61String
    (f"{P256} -subj /CN=abc", "0c03616263", "0c0361ff63"),  # not UTF-8
)


def issue(folder, options):
    command = f"openssl req -x509 -nodes -keyout key -subj /CN=CA -outform DER {options}"
    return subprocess.run(shlex.split(command), cwd=folder, capture_output=True, check=True).stdout


def is_accepted(file):
    try:
        return bool(certificate_files.certificates(file))
    except BakeError:
        return False


def test_the_build_and_go_agree(tmp_path):
    compress = "openssl ecparam -name prime256v1 -genkey | openssl ec -conv_form compressed -out compressed.key"
    subprocess.run(["sh", "-c", compress], cwd=tmp_path, capture_output=True, check=True)
    certificates = {options: issue(tmp_path, options) for options in OPTIONS}
    for options, old, new in PATCHES:
        before, _, after = issue(tmp_path, options).rpartition(bytes.fromhex(old))
        assert before
        certificates[f"{options} with {new}"] = before + bytes.fromhex(new) + after
    files = {name: tmp_path / f"{number}.pem" for number, name in enumerate(certificates)}
    for name, file in files.items():
        file.write_text(ssl.DER_cert_to_PEM_cert(certificates[name]))
    (tmp_path / "main.go").write_text(LOADER)
    answers = subprocess.check_output(["go", "run", "main.go", *files.values()], cwd=tmp_path, text=True).split()
    in_go = {name: answer == "true" for name, answer in zip(files, answers, strict=True)}
    assert [(name, in_go[name]) for name, file in files.items() if is_accepted(file) != in_go[name]] == []
    assert set(in_go.values()) == {True, False}
