"""Check the invariants of rollouts in random histories. To repeat a history that fails: Simulation(SEED).run()"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from nodebake.agent.update.coordinator import scheduler, transitions
from nodebake.agent.update.machine import assessment
from nodebake.protocol.rollout import Rollout, RolloutState
from tests.support.rollout_simulation import Restarts, Simulation
from tests.support.seeds import new_seeds

ADVANCE = scheduler.advance
NEXT_ACTION = assessment.next_action


def simulate(seeds: range, restarts: Restarts = None) -> set[RolloutState]:
    """Run the histories, and return all states that have occurred."""
    states: set[RolloutState] = set()
    for seed in seeds:
        simulation = Simulation(seed, restarts)
        try:
            simulation.run()
        except AssertionError as error:
            error.add_note(f"seed: {seed}")
            raise
        states |= simulation.states
    return states


@pytest.mark.slow
def test_the_invariants_hold_in_200_histories() -> None:
    assert simulate(new_seeds(200)) == set(RolloutState)


@pytest.mark.parametrize("restarts", ["os", "reboot"])
def test_the_invariants_hold_when_machines_restart(restarts: Restarts) -> None:
    assert {RolloutState.PAUSED, RolloutState.ABORTED} <= simulate(range(30), restarts)


def test_a_rollback_that_ends_after_the_next_rollout_began_is_not_taken_for_a_change_by_hand() -> None:
    assert {RolloutState.ROLLING_BACK, RolloutState.FINISHED} <= simulate(range(229, 230))


@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.parametrize("first", range(0, 100_000, 20_000))
def test_the_invariants_hold_in_100_000_histories(first: int) -> None:
    assert simulate(new_seeds(20_000, first)) == set(RolloutState)


def without_deadlines(rollout: Rollout, seen: scheduler.Observation) -> Rollout:
    return ADVANCE(rollout, replace(seen, elapsed=0))


def without_waiting_for_workloads(rollout: Rollout, seen: scheduler.Observation) -> Rollout:
    return ADVANCE(rollout, replace(seen, recovered=rollout.workloads))


def without_zones(rollout: Rollout, seen: scheduler.Observation) -> Rollout:
    return ADVANCE(rollout, replace(seen, zones={}))


@pytest.mark.parametrize(
    ("module", "name", "old_rule", "finding"),
    [
        (scheduler, "advance", without_deadlines, "does not end"),
        (scheduler, "advance", without_waiting_for_workloads, "before the evicted workloads are back"),
        (scheduler, "advance", without_zones, "several zones"),
        (transitions, "reject_if_outdated", lambda stored, highest: stored, "a restored rollout goes on"),
        (
            assessment,
            "next_action",
            lambda order, name, phase, _: NEXT_ACTION(order, name, phase, 0),
            "an old order to roll back",
        ),
    ],
    ids=["deadlines", "workloads", "zones", "restore", "replay"],
)
def test_the_simulation_finds_the_faults_of_simpler_rules(
    monkeypatch: pytest.MonkeyPatch, module: Any, name: str, old_rule: Any, finding: str
) -> None:
    monkeypatch.setattr(module, name, old_rule)
    with pytest.raises(AssertionError, match=finding):
        simulate(range(200))  # these seeds are known to reach each fault
