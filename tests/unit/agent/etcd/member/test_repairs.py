"""Test when members are removed, and when a minority may continue alone."""

from __future__ import annotations

import pytest

from recipes.agent.etcd.member.decide import Agreement, Answer, Empty, ListedMember, Running
from recipes.agent.etcd.member.repairs import surplus, survivors


def cluster(names: str, identity: str = "1") -> Running:
    """Return a cluster with a member for each letter. Capital letters are learners."""
    return Running(identity, tuple(ListedMember(ord(name), name, name.lower(), True, name.isupper()) for name in names))


ABC = cluster("abc")
EMPTY = Empty("1")
OFF = "does not answer"


@pytest.mark.parametrize(
    ("answers", "expected"),
    [
        ([ABC, EMPTY, EMPTY], "a"),
        ([cluster("ab"), EMPTY], "a"),
        ([cluster("abcde"), cluster("abcde"), EMPTY, EMPTY, EMPTY], "ab"),
        ([ABC, ABC, EMPTY], ""),
        ([ABC, OFF, OFF], ""),
        ([ABC, EMPTY, OFF], ""),
        ([ABC, EMPTY, EMPTY, OFF], ""),  # d may have joined while a was off
        ([ABC, EMPTY, EMPTY, cluster("d")], ""),  # d has a majority by a newer list
        ([ABC, EMPTY, EMPTY, cluster("bcd", "2")], ""),
        ([cluster("aBC"), EMPTY, EMPTY], ""),
        ([ABC, Empty("1", Agreement({}, 1)), EMPTY], ""),
    ],
)
def test_a_minority_continues_only_if_no_majority_can_return(answers: list[Answer], expected: str) -> None:
    assert isinstance(answers[0], Running)
    assert survivors(answers[0], dict(zip("abcde", answers, strict=False))) == list(expected)


@pytest.mark.parametrize(
    ("members", "wanted", "running", "removed"),
    [
        ("abc", "abc", "ab", None),
        ("abc", "ab", "abc", "c"),
        ("abc", "ab", "ac", None),  # without c there would be no majority
        ("abc", "a", "ab", "c"),
        ("abc", "dab", "abc", None),
        ("abcD", "dab", "abcd", None),
        ("abcd", "dab", "abcd", "c"),
        ("abc", "dab", "ab", "c"),
    ],
)
def test_a_member_is_removed_when_nobody_needs_its_vote(
    members: str, wanted: str, running: str, removed: str | None
) -> None:
    member = surplus(cluster(members), list(wanted), dict.fromkeys(running, cluster(members)))
    assert (member.name if member else None) == removed
