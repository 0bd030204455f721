"""Check the invariants of rollouts in random histories. To repeat a history that fails: simulate(SEED)"""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any, NamedTuple

import pytest

from nodebake.agent.controller import deployment
from nodebake.agent.controller.inventory import Inventory
from nodebake.agent.update.coordinator import scheduler, transitions
from nodebake.agent.update.machine import assessment, convergence
from nodebake.agent.update.machine.convergence import Bundles, Decision, LocalState
from nodebake.protocol.updates.rollout import Rollout, RolloutState
from nodebake.protocol.updates.target import Build, ClusterTarget
from tests.support.seeds import new_seeds
from tests.support.updates.rollout_simulation.ending import simulate

ADVANCE = scheduler.advance
DECIDE = convergence.decide
MOVE = transitions.move
MOVED_TO = ClusterTarget.moved_to
NEXT_ACTION = assessment.next_action
SITUATIONS = {
    *RolloutState,
    "activated finalize",
    "activated reboot",
    "activated renew",
    "activated rollback",
    "ahead of all plans",
    "applied by hand",
    "caught up",
    "concurrent plans",
    "declined plan",
    "failed activation",
    "failed clone",
    "interrupted rollback",
    "irreversible step",
    "needs its ISO",
    "newer ISO",
    "older ISO",
    "power off",
    "restore",
    "rolled back by hand",
    "second rollback",
    "unstable generation",
    "without",
}


def run(seeds: Iterable[int]) -> set[str]:
    """Run the histories, and return the situations that have occurred."""
    return set().union(*map(simulate, seeds))


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(573, id="restore during a key rotation"),
        pytest.param(886, id="rollback of a system that a new worker has caught up with"),
        pytest.param(1159, id="rollback of a revocation that had no bundle"),
        pytest.param(324604700137, id="control planes go back together, and then need new keys"),
        pytest.param(872335476255, id="new control planes after a minor upgrade by hand"),
        pytest.param(732743501700, id="a target without a bundle follows a withdrawn update"),
        pytest.param(534240161192, id="a broken network by hand needs the next bundle"),
        pytest.param(19128562795, id="a revocation fails, and its bundle is lost"),
        pytest.param(589683498889, id="a new control plane returns to the files of its ISO"),
        pytest.param(867473497292, id="a control plane is ahead of all plans, but runs broken software"),
        pytest.param(324865395154, id="old ISOs after a restore between two rounds"),
        pytest.param(492151545703, id="no control plane has the objects of a target without a bundle"),
        pytest.param(869608209239, id="an unfinished update loses its bundle before any control plane has it"),
        pytest.param(877538957064, id="all control planes are ahead, with different generations"),
        pytest.param(329719603123, id="a new worker has the keys of a round that has not finished"),
        pytest.param(877816025196, id="a restore brings older objects, and no control plane has the target's"),
        pytest.param(6300001763, id="a control plane keeps the files of an ISO from before a minor upgrade"),
        pytest.param(6300004370, id="a machine is reinstalled twice from the same ISO"),
    ],
)
def test_the_invariants_hold_in_rare_histories(seed: int) -> None:
    simulate(seed)


@pytest.mark.slow
def test_the_invariants_hold_in_150_histories() -> None:
    assert run([*range(150), 298]) >= SITUATIONS  # the last history has an unstable generation


@pytest.mark.slow
def test_the_invariants_hold_in_30_new_histories() -> None:
    assert run(new_seeds(30))


@pytest.mark.long
@pytest.mark.simulation
def test_the_invariants_hold_in_20_000_histories() -> None:
    assert run(new_seeds(20_000)) >= SITUATIONS


def deploy_the_newest_artifact(_rollout: object, _target: object, local: Inventory, _record: object) -> deployment.Plan:
    return deployment.Plan(ClusterTarget.first(Build(local.lineage.generation)), is_running=True)


