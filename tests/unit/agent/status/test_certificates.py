"""Status reads the first certificate of every file with one run of openssl, and still names a damaged file."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System, run
from nodebake.agent.status import certificates
from nodebake.builder.credentials import pki
from nodebake.protocol import paths

NOW = datetime(2027, 1, 1, tzinfo=UTC)
KEY = pki.new_key("ecdsa-p256")
PRIVATE = b"-----BEGIN EC PRIVATE KEY-----\nAAAA\n-----END EC PRIVATE KEY-----\n"


def pem(name: str, days: int) -> bytes:
    return pki.authority(pki.Subject(name), KEY, start=NOW, end=NOW + timedelta(days), serial_seed=b"")


def check(folder: Path, *contents: bytes) -> list[object]:
    system = System(folder)
    for number, content in enumerate(contents):
        write_atomic(system.path(f"{paths.KUBERNETES_PKI}/{number}.crt"), content)
    return [
        (entry.subject.replace(" ", ""), (entry.not_after - NOW).days) if entry.not_after else entry.problem
        for entry in certificates.check_all(system, NOW)
    ]


def test_one_run_of_openssl_reads_all_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    runs = Mock(side_effect=run)
    monkeypatch.setattr(certificates, "run", runs)
    found = check(tmp_path, pem("a", 1) + pem("issuer", 9), PRIVATE + pem("b", 2).strip(), pem("c", 3))
    assert found == [("CN=a", 1), ("CN=b", 2), ("CN=c", 3)]
    assert runs.call_count == 1 and b"PRIVATE" not in runs.call_args.kwargs["data"]


@pytest.mark.parametrize(
    "damaged",
    [b"", b"text", pem("b", 2)[:200], pem("b", 2).replace(b"\nMI", b"\nAA", 1)],
    ids=["empty", "text", "cut", "changed"],
)
def test_a_damaged_file_does_not_get_the_dates_of_the_next(tmp_path: Path, damaged: bytes) -> None:
    found = check(tmp_path, pem("a", 1), damaged, pem("c", 3) + pem("issuer", 9))
    assert found == [("CN=a", 1), "is damaged: openssl cannot read a certificate from the file", ("CN=c", 3)]
