"""Test decisions in moments that the simulation's model of etcd does not have."""

from dataclasses import replace

from nodebake.agent.etcd.member.decide import Enrol, KeepRunning, Remove, Search, Start, StoreRecord, Wait, decide
from nodebake.agent.etcd.member.state import ListedMember, MemberRecord, MemberState, Origin, Quorum
from nodebake.protocol.updates.ancestry import Head
from tests.support.updates.generations import ADOPTION, FIRST, FORK, NEWEST

ROSTER = {name: f"https://{name}:2380" for name in "abc"}
LISTED = tuple(ListedMember(number, name, url) for number, (name, url) in enumerate(ROSTER.items(), start=1))


def member(name: str, origin: Origin) -> MemberState:
    record = MemberRecord(name, origin, "abc".index(name) + 1, has_voted=True, members=tuple(ROSTER.values()))
    return MemberState(name, ROSTER, 1, record, has_log=True, revision=5, is_running=True)


def test_a_member_that_has_just_started_is_not_taken_for_an_empty_member() -> None:
    answers = {ROSTER["b"]: replace(member("b", Origin("old")), quorum=Quorum("old", LISTED))}
    empty = MemberState("a", ROSTER, 1, MemberRecord("a", objection="seen"))
    assert isinstance(decide(empty, answers), Remove)
    assert decide(replace(empty, is_running=True), answers) == KeepRunning()


def test_a_founder_records_a_majority_that_came_while_its_state_was_read() -> None:
    founder = MemberState("a", ROSTER, 1, MemberRecord("a"), is_running=True, quorum=Quorum("new", LISTED))
    step = decide(founder, {})
    assert isinstance(step, StoreRecord) and step.record.has_voted


def test_a_majority_does_not_yield_to_a_recovery_during_an_election() -> None:
    recovered = member("c", Origin("new", is_recovered=True, replaces={"old": 5}))
    answers = {ROSTER["b"]: member("b", Origin("old")), ROSTER["c"]: replace(recovered, quorum=Quorum("new", ()))}
    step = decide(member("a", Origin("old")), answers)
    assert isinstance(step, KeepRunning) and "there is also the etcd cluster new" in step.conflict


def test_a_majority_only_stops_for_a_recovery_that_may_end_it() -> None:
    local = replace(member("a", Origin("old", is_joined=True)), quorum=Quorum("old", LISTED))
    for may_end, kind in ((False, KeepRunning), (True, Wait)):
        recovering = replace(member("c", Origin("old")), ending={"old": may_end})
        assert isinstance(decide(local, {ROSTER["c"]: recovering}), kind)


def test_a_damaged_member_without_a_record_only_leaves_the_cluster_that_its_machine_has_joined() -> None:
    answers = {ROSTER["b"]: replace(member("b", Origin("old")), quorum=Quorum("old", LISTED))}
    damaged = MemberState("a", ROSTER, 1, MemberRecord("a", starts=3), has_log=True, remembered="old")
    assert isinstance(decide(damaged, answers), Remove)
    assert isinstance(decide(replace(damaged, remembered="other"), answers), Start)
    assert isinstance(decide(replace(damaged, record=MemberRecord("a")), answers), Start)


def built(state: MemberState, head: Head) -> MemberState:
    return replace(state, generation=head.generation.number, lineage=head.lineage.to_json())


def test_a_fork_does_not_join_but_an_ancestor_does() -> None:
    voter = replace(built(member("b", Origin("old")), NEWEST), quorum=Quorum("old", LISTED[1:]))
    empty = MemberState("a", ROSTER, 1, MemberRecord("a", objection="seen"))
    for head, kind in ((FIRST, Enrol), (FORK, Wait), (ADOPTION, Wait)):
        assert isinstance(decide(built(empty, head), {voter.url: voter}), kind)


def test_only_isos_of_one_line_bootstrap_a_cluster_together() -> None:
    first, second, third = (MemberState(name, ROSTER, 1, MemberRecord(name)) for name in ROSTER)
    for head, kind in ((FIRST, Search), (FORK, Wait)):
        answers = {second.url: built(second, NEWEST), third.url: built(third, head)}
        assert isinstance(decide(built(first, FIRST), answers), kind)


def test_the_number_of_a_fork_does_not_win_against_another_cluster() -> None:
    step = decide(built(member("a", Origin("new")), FORK), {ROSTER["b"]: built(member("b", Origin("old")), NEWEST)})
    assert isinstance(step, StoreRecord) and step.record.conflict


def test_the_number_of_a_fork_does_not_keep_a_retired_member() -> None:
    leader, second, third = (built(member(name, Origin("old", is_joined=True)), NEWEST) for name in ROSTER)
    leader = replace(leader, quorum=Quorum("old", LISTED, is_leader=True, retired={third.url: 3}))
    assert isinstance(decide(leader, {second.url: second, third.url: built(third, FORK)}), Remove)


def only_member(origin: Origin) -> MemberState:
    state = member("a", origin)
    return replace(state, record=replace(state.record, members=(state.url,)), quorum=Quorum("old", LISTED[:1]))


def test_the_only_member_records_that_its_cluster_grows() -> None:
    step = decide(replace(only_member(Origin("old")), quorum=Quorum("old", LISTED[:2])), {})
    assert isinstance(step, StoreRecord) and step.record.origin.growths == (2,)


def test_a_snapshot_of_the_only_member_stops_and_nobody_follows_it() -> None:
    snapshot = only_member(Origin("old"))
    survivor = replace(member("b", Origin("old", growths=(2,))), is_running=False)
    empty = MemberState("c", ROSTER, 1, MemberRecord("c", objection="seen"))
    assert isinstance(decide(survivor, {snapshot.url: snapshot}), Start)
    assert isinstance(decide(empty, {snapshot.url: snapshot, survivor.url: survivor}), Wait)
    step = decide(snapshot, {survivor.url: survivor})
    assert isinstance(step, StoreRecord) and step.record.conflict and step.record.origin.cluster != "old"


def test_a_member_keeps_its_data_if_a_snapshot_of_the_only_member_has_grown_again() -> None:
    snapshot = replace(member("a", Origin("old", growths=(3,))), quorum=Quorum("old", LISTED[::2]))
    step = decide(member("b", Origin("old", growths=(2,))), {snapshot.url: snapshot})
    assert isinstance(step, StoreRecord) and step.record.conflict