def ignore_withdrawn_credentials(local: LocalState, target: ClusterTarget, bundles: Bundles, **kind: bool) -> Decision:
    if target.is_rollback and bundles.credentials:
        local = replace(local, credentials=bundles.credentials.machines[local.name].node_files)
    return DECIDE(local, target, bundles, **kind)


def roll_back_credentials(local: LocalState, target: ClusterTarget, bundles: Bundles, **kind: bool) -> Decision:
    decision = DECIDE(local, target, bundles, **kind)
    step = decision.step
    return decision._replace(step=step and step._replace(credentials=step.software.digest))


def observing(**changes: Any) -> object:
    return lambda rollout, seen: ADVANCE(rollout, replace(seen, **changes))


def deciding_with(**changes: Any) -> object:
    return lambda local, *cluster, **kind: DECIDE(replace(local, **changes), *cluster, **kind)


def without_waiting_for_workloads(rollout: Rollout, seen: scheduler.Observation) -> Rollout:
    return ADVANCE(rollout, replace(seen, recovered=rollout.workloads))


class Fault(NamedTuple):
    """A simpler rule in place of one of the agent's.

    Attributes:
        finding: Part of the violated invariant's message.
        seeds: Histories that are known to reach the fault.
    """

    owner: object
    name: str
    rule: object
    finding: str
    seeds: Iterable[int] = range(200)


FAULTS = {
    "deadlines": Fault(scheduler, "advance", observing(elapsed=0), "does not end"),
    "workloads": Fault(scheduler, "advance", without_waiting_for_workloads, "before the evicted workloads are back"),
    "zones": Fault(scheduler, "advance", observing(zones={}), "several zones"),
    "unsaved data": Fault(Rollout, "unsaved", None, "before the claims are saved"),
    "clones first": Fault(Rollout, "saves_data", property(lambda self: bool(self.unsaved)), "waits for a clone"),
    "restored rollout": Fault(transitions, "reject_if_outdated", lambda stored, _: stored, "restored rollout goes on"),
    "replay": Fault(
        assessment, "next_action", lambda *order: NEXT_ACTION(order[0], order[1], order[2], 0), "old order"
    ),
    "ISO deploys": Fault(deployment, "plan_of", deploy_the_newest_artifact, "deployed without a confirmed plan"),
    "declined plan": Fault(
        transitions,
        "move",
        lambda rollout, *cause: replace(MOVE(rollout, *cause), target=rollout.target),
        "the target moves without a confirmed plan",
    ),
    "missed revocation": Fault(convergence, "decide", ignore_withdrawn_credentials, "has missed a revocation"),
    "old credentials": Fault(convergence, "decide", roll_back_credentials, "credentials go back"),
    "change by hand": Fault(convergence, "decide", deciding_with(held_under=None), "undone without a new plan"),
    "founders' files": Fault(convergence, "decide", deciding_with(kept=()), "has lost its rollback generation"),
    "newer ISO": Fault(convergence, "decide", deciding_with(highest_generation=0), "no way leads"),
    "broken network": Fault(scheduler, "_without_failed_credentials", lambda _, seen: seen, "no way leads"),
    "unfinished rollback generation": Fault(
        ClusterTarget, "last_finished", property(lambda self: self.build), "rollback misses"
    ),
    "unstable rollback generation": Fault(
        ClusterTarget, "moved_to", lambda *plan, **_: MOVED_TO(*plan), "rollback misses", [298]
    ),
    "withdrawn update": Fault(
        convergence,
        "without_a_turn",
        lambda _, finished: ClusterTarget.first(Build(finished.generation)),
        "catches up with a withdrawn",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS.values(), ids=FAULTS)
def test_the_simulation_finds_the_faults_of_simpler_rules(monkeypatch: pytest.MonkeyPatch, fault: Fault) -> None:
    monkeypatch.setattr(fault.owner, fault.name, fault.rule)
    findings = []
    for seed in fault.seeds:
        try:
            simulate(seed)
        except AssertionError as error:
            if fault.finding in str(error):
                return
            findings.append(str(error))
    pytest.fail(f"the fault has caused only these findings: {findings}")
