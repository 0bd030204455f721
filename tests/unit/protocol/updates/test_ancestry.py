"""Test which generations the cluster and its machines take."""

import pytest

from nodebake.protocol.updates.ancestry import Head, artifact_refusal, bundle_refusal, combine, describe, refusal
from nodebake.protocol.updates.facts import FIXED, REVOKED, Topic
from tests.support.updates.generations import ADOPTION, FIRST, FORK, NEWEST, REKEYED, child

ID = NEWEST.generation.digest


@pytest.mark.parametrize(
    ("offered", "typed_id", "expected"),
    [
        (NEWEST, "", "None"),
        (child(child(NEWEST, 4), 5), "", "None"),
        (REKEYED, "", "has replaced it"),
        (FORK, ID, f"`git pull`, and build again. Only if that history is lost, run: doit update after=3-{ID}"),
        (child(FIRST, 3), "", "is a fork"),
        (child(NEWEST, 4, "stolen"), "", "doit rekey admin.conf"),
        (child(FORK, 10, after=NEWEST), ID, "doit rekey admin.conf"),
        (ADOPTION, "y", "nobody has typed that ID"),
        (child(ADOPTION, 11), "", "nobody has typed that ID"),
        (child(ADOPTION, 11), ID, "None"),
        (child(FORK, 10, "third", after=REKEYED), ID, "is a fork"),
    ],
)
def test_a_bundle_has_to_descend_from_the_cluster(offered: Head, typed_id: str, expected: str) -> None:
    assert expected in str(bundle_refusal(offered, NEWEST, typed_id))


def test_the_cluster_keeps_the_ancestors_and_revocations_of_an_adopted_line() -> None:
    later = child(ADOPTION, 11)
    cluster = NEWEST.merge(ADOPTION).advance(later)
    assert cluster.generation == later.generation
    assert artifact_refusal(later, cluster, REKEYED) is None
    assert "doit rekey admin.conf" in str(refusal(child(later, 12, "second"), cluster))
    assert Head.parse(cluster.to_json()) == cluster == cluster.advance(later)


@pytest.mark.parametrize("activated", [FIRST, FORK, ADOPTION, child(NEWEST, 4, "stolen")])
def test_a_machine_cannot_move_the_cluster_off_its_line(activated: Head) -> None:
    assert NEWEST.advance(activated) == NEWEST


def test_a_copy_without_facts_revokes_nothing() -> None:
    assert combine([REKEYED, Head(NEWEST.lineage), NEWEST]) == NEWEST


@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ("networking.dnsDomain", "accept=networking.dnsDomain"),
        ("kubernetes.etcd.topology", "accept=kubernetes.etcd.topology"),
        ("networking.flannelBackend", "None"),
    ],
)
def test_the_cluster_has_the_last_word_on_fixed_settings(setting: str, expected: str) -> None:
    cluster = Head(REKEYED.lineage, {FIXED: {setting: "old"}})
    assert expected in str(refusal(Head(NEWEST.lineage, {FIXED: {setting: "new"}}), cluster))


def test_only_a_newer_store_helps_after_a_lost_rotation() -> None:
    cluster = Head(NEWEST.lineage, {REVOKED: {"ca": "old"}})
    assert "Restore a secret store" in str(refusal(Head(ADOPTION.lineage, {Topic.KEYS: {"ca": "old"}}), cluster))


def test_a_plan_names_the_changes_of_an_update_that_has_not_finished() -> None:
    assert describe(NEWEST, NEWEST, FIRST)[1:] == ["  replaced credentials: admin.conf"]
    assert describe(NEWEST, FIRST, FIRST) == ["replaced credentials: admin.conf"]
