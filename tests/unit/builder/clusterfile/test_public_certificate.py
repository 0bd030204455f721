"""The operator's certificate for the API: its checks, who gets its key, and who watches its dates."""

import json
import subprocess
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pyrage
import pytest

from nodebake.agent.host.system import System
from nodebake.agent.status import certificates as status
from nodebake.builder.checks.secret_placement import Audit
from nodebake.builder.clusterfile import validation
from nodebake.builder.credentials import certificates, encryption, store
from nodebake.builder.model.files import File
from nodebake.builder.report import expiry
from nodebake.builder.util.errors import BakeError, BakeErrors
from tests.support.builder.build_host import Host
from tests.support.builder.cluster_files import NOW, cluster, errors, load, merged
from tests.support.security import company_ca
from tests.support.security.certificates import private_ca
from tests.support.security.company_ca import ENTRY, NAME, SUBJECT


def with_certificate(**changes: Any) -> str:
    entry = {key: value for key, value in (ENTRY | changes).items() if value}
    return cluster(f"kubernetes: {{apiServer: {{publicCertificate: {json.dumps(entry)}}}}}", planes=1)


@pytest.mark.parametrize(
    ("changes", "place", "expected"),
    [
        ({"certFile": "leaf.crt"}, "leaf.crt", "cannot verify"),
        ({"ca": "ca.pem"}, "api.crt", "cannot verify"),
        ({"names": [NAME, "a.b.example.internal"]}, "api.crt", "no matching subjectAltName"),
        ({"names": [NAME, "kubernetes"]}, "kubernetes", "own clients"),
        ({"names": ["192.168.10.9"]}, "192", "not a DNS name"),
        ({"keyFile": "key.pem"}, "key.pem", "not the key of the certificate"),
        ({"keyFile": "leaf.crt"}, "leaf.crt", "cannot read a private key"),
        ({"certFile": "key.pem"}, "key.pem", "cannot read a certificate"),
        ({"keyFile": "missing"}, "missing", "no such file"),
    ],
)
def test_a_mistake_has_its_place(tmp_path: Path, changes: dict[str, Any], place: str, expected: str) -> None:
    company_ca.write(tmp_path)
    private_ca(tmp_path, "other.example.internal")
    text = with_certificate(**changes)
    [(line, column, problem, _)] = errors(tmp_path, text)
    assert expected in problem
    assert line and text.splitlines()[line - 1][column:].startswith(place)


@pytest.mark.parametrize("fault", [{"subject": replace(SUBJECT, server=False)}, {"start": NOW + timedelta(days=1)}])
def test_a_certificate_that_clients_reject_is_refused(tmp_path: Path, fault: dict[str, Any]) -> None:
    company_ca.write(tmp_path, **fault)
    assert "cannot verify" in errors(tmp_path, with_certificate())[0][2]


@pytest.mark.needs("openssl")
@pytest.mark.parametrize(
    ("extension", "is_valid"),
    [("basicConstraints=CA:true", True), ("basicConstraints=CA:false", False), ("keyUsage=digitalSignature", False)],
)
def test_a_ca_from_openssl_needs_only_the_right_to_sign(tmp_path: Path, extension: str, is_valid: bool) -> None:
    request = "openssl req -x509 -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-256"
    for options in (
        f"-subj /CN=Root -keyout root.key -out root.crt -addext {extension}",
        f"-subj /CN=api -keyout api.key -out api.crt -CA root.crt -CAkey root.key -addext subjectAltName=DNS:{NAME}"
        " -addext basicConstraints=CA:false",
    ):
        subprocess.run(f"{request} {options}".split(), cwd=tmp_path, check=True, capture_output=True)
    file = tmp_path / "c.yaml"
    file.write_text(with_certificate())
    if is_valid:
        assert validation.load(file, now=datetime.now(UTC)).public_certificate
    else:
        with pytest.raises(BakeErrors, match="cannot verify"):
            validation.load(file, now=datetime.now(UTC))


def test_the_name_that_workers_connect_to_is_refused(tmp_path: Path) -> None:
    company_ca.write(tmp_path)
    text = merged(with_certificate(), f"kubernetes: {{loadBalancer: external, controlPlaneEndpoint: {NAME}}}")
    assert "Set controlPlaneEndpoint" in errors(tmp_path, text)[0][3]


