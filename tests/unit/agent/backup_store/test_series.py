"""Test which copies of one name belong together, and when only the operator can choose among them."""

from unittest.mock import Mock

import pytest

from nodebake.agent.backup_store import series


def copies(text):
    """Return copies of one name. In "a b<a c!", b continues a, and c is empty."""
    found = []
    for word in text.split():
        uid, _, continues = word.rstrip("!").partition("<")
        found.append(Mock(uid=uid, continues=continues, is_empty=word.endswith("!")))
        found[-1].name = "shop/db"
    return found


@pytest.mark.parametrize(
    ("history", "rivals"),
    [
        ("a a", ""),
        ("a b", "b a"),
        ("a b!", ""),
        ("a b b<a", ""),
        ("a b b<b", ""),
        ("a b<a c", "c b"),
        ("a b<a a", ""),  # a restored etcd has the first claim again
    ],
)
def test_only_a_restore_settles_which_claim_counts(history, rivals):
    assert [copy.uid for copy in series.rivals(copies(history), "shop/db")] == rivals.split()


@pytest.mark.parametrize(
    ("copy", "annotation", "belongs"),
    [("b", "", True), ("a", "", False), ("a", "b/a", True), ("c<b", "", True), ("a", "earlier-claim/a", False)],
)
def test_a_copy_belongs_to_the_claims_of_its_series(copy, annotation, belongs):
    volume = {"metadata": {"annotations": {"nodebake.local/continues": annotation}}, "spec": {"claimRef": {"uid": "b"}}}
    assert series.belongs_to(copies(copy)[0], volume) == belongs
