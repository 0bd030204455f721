"""Test what one machine decides, from its files, the target and the cluster's bundles."""

from dataclasses import replace
from typing import Any

import pytest

from nodebake.agent.update.machine.activation import Activation
from nodebake.agent.update.machine.convergence import Bundles, LocalState, Software, Verdict, decide, without_a_turn
from nodebake.protocol.updates.generation import Lineage
from nodebake.protocol.updates.target import Position
from nodebake.protocol.updates.update_round import MachineEntry, UpdateRound
from tests.support.updates.follower import MANIFEST, VERSIONS
from tests.support.updates.generations import build, target_after


def software(number: int) -> Software:
    return Software(str(number), number, VERSIONS)


def bundle(number: int) -> UpdateRound:
    machines = {"machine": MachineEntry("control-plane", node_files=str(number))}
    return replace(MANIFEST, lineage=Lineage(build(number).generation), machines=machines)


def machine(number: int, **changes: Any) -> LocalState:
    local = LocalState("machine", "control-plane", software(number), str(number), Activation())
    return replace(local, highest_generation=number, **changes)


ROLLBACK = target_after("2 3 2")
BOTH = Bundles(bundle(3), bundle(2))


@pytest.mark.parametrize(
    ("local", "plans", "steps", "position"),
    [
        pytest.param(machine(1), "", [], Position.AT_TARGET, id="a founder"),
        pytest.param(machine(1), "2 3", ["3+3"], Position.AT_TARGET, id="off during two updates"),
        pytest.param(machine(1), "2 3? 2", ["2+2", "2+3"], Position.AT_TARGET, id="off until after a rollback"),
        pytest.param(machine(2), "2 3? 2", ["2+3"], Position.AT_TARGET, id="not reached by the withdrawn update"),
        pytest.param(machine(3), "2 3 2", ["2+3"], Position.AT_TARGET, id="installed from the withdrawn ISO"),
        pytest.param(machine(3), "2 3? 4? 2", ["2+3", "2+4"], Position.AT_TARGET, id="two withdrawn updates"),
        pytest.param(machine(2, credentials="3"), "2 3 2 3", ["3+3"], Position.AT_TARGET, id="a second attempt"),
        pytest.param(machine(2, kept=[software(1)]), "2 1", ["1+2"], Position.AT_TARGET, id="back to its own files"),
        pytest.param(machine(2), "2 1", [], Position.AHEAD, id="without the founders' files"),
        pytest.param(machine(3), "2", [], Position.AHEAD, id="the ISO of a declined update"),
        pytest.param(machine(4), "2 3 2", [], Position.AHEAD, id="a later ISO during a rollback"),
    ],
)
def test_a_machine_reaches_the_targets_software_with_the_newest_credentials(
    local: LocalState, plans: str, steps: list[str], position: Position
) -> None:
    """A step is written as SOFTWARE+CREDENTIALS."""
    target = target_after(plans)
    newest, wanted = (bundle(item.number) if item.bundle else None for item in (target.confirmed, target.build))
    for expected in steps:
        decision = decide(local, target, Bundles(newest, wanted))
        step = decision.step
        assert step and f"{step.software.digest}+{step.credentials}" == expected
        assert decision.position == (Position.AHEAD if step.goes_back else Position.BEHIND)
        assert step.goes_back == (step.software.number < local.software.number)
        assert step.is_optional == (step.software == local.software)
        local = machine(int(step.credentials), software=step.software)
    decision = decide(local, target, Bundles(newest, wanted))
    assert (decision.verdict, decision.position) == (Verdict.RUN, position)
    assert bool(decision.reason) == (position != Position.AT_TARGET)


def test_a_machine_stays_ahead_and_names_the_iso_if_a_part_is_lost() -> None:
    decision = decide(machine(3), ROLLBACK, BOTH._replace(missing="layers/etcd"))
    assert (decision.verdict, decision.position) == (Verdict.RUN, Position.AHEAD)
    assert "lacks layers/etcd of generation 2" in decision.reason and "ISO" in decision.reason


