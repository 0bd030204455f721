"""A worker renews its client certificate while more than a year remains."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.update.machine import early_renewal, renewal
from nodebake.builder.credentials import pki
from nodebake.builder.model.lifetimes import Lifetimes
from nodebake.protocol import paths
from nodebake.protocol.errors import UpdateError

KEY = pki.new_key("ecdsa-p256")
NOW = datetime.now(UTC)


def pem(days: float) -> bytes:
    return pki.authority(pki.Subject("a"), KEY, start=NOW - timedelta(9), end=NOW + timedelta(days), serial_seed=b"")


class Worker:
    """A worker whose cluster issues `request.return_value`."""

    def __init__(self, root: Path) -> None:
        self.system = System(root)
        self.file = self.system.path(paths.KUBELET_CERTIFICATE)
        self.request = Mock(return_value=pem(730))
        self.loop = early_renewal.EarlyRenewal(self.system, "worker-1")
        write_atomic(self.system.path(paths.SETTINGS_ENV), f"KUBELET_VALIDITY_DAYS={Lifetimes().kubelet.days}\n")

    def run(self, days_left: float) -> bytes:
        """Install a certificate, run three rounds, and return that certificate."""
        certificate = pem(days_left)
        write_atomic(self.file, certificate)
        for _ in range(3):
            self.loop.reconcile()
        return certificate


@pytest.fixture
def worker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Worker:
    worker = Worker(tmp_path)
    monkeypatch.setattr(renewal, "request_client_certificate", worker.request)
    monkeypatch.setattr(renewal, "install_client_certificate", lambda _, data: write_atomic(worker.file, data))
    return worker


@pytest.mark.parametrize("days_left", [486, 365, 1])
def test_a_certificate_is_renewed_whatever_its_own_lifetime(worker: Worker, days_left: int) -> None:
    worker.run(days_left)
    assert worker.file.read_bytes() == worker.request.return_value
    assert worker.system.text(early_renewal._DAY_FILE) == f"{NOW + timedelta(730):%Y-%m-%d}"


@pytest.mark.parametrize("days_left", [730, 488, -1])
def test_a_young_or_expired_certificate_sends_no_request(worker: Worker, days_left: int) -> None:
    worker.run(days_left)
    worker.request.assert_not_called()


def test_a_worker_that_has_not_joined_sends_no_request(worker: Worker) -> None:
    assert worker.loop.reconcile() > 0
    worker.request.assert_not_called()


@pytest.mark.parametrize(("issued_days", "is_installed"), [(365, True), (300, False), (200, False)])
def test_a_cluster_that_issues_short_certificates_is_asked_once(
    worker: Worker, issued_days: int, is_installed: bool
) -> None:
    """The CA ends soon, or the signer still has the settings of Nodebake 0.5."""
    worker.request.return_value = pem(issued_days)
    before = worker.run(300)
    assert worker.file.read_bytes() == (worker.request.return_value if is_installed else before)
    worker.request.assert_called_once()


def test_a_certificate_from_a_key_rotation_is_not_overwritten(worker: Worker) -> None:
    rotated = pem(730.001)

    def rotate_meanwhile(*_: object) -> bytes:
        write_atomic(worker.file, rotated)
        return pem(730)

    worker.request.side_effect = rotate_meanwhile
    worker.run(400)
    assert worker.file.read_bytes() == rotated


def test_a_worker_that_starts_before_the_api_tries_again_soon(worker: Worker, caplog: pytest.LogCaptureFixture) -> None:
    worker.request.side_effect = [UpdateError("cannot renew", "look"), worker.request.return_value]
    write_atomic(worker.file, pem(400))
    assert 0 < worker.loop.reconcile() <= 60
    assert "cannot renew" in caplog.text
    worker.loop.reconcile()
    assert worker.file.read_bytes() == worker.request.return_value
