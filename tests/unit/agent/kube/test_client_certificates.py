"""Issuing client certificates again and again must be cheap, and must follow a rotation of the CA."""

from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography import x509

from nodebake.agent.kube import client_certificates
from nodebake.builder.credentials import store
from tests.support import samples


def test_each_key_of_the_ca_is_parsed_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    parse = Mock(wraps=client_certificates.load_pem_private_key)
    monkeypatch.setattr(client_certificates, "load_pem_private_key", parse)
    authority = client_certificates.Authority(tmp_path / "ca.crt", tmp_path / "ca.key")
    now = datetime.now(UTC)
    for name in ("old", "new"):
        pair = store.open(tmp_path / name, samples.single(), now=now).authorities["kubernetes"]
        authority.certificate.write_bytes(pair.cert_pem)
        authority.key.write_bytes(pair.key_pem)
        for _ in range(2):
            pem = client_certificates.issue(authority, "user", None, now, now + client_certificates.LIFETIME)
            x509.load_pem_x509_certificate(pem).verify_directly_issued_by(x509.load_pem_x509_certificate(pair.cert_pem))
    assert parse.call_count == 2
