"""Test whose turn it is in an update."""

from __future__ import annotations

from dataclasses import replace

import pytest

from recipes.agent.protocol.rollout import MachineReport, Phase, Rollout
from recipes.agent.update.scheduler import advance, next_round

WORKERS = [f"w{number}" for number in range(6)]
ROLES = dict.fromkeys(WORKERS, "worker") | {
    "c1": "control-plane",
    "c2": "control-plane",
    "b": "load-balancer",
    "e": "etcd",
}
ORDERS = Rollout("digest", 1, 1.0, wave=50, timeout=60, mode="forward")
READY = MachineReport(phase="ready")
DONE = MachineReport(phase="done")


def run(
    orders: Rollout = ORDERS, *, becomes: dict[str, Phase] | None = None, **reports: MachineReport
) -> tuple[list[str], Rollout]:
    """Let each machine act when it has its turn. Return the groups that had turns, and the last orders."""
    reports = dict.fromkeys(ROLES, READY) | reports
    becomes = becomes or {}
    groups = []
    for _ in range(40):
        orders = advance(orders, ROLES, reports)
        groups += [" ".join(orders.turns)] if orders.turns else []
        reports |= {name: MachineReport(phase=becomes.pop(name, "done")) for name in orders.turns}
    return groups, orders


def test_one_machine_at_a_time_then_one_worker_then_waves() -> None:
    groups, orders = run()
    assert groups == ["e", "b", "c1", "c2", "w0", "w1 w2 w3", "w4 w5"]
    assert (orders.message, orders.is_running) == ("finished", False)


def test_going_back_begins_with_the_workers_and_waits_for_their_reports() -> None:
    assert run(replace(ORDERS, mode="back"))[0] == ["w0", "w1 w2 w3", "w4 w5", "c1", "c2", "b", "e"]
    assert "c1" not in run(replace(ORDERS, mode="back"), w5=MachineReport())[0]


def test_emulation_ends_after_the_last_control_plane_and_before_the_first_worker() -> None:
    assert run(becomes={"c1": "emulating", "c2": "emulating"})[0][2:7] == ["c1", "c2", "c1", "c2", "w0"]


@pytest.mark.parametrize("phase", ["failed", "refused", "lost"])
def test_a_machine_that_fails_stops_the_update(phase: Phase) -> None:
    groups, orders = run(becomes={"w0": phase})
    assert groups[-1] == "w0" and orders.message.startswith("stopped at w0") and not orders.is_running


@pytest.mark.parametrize("phase", ["switching", "off", "preparing", "ready"])
def test_a_turn_lasts_until_its_outcome_is_known(phase: Phase) -> None:
    reports = dict.fromkeys(ROLES, READY) | {"c1": MachineReport(phase=phase)}
    assert advance(replace(ORDERS, turns={"c1": "switch"}, halt="paused"), ROLES, reports).turns == {"c1": "switch"}


@pytest.mark.parametrize(
    "report",
    [MachineReport(), MachineReport(phase="off"), MachineReport(phase="switching"), replace(DONE, problem="ill")],
)
def test_nothing_switches_while_a_control_plane_is_missing(report: MachineReport) -> None:
    groups, orders = run(c2=report)
    assert not groups and orders.message.startswith("waiting for c2")


def test_an_unhealthy_control_plane_goes_first() -> None:
    assert run(e=DONE, b=DONE, c2=replace(READY, problem="ill"))[0][:2] == ["c2", "c1"]


@pytest.mark.parametrize("orders", [replace(ORDERS, mode="prepare"), replace(ORDERS, halt="paused")])
def test_nothing_switches_before_the_start_or_in_a_pause(orders: Rollout) -> None:
    assert run(orders)[0] == []


def test_a_worker_that_was_off_is_drained_and_updated_later() -> None:
    orders = run(w3=MachineReport(phase="off"))[1]
    assert orders.is_finished and "w3" in orders.message
    reports = dict.fromkeys(ROLES, DONE) | {"w3": replace(READY, needs_drain=True)}
    orders = advance(orders, ROLES, reports)
    assert orders.turns == {"w3": "drain"}
    assert advance(replace(orders, halt="paused"), ROLES, reports).turns == {}


def test_a_pause_takes_the_turn_from_a_worker_that_never_finishes() -> None:
    reports = dict.fromkeys(ROLES, DONE) | {"w0": MachineReport(phase="switching")}
    assert not advance(replace(ORDERS, turns={"w0": "switch"}, halt="paused"), ROLES, reports).is_running


def test_a_control_plane_that_was_reinstalled_meanwhile_stops_the_update() -> None:
    groups, orders = run(c2=MachineReport(phase="skipped"))
    assert not groups and orders.halt.startswith("stopped at c2")


def test_the_only_node_is_not_drained() -> None:
    assert advance(ORDERS, {"c": "control-plane"}, {"c": replace(READY, needs_drain=True)}).turns == {"c": "switch"}


def test_credentials_are_renewed_only_when_all_control_planes_sign_with_the_new_keys() -> None:
    groups, orders = run(
        becomes={"c1": "stale", "c2": "stale"}, **dict.fromkeys(WORKERS, MachineReport(phase="stale")), orders=ORDERS
    )
    assert groups[2:] == ["c1", "c2", "c1", "c2", "w0", "w1 w2 w3", "w4 w5"] and orders.is_finished


def test_each_round_is_a_whole_update() -> None:
    first = run(replace(ORDERS, rounds=["digest", "second"], keys=2))[1]
    second = next_round(first, 2.0)
    assert (second.summary, second.keys, second.is_running) == ("round 2 of 2: starting", 3, True)
    groups, last = run(second)
    assert groups == run()[0] and second.ticket != first.ticket and next_round(last, 3.0) == replace(last, keys_done=3)
