"""Status names the first certificate that a person has to renew."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.status import certificates
from nodebake.builder.credentials import pki
from nodebake.protocol import paths

NOW = datetime(2027, 1, 1, tzinfo=UTC)
KEY = pki.new_key("ecdsa-p256")
LEAF = f"{paths.KUBERNETES_PKI}/kube-apiserver.crt"


def pem(days: int) -> bytes:
    return pki.authority(pki.Subject("a"), KEY, start=NOW, end=NOW + timedelta(days), serial_seed=b"")


@pytest.fixture
def system(tmp_path: Path) -> System:
    system = System(tmp_path)
    for path, days in ((paths.KUBELET_CERTIFICATE, 5), (LEAF, 9), (paths.KUBERNETES_CA, 3000)):
        write_atomic(system.path(path), pem(days))
    return system


@pytest.mark.parametrize(
    ("path", "days", "expected"),
    [
        (LEAF, 9, "update the cluster before 2027-01-10"),
        (paths.KUBERNETES_CA, 9, "rotate the CAs before 2027-01-10"),
        (f"{paths.API_SNI}.crt", 8, "replace your kube-apiserver-sni.crt before 2027-01-09"),
        (f"{paths.ENDORSEMENT}-etcd.pem", 8, "replace your endorsement-etcd.pem before 2027-01-09"),
        (f"{paths.TRUSTED_CAS}/a.crt", 8, "replace your a.crt before 2027-01-09"),
    ],
)
def test_the_deadline_is_never_that_of_the_kubelet(system: System, path: str, days: int, expected: str) -> None:
    write_atomic(system.path(path), pem(days))
    assert str(certificates.first_deadline(certificates.check_all(system, NOW))) == expected


def test_a_plan_does_not_warn_about_what_its_bundle_renews(system: System) -> None:
    assert certificates.warnings(certificates.check_all(system, NOW))
    assert not certificates.warnings(certificates.check_all(system, NOW, {LEAF: pem(1096)}))


@pytest.mark.parametrize(
    ("setting", "path", "first_days"),
    [
        ("KUBELET_VALIDITY_DAYS=730", paths.KUBELET_CERTIFICATE, 437),
        ("LEAF_VALIDITY_DAYS=1096", LEAF, 454),
        ("LEAF_VALIDITY_DAYS=1096", paths.KUBERNETES_CA, 454),
        ("LEAF_VALIDITY_DAYS=1096", f"{paths.API_SNI}.crt", 89),
        ("LEAF_VALIDITY_DAYS=400", LEAF, 89),
        ("LEAF_VALIDITY_DAYS=damaged", LEAF, 89),
    ],
)
def test_a_warning_leaves_time_for_a_year_without_power(
    tmp_path: Path, setting: str, path: str, first_days: int
) -> None:
    system = System(tmp_path)
    write_atomic(system.path(paths.SETTINGS_ENV), setting)
    for days in (first_days, first_days + 1):
        write_atomic(system.path(path), pem(days))
        assert bool(certificates.warnings(certificates.check_all(system, NOW))) == (days == first_days)


@pytest.mark.parametrize(("days", "is_warned"), [(400, False), (89, True)])
def test_a_worker_is_not_warned_early_about_the_end_of_its_ca(tmp_path: Path, days: int, is_warned: bool) -> None:
    """No certificate outlasts its CA, so with a short `validity.ca` even a new one would get a warning."""
    system = System(tmp_path)
    write_atomic(system.path(paths.SETTINGS_ENV), "KUBELET_VALIDITY_DAYS=730")
    for path in (paths.KUBELET_CERTIFICATE, paths.KUBERNETES_CA):
        write_atomic(system.path(path), pem(days))
    assert bool(certificates.warnings(certificates.check_all(system, NOW))) == is_warned
