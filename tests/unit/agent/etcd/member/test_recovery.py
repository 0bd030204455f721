"""Test which candidate `nodebake recover` recommends."""

from __future__ import annotations

from dataclasses import replace

from recipes.agent.etcd.member import recover
from recipes.agent.etcd.member.recovery import Candidate, CandidateKind, recommend
from recipes.agent.etcd.member.state import MemberRecord, MemberState, Origin, Quorum

ROSTER = {name: f"https://{name}:2380" for name in "ab"}
EMPTY = MemberState("a", ROSTER, 1, MemberRecord("a"), remembered="real")
BACKUP = Candidate(CandidateKind.BACKUP, "a", "newest", "real", 5000)


def test_the_high_revision_of_an_abandoned_recovery_is_not_recommended() -> None:
    abandoned = Candidate(CandidateKind.BACKUP, "a", "older", "mistake", 10**15)
    assert recommend([EMPTY], [abandoned, BACKUP]) == BACKUP


def test_a_founding_that_no_machine_has_joined_is_not_preferred_to_a_backup() -> None:
    member = Candidate(CandidateKind.MEMBER, "b", "b", "new", 300)
    founder = MemberState("b", ROSTER, 1, MemberRecord("b", Origin("new")), quorum=Quorum("new", ()), remembered="new")
    assert recommend([EMPTY, founder], [BACKUP, member]) == BACKUP

    joined = replace(founder, record=MemberRecord("b", Origin("new", is_joined=True)))
    assert recommend([EMPTY, joined], [BACKUP, member]) == member


def test_a_folder_can_be_named_as_the_shell_completes_it() -> None:
    folder = Candidate(CandidateKind.SET_ASIDE, "a", "/var/lib/set-aside/1", "real", 4000)
    assert recover._choose("a", "/var/lib/set-aside/1/", [BACKUP, folder], BACKUP) == folder