@pytest.mark.parametrize(("days", "expected"), [(90, []), (89, ["expires:2027-02-20"]), (-1, ["expired:2026-11-22"])])
def test_the_first_expiry_in_the_chain_gives_a_warning(tmp_path: Path, days: int, expected: list[str]) -> None:
    company_ca.write(tmp_path, root_end=NOW + timedelta(days=days))
    names = [warning.name for warning in load(tmp_path, with_certificate()).warnings if "public" in warning.name]
    assert names == [f"public-certificate-{name}" for name in expected]


def test_only_control_planes_get_the_key(tmp_path: Path) -> None:
    company_ca.write(tmp_path)
    key = (tmp_path / "api.key").read_bytes()
    loaded = load(tmp_path, with_certificate())
    secrets = store.open(tmp_path / "secrets", loaded, now=NOW)
    audit = Audit(loaded, secrets)
    assert "PRIVATE" not in repr(loaded)
    for node in loaded.nodes:
        files = certificates.for_node(loaded, node, secrets)
        audit.node_files(files, node)
        assert any(file.data == key for file in files) == (node.role == "control-plane")
        with pytest.raises(BakeErrors, match="key of publicCertificate"):
            audit.node_files([File("/etc/a", data=key)], node)


@pytest.mark.needs("openssl")
def test_report_and_machine_watch_the_whole_chain(tmp_path: Path) -> None:
    company_ca.write(tmp_path, root_end=NOW + timedelta(days=5))
    loaded = load(tmp_path, with_certificate())
    secrets = store.open(tmp_path / "secrets", loaded, now=NOW)
    assert [row[:2] for row in expiry.lifetimes(loaded, secrets) if NAME in row.title] == [
        (f"Your CA for {NAME}", "CN=Root, issued by CN=Root"),
        (f"Your CA for {NAME}", "CN=Issuer, issued by CN=Root"),
        (f"Your certificate for {NAME}", "CN=api,O=admins, issued by CN=Issuer"),
    ]
    system = System(tmp_path)
    system.path("/etc/kubernetes/pki").mkdir(parents=True)
    for file in certificates.for_node(loaded, loaded.nodes[0], secrets):
        if "-sni" in file.path:
            system.path(file.path).write_bytes(file.data or b"")
    checked = status.check_all(system, NOW)
    assert len(checked) == 3
    [warning] = status.warnings(checked)
    assert "sni-issuer-2.crt expires on 2026-11-28" in warning


def test_a_renewal_is_a_new_generation_and_a_moved_key_is_not(tmp_path: Path) -> None:
    host = Host(tmp_path)
    company_ca.write(tmp_path)
    first = host.build(host.file("c.yaml", with_certificate()))
    (tmp_path / "api.key").rename(tmp_path / "moved.key")
    assert host.build(host.file("c.yaml", with_certificate(keyFile="moved.key"))) == first
    assert host.build(host.file("c.yaml", with_certificate(keyFile=None))) == first
    company_ca.write(tmp_path)
    assert host.build(host.file("c.yaml", with_certificate())) > first


def test_the_encrypted_store_replaces_the_key_file(tmp_path: Path) -> None:
    company_ca.write(tmp_path)
    private_key = (tmp_path / "api.key").read_bytes()
    folder = tmp_path / "secrets"
    identity = tmp_path / "identity"
    identity.touch(0o600)
    identity.write_text(str(pyrage.x25519.Identity.generate()))
    key = encryption.Key(identity)
    store.open(folder, load(tmp_path, with_certificate()), now=NOW)
    encryption.encrypt(folder, key, [])
    (tmp_path / "api.key").unlink()
    assert not any(b"PRIVATE KEY" in file.read_bytes() for file in tmp_path.rglob("*") if file.is_file())
    first = load(tmp_path, with_certificate(keyFile=None))

    company_ca.write(tmp_path)
    with pytest.raises(BakeError, match="the secret store lacks its key"):
        store.open(folder, load(tmp_path, with_certificate(keyFile=None)), now=NOW, key=key)
    store.open(folder, load(tmp_path, with_certificate()), now=NOW, key=key)

    # Neither the renewal nor a rekey may destroy the only copy of the first key.
    secrets = store.rekey(folder, first, ["p1"], now=NOW, kinds=["ca"], key=key)
    assert private_key in [file.data for file in certificates.for_node(first, first.node("p1"), secrets)]
