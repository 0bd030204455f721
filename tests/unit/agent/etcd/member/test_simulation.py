"""Check etcd's invariants in random histories, and that the simulation finds rules which break them."""

from collections.abc import Iterable
from dataclasses import replace

import pytest

from nodebake.agent.etcd.member import decide, recovery
from nodebake.agent.etcd.member.recovery import RecoveryPlan
from nodebake.agent.etcd.member.state import ClusterView, answering
from tests.support.etcd.etcd_simulation import Machine, World
from tests.support.seeds import new_seeds


def run_histories(seeds: Iterable[int], kind: type[World] = World) -> list[tuple[int, int]]:
    """Return the numbers of acknowledged writes and of recoveries, for each history."""
    counts = []
    for seed in seeds:
        world = kind(seed)
        try:
            world.run()
        except AssertionError as error:
            raise AssertionError(f"{error} ({seed=})") from error
        counts.append((len(world.acknowledged), world.recoveries))
    return counts


def search_from(seed: int, kind: type[World] = World) -> None:
    """Run histories until one fails. The first seed is that of a known failure, which only saves time."""
    run_histories(range(seed, seed + 5000), kind)


@pytest.mark.slow
def test_no_history_breaks_an_invariant() -> None:
    writes, recoveries = map(sum, zip(*run_histories(new_seeds(200)), strict=True))
    assert writes > 500 and recoveries > 100, "the histories exercise too little"


@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.parametrize("first", range(0, 100_000, 20_000))
def test_none_of_100_000_histories_breaks_an_invariant(first: int) -> None:
    assert len(run_histories(new_seeds(20_000, first))) == 20_000


def test_the_simulation_excuses_a_lost_write_only_when_no_readable_copy_is_left() -> None:
    world = World(0)
    assert world.settle()
    last, *others = world.machines.values()
    world.write(last)
    for machine in others:
        world.damage(machine)
    assert others and world.acknowledged and not world.destroyed
    world.reinstall(last)
    assert world.destroyed == world.acknowledged


def test_the_simulation_excuses_data_that_was_set_aside_only_when_its_last_disk_is_replaced() -> None:
    world = World(0)
    assert world.settle()
    last, *others = world.machines.values()
    world.write(last)
    for machine in (last, *others):
        world.replace_folder(machine, world.new_folder())
    for machine in others:
        world.reinstall(machine)
    assert others and world.acknowledged and not world.destroyed
    world.reinstall(last)
    assert world.destroyed == world.acknowledged


def test_the_simulation_excuses_a_disk_that_is_lost_while_another_member_sets_its_data_aside() -> None:
    """The result equals that of a disk which is lost just afterwards: the writes remain in the data set aside."""
    world = World(473906469437)
    world.run()
    [raft] = world.serving()
    lost = world.acknowledged - world.given_up - set(raft.log)
    archived = [folder.writes for machine in world.machines.values() for folder in machine.archive.values()]
    assert any(lost.intersection(writes) for writes in archived)


def test_the_simulation_finds_a_wrong_founding_that_keeps_serving(monkeypatch: pytest.MonkeyPatch) -> None:
    prevails = decide._prevails
    monkeypatch.setattr(decide, "_prevails", lambda *pair: any(side.replaces for side in pair) and prevails(*pair))
    with pytest.raises(AssertionError, match="two clusters serve"):
        search_from(350)


def test_the_simulation_finds_a_majority_that_yields_to_a_later_recovery(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ClusterView, "has_ended", lambda cluster, other: other.id in cluster.replaces)
    with pytest.raises(AssertionError, match="data is set aside that no operator has given up"):
        search_from(38)


def test_the_simulation_finds_a_recommendation_that_loses_one_side_of_a_split(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recovery, "recommend", recovery._best)
    with pytest.raises(AssertionError, match="the recommendation loses acknowledged writes"):
        search_from(0)


def test_the_simulation_finds_a_side_that_ends_without_its_typed_id(monkeypatch: pytest.MonkeyPatch) -> None:
    plan = recovery.plan
    monkeypatch.setattr(recovery, "plan", lambda *facts: replace(plan(*facts), diverged=frozenset()))
    monkeypatch.setattr(World, "choose", lambda _, *facts: recovery._best(*facts))
    with pytest.raises(AssertionError, match="ends one side of a split"):
        search_from(0)


def test_the_simulation_finds_a_member_that_stops_while_its_peer_restarts(monkeypatch: pytest.MonkeyPatch) -> None:
    prevails = decide._prevails

    def needs_a_majority(rival: ClusterView, cluster: ClusterView) -> bool:
        return prevails(rival, cluster) or (cluster.id in rival.replaces and not cluster.is_alive)

    monkeypatch.setattr(decide, "_prevails", needs_a_majority)
    with pytest.raises(AssertionError, match="a running member stops for a mistaken recovery"):
        search_from(0)


class SelfRescuingWorld(World):
    """A member continues alone with its own data as soon as most members answer that they are empty."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.rescues: list[RecoveryPlan | None] = []

    def decide(self, machine: Machine) -> None:
        local, answers = self.ask_all(machine)
        empty = [peer for peer in answering(answers) if not peer.has_data]
        if local.is_running and not local.quorum and not machine.plan and 2 * len(empty) > len(answers) + 1:
            self.begin_recovery(machine)
            self.rescues.append(machine.plan)
        super().decide(machine)

    def confirm(self, plan: RecoveryPlan) -> None:
        if plan in self.rescues:  # members obey, but no operator has given up a write
            self.named |= plan.replaced
        else:
            super().confirm(plan)


def test_the_simulation_finds_a_survivor_that_goes_back_to_its_old_data() -> None:
    with pytest.raises(AssertionError, match=r"gone back to older data by itself|an acknowledged write is lost"):
        search_from(668, SelfRescuingWorld)