def test_a_machine_that_the_withdrawn_update_has_added_needs_no_reinstallation() -> None:
    decision = decide(machine(3), ROLLBACK, Bundles(bundle(3)))
    assert (decision.verdict, decision.position) == (Verdict.RUN, Position.AHEAD)
    assert "generation 2 does not list it" in decision.reason and "ISO" not in decision.reason


@pytest.mark.parametrize(("number", "verdict"), [(1, Verdict.INSTALL), (2, Verdict.INSTALL), (3, Verdict.RUN)])
def test_after_a_restore_or_without_a_turn_machines_only_go_forward(number: int, verdict: Verdict) -> None:
    assert decide(machine(number), replace(ROLLBACK, is_restored=True), BOTH).verdict == verdict
    assert decide(machine(number), ROLLBACK, BOTH, may_go_back=False).verdict == verdict


@pytest.mark.parametrize(
    ("role", "upgrade", "is_emulating", "verdict"),
    [
        ("control-plane", {"kubernetes": "v1.38.0"}, False, Verdict.REFUSE),
        ("control-plane", {"kubernetes": "v1.38.0"}, True, Verdict.INSTALL),
        ("worker", {"kubernetes": "v1.38.0"}, False, Verdict.INSTALL),
        ("etcd", {"etcd": "v3.7.0"}, False, Verdict.REFUSE),
    ],
)
def test_a_minor_version_that_has_stored_data_is_not_rolled_back(
    role: str, upgrade: dict[str, str], is_emulating: bool, verdict: Verdict
) -> None:
    local = machine(3, role=role, software=Software("3", 3, VERSIONS | upgrade), is_emulating=is_emulating)
    assert decide(local, ROLLBACK, BOTH).verdict == verdict


@pytest.mark.parametrize("upgrade", [{"kubernetes": "v1.38.0"}, {"etcd": "v3.7.0"}])
@pytest.mark.parametrize(("kept", "verdict"), [(1, Verdict.RUN), (2, Verdict.REFUSE)])
def test_only_the_targets_own_files_show_that_a_rollback_is_impossible(
    upgrade: dict[str, str], kept: int, verdict: Verdict
) -> None:
    """A control plane from the first ISO keeps that ISO's files when it catches up across a minor upgrade."""
    local = machine(3, software=Software("3", 3, VERSIONS | upgrade), kept=[software(kept)])
    decision = decide(local, replace(ROLLBACK, build=ROLLBACK.build._replace(bundle="")), Bundles(bundle(3)))
    assert decision.verdict == verdict
    assert ("nodebake update BUNDLE" in decision.reason) == (verdict == Verdict.RUN)


def test_a_machine_whose_first_slot_is_overwritten_stays_ahead() -> None:
    last = Activation(new_generation=3, previous_os_version="second", way_back_os_version="first")
    local = machine(3, kept=[software(1)], last=last, os_version="third")
    assert decide(local, target_after("2? 3? 1"), Bundles(bundle(3)))[:2] == (Verdict.RUN, Position.AHEAD)


@pytest.mark.parametrize(("plans", "number"), [("", 3), ("2 3?", 3), ("2 3 4?", 3), ("2 3 2", 2), ("2 3 2 4?", 2)])
def test_a_new_machine_takes_only_the_credentials_of_a_withdrawn_bundle(plans: str, number: int) -> None:
    target = without_a_turn(target_after(plans), bundle(3))
    assert (target.build.number, target.confirmed.number) == (number, 3)


@pytest.mark.parametrize(("plans", "remedy"), [("2 3 2", "Run `sudo nodebake update BUNDLE`"), ("3 1", "Reinstall")])
def test_a_lost_bundle_is_asked_for_before_a_reinstallation(plans: str, remedy: str) -> None:
    target = target_after(plans)
    target = replace(target, build=target.build._replace(bundle=""))
    assert f"generation {target.build.number}. {remedy}" in decide(machine(3), target, Bundles()).reason
