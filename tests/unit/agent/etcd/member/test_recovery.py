"""Test which candidate `nodebake recover` recommends."""

import io
import re
from dataclasses import replace

import pytest

from nodebake.agent.etcd.client import EtcdError
from nodebake.agent.etcd.member import observe, peers, recover
from nodebake.agent.etcd.member.recovery import Candidate, CandidateKind, describe_sides, plan, recommend
from nodebake.agent.etcd.member.state import MemberRecord, MemberState, Origin, Quorum
from nodebake.protocol import versions

ROSTER = {name: f"https://{name}:2380" for name in "ab"}
EMPTY = MemberState("a", ROSTER, 1, MemberRecord("a"), remembered="real")
BACKUP = Candidate(CandidateKind.BACKUP, "a", "newest", "real", 5000)


def test_the_high_revision_of_an_abandoned_recovery_is_not_recommended() -> None:
    abandoned = Candidate(CandidateKind.BACKUP, "a", "older", "mistake", 10**15)
    assert recommend([EMPTY], [abandoned, BACKUP]) == BACKUP


def stopped_member(name: str, origin: Origin, revision: int) -> tuple[MemberState, Candidate]:
    state = MemberState(name, ROSTER, 1, MemberRecord(name, origin, has_voted=True), revision=revision)
    return state, Candidate(CandidateKind.MEMBER, name, name, origin.cluster, revision)


def split(true_revision: int) -> tuple[list[MemberState], list[Candidate]]:
    """Return a member of the true cluster, and a member that was recovered at revision 100 and has 7 writes."""
    origin = Origin("mistake", is_recovered=True, replaces={"real": 100}, first_revision=9000, inherits={"real": 100})
    sides = stopped_member("a", Origin("real"), true_revision), stopped_member("b", origin, 9007)
    return [state for state, _ in sides], [candidate for _, candidate in sides]


def test_a_new_cluster_is_not_recommended_over_the_backup_of_the_cluster_that_a_machine_has_joined() -> None:
    founder, member = stopped_member("b", Origin("new", is_joined=True), 300)
    with pytest.raises(EtcdError, match="cannot recommend"):
        recommend([EMPTY, replace(founder, quorum=Quorum("new", ()))], [BACKUP, member])


@pytest.mark.parametrize(("choice", "yes"), [(None, True), ("a", True), ("a", False)])
def test_a_split_needs_a_choice_and_the_typed_id(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], choice: str | None, yes: bool
) -> None:
    (local, peer), candidates = split(150)
    monkeypatch.setattr(observe, "state", lambda *_: local)
    monkeypatch.setattr(peers, "ask_all", lambda *_: {peer.url: peer})
    monkeypatch.setattr(recover, "_all_candidates", lambda *_, **__: candidates)
    monkeypatch.setattr(versions, "installed", lambda: {"kubernetes": "v1.37.1"})
    monkeypatch.setattr("sys.stdin", io.StringIO("y\ny\n"))
    with pytest.raises(EtcdError, match="--end-cluster mistake" if choice else "cannot recommend a candidate"):
        recover.recover("a", choice, yes=yes, ended=())
    output = capsys.readouterr().out
    assert re.findall(r"cluster (\w+) on .* since the split: (\d+)", output) == [("real", "50"), ("mistake", "7")]
    assert "Recommended" not in output


def test_the_only_side_that_has_written_is_recommended() -> None:
    machines, candidates = split(100)
    assert recommend(machines, candidates) == candidates[1]


def test_data_from_before_a_split_needs_the_ids_of_both_sides() -> None:
    assert plan(*split(150), replace(BACKUP, revision=100)).diverged == {"real", "mistake"}


def test_an_unreadable_side_may_have_written() -> None:
    machines, (true, recovered) = split(0)
    candidates = [replace(true, revision=None, problem="damaged"), recovered]
    assert plan(machines, candidates, recovered).diverged == {"real"}
    assert describe_sides(machines, candidates)[0].endswith("since the split: unknown.")


@pytest.mark.parametrize("revision", [400, 900_000])
def test_neither_a_snapshot_of_a_machine_nor_the_other_history_is_recommended(revision: int) -> None:
    sides = stopped_member("a", Origin("real"), 500), stopped_member("b", Origin(f"real-{revision}"), revision)
    machines = [state for state, _ in sides]
    candidates = [candidate for _, candidate in sides]
    with pytest.raises(EtcdError, match="etcd has split"):
        recommend(machines, candidates)
    assert describe_sides(machines, candidates)[0].endswith("since the split: at most 499.")


@pytest.mark.parametrize(
    "doubtful",
    [
        Candidate(CandidateKind.MEMBER, "b", "damaged-database", "real"),
        Candidate(CandidateKind.MEMBER, "b", "damaged-log", "real", 4999, problem="no log"),
        Candidate(CandidateKind.MEMBER, "b", "lost-record", "", 6000),
        Candidate(CandidateKind.SET_ASIDE, "b", "damaged-folder", "real"),
        Candidate(CandidateKind.BACKUP, "b", "copied-backup", "real"),
    ],
    ids=lambda candidate: candidate.name,
)
def test_data_that_cannot_be_compared_does_not_count_as_old(doubtful: Candidate) -> None:
    with pytest.raises(EtcdError, match=f"{doubtful.name} on b may have the newest data"):
        recommend([EMPTY], [BACKUP, doubtful])


def test_the_damaged_data_of_a_member_that_has_repaired_itself_is_old() -> None:
    state, member = stopped_member("a", Origin("real"), 500)
    assert recommend([state], [member, Candidate(CandidateKind.SET_ASIDE, "a", "before-real-copy", "real")]) == member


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
