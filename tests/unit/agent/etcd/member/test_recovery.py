"""Test which candidate `nodebake recover` recommends."""

from __future__ import annotations

from dataclasses import replace

import pytest

from recipes.agent.etcd.client import EtcdError
from recipes.agent.etcd.member import observe, peers, recover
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


@pytest.mark.parametrize(("revision", "is_recommended"), [(900_000, False), (400, True)])
def test_a_grown_snapshot_is_not_recommended_over_a_longer_history(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], revision: int, is_recommended: bool
) -> None:
    snapshot = replace(EMPTY, record=MemberRecord("a", Origin("real", is_joined=True)), quorum=Quorum("real", ()))
    record = MemberRecord("b", Origin(f"real-{revision}"), has_voted=True, conflict="another history")
    stopped = MemberState("b", ROSTER, 1, record, revision=revision)
    candidates = [
        Candidate(CandidateKind.MEMBER, "a", "a", "real", 500),
        Candidate(CandidateKind.MEMBER, "b", "b", stopped.cluster, revision),
    ]
    monkeypatch.setattr(observe, "state", lambda *_: stopped)
    monkeypatch.setattr(peers, "survey", lambda *_: {snapshot.url: snapshot})
    monkeypatch.setattr(recover, "_all_candidates", lambda *_, **__: candidates)
    with pytest.raises(EtcdError, match="the data is on a" if is_recommended else "cannot recommend a candidate"):
        recover.recover("b", None, yes=True, ended=())
    assert ("Recommended" in capsys.readouterr().out) == is_recommended


def test_a_folder_can_be_named_as_the_shell_completes_it() -> None:
    folder = Candidate(CandidateKind.SET_ASIDE, "a", "/var/lib/set-aside/1", "real", 4000)
    assert recover._choose("a", "/var/lib/set-aside/1/", [BACKUP, folder], BACKUP) == folder


def test_a_backup_can_be_named_as_the_table_shows_it(capsys: pytest.CaptureFixture[str]) -> None:
    name = "etcd-000001-20261228-120000-0123456789abcdef-before-update.db.gz.age"
    backup = Candidate(CandidateKind.BACKUP, "a", f"/var/lib/nodebake-backups/{name}", "0123456789abcdef", 10**15)
    recover._print_candidates([], [BACKUP, backup], None)
    lines = capsys.readouterr().out.splitlines()
    assert name in lines and max(map(len, lines)) <= 80
    assert recover._choose("a", name, [BACKUP, backup], BACKUP) == backup
