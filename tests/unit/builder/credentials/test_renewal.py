"""Updates keep the leaf certificates valid, and change nothing else about them."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509

from nodebake.builder.credentials import certificates, fingerprints, renewal, rotation, store
from nodebake.builder.credentials.profiles import admin_owner
from nodebake.builder.credentials.store import Secrets
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.lifetimes import Lifetimes
from tests.support import samples
from tests.support.security.certificates import data, embedded

START = datetime(2027, 1, 1, tzinfo=UTC)
CLUSTER = samples.ha()
OWNERS = {"control-1", "control-2", "control-3", admin_owner("admin")}


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    store.open(tmp_path / "secrets", CLUSTER, now=START)
    return tmp_path / "secrets"


def day(number: float) -> datetime:
    return START + timedelta(days=number)


def update(directory: Path, number: float, cluster: Cluster = CLUSTER) -> Secrets:
    return store.open(directory, cluster, now=day(number), renew=True)


def leaves(secrets: Secrets, cluster: Cluster = CLUSTER) -> list[x509.Certificate]:
    pems = [embedded(certificates.admin_conf(cluster, secrets, "admin"), "certificate")]
    for node in cluster.nodes:
        for file in certificates.for_node(cluster, node, secrets):
            if file.path.endswith(".conf"):
                pems.append(embedded(data(file), "certificate"))
            elif file.path.endswith(".crt") and not file.path.endswith(("-ca.crt", "-signer.crt")):
                pems.append(data(file))
    return list(map(x509.load_pem_x509_certificate, pems))


def first_end(secrets: Secrets, cluster: Cluster = CLUSTER) -> datetime:
    return min(leaf.not_valid_after_utc for leaf in leaves(secrets, cluster))


@pytest.mark.parametrize(
    "days",
    [
        [365 * year for year in range(1, 10)],
        [136, 136 + 731, 868, 868 + 731, 1600, 1600 + 731, 2332, 2332 + 731],  # early in one year, late in the next
    ],
)
def test_one_update_a_year_suffices_even_if_the_bundle_travels_for_months(directory: Path, days: list[int]) -> None:
    installed = update(directory, 0)
    for number in days:
        assert first_end(installed) > day(number + 120)
        installed = update(directory, number)


def test_that_also_holds_for_seven_control_planes() -> None:
    plane = CLUSTER.control_planes[0]
    cluster = replace(CLUSTER, nodes=tuple(plane._replace(name=f"control-{number}") for number in range(7)))
    issued = {"control-6": START}
    assert renewal.due(cluster, issued, day(3652), day(137)) == ["control-6"]
    assert renewal.first_ends(cluster, issued)["control-6"] > day(137 + 731 + 120)
    assert renewal.first_ends(cluster, issued)["control-6"] > day(137 + 365 + 455), "a year after an update, no warning"


def test_a_renewal_moves_only_the_end(directory: Path) -> None:
    before = update(directory, 0)
    after = update(directory, 1087)
    assert set(after.renewed) == OWNERS
    for old, new in zip(leaves(before), leaves(after), strict=True):
        assert new.not_valid_after_utc == old.not_valid_after_utc + timedelta(days=1087)
        assert new.not_valid_before_utc == old.not_valid_before_utc, "the site's clock may be behind"
        assert (new.subject, new.public_key(), list(new.extensions)) == (
            old.subject,
            old.public_key(),
            list(old.extensions),
        )
    assert replace(after, renewed={}) == before
    assert fingerprints.of(CLUSTER, after) == fingerprints.of(CLUSTER, before)


def test_only_an_update_stores_a_renewal_and_later_builds_repeat_it(directory: Path) -> None:
    record = (directory / "cluster.json").read_bytes()
    assert not store.open(directory, CLUSTER, now=day(1000)).renewed
    predicted = store.preview(directory, CLUSTER, now=day(1000), renew=True)
    assert (directory / "cluster.json").read_bytes() == record
    assert update(directory, 1000) == predicted
    assert leaves(store.open(directory, CLUSTER, now=day(1900))) == leaves(predicted)


def test_expired_certificates_are_renewed(directory: Path) -> None:
    assert first_end(update(directory, 2000)) > day(3000)


@pytest.mark.parametrize("days", [1, 30, 1096])
def test_the_next_update_does_not_renew_again(directory: Path, days: int) -> None:
    cluster = samples.ha(validity=Lifetimes(leaf=timedelta(days=days)))
    renewed = update(directory, days / 2, cluster)
    assert renewed.renewed
    assert update(directory, days * 0.6, cluster).revision == renewed.revision


def test_renewals_end_with_the_cas_and_resume_after_a_rotation(directory: Path) -> None:
    capped = update(directory, 3000)
    assert first_end(capped) == capped.authorities_end
    assert update(directory, 3400).revision == capped.revision
    store.rekey(directory, CLUSTER, [], now=day(3500), kinds=["ca"])
    _, trust, use, retire = rotation.rounds(update(directory, 3500))
    assert first_end(trust) == capped.authorities_end
    assert first_end(use) == first_end(retire) > day(4500)


def test_a_wrong_clock_invalidates_no_certificate(directory: Path) -> None:
    assert not update(directory, -5000).renewed
    ahead = update(directory, 2000)
    assert all(leaf.not_valid_before_utc < START for leaf in leaves(ahead))
    assert update(directory, 200) == ahead


def test_new_keys_begin_a_new_lifetime(directory: Path) -> None:
    update(directory, 200)
    rekeyed = store.rekey(directory, CLUSTER, ["control-1"], now=day(300))
    assert (rekeyed.issued("control-1"), rekeyed.issued("control-2")) == (day(300), day(200))
