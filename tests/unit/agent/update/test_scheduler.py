"""Test which machines get assignments in a rollout."""

from __future__ import annotations

from dataclasses import replace

import pytest

from recipes.agent.protocol.rollout import PAUSED, MachineReport, Phase, Rollout
from recipes.agent.update.scheduler import advance, next_round

WORKERS = [f"w{number}" for number in range(6)]
ROLES = dict.fromkeys(WORKERS, "worker") | {
    "c1": "control-plane",
    "c2": "control-plane",
    "b": "load-balancer",
    "e": "etcd",
}
ROLLOUT = Rollout("digest", 1, 1.0, batch_percent=50, timeout=60, mode="forward")
READY = MachineReport(phase="ready")
DONE = MachineReport(phase="done")


def run(
    rollout: Rollout = ROLLOUT, *, becomes: dict[str, Phase] | None = None, **reports: MachineReport
) -> tuple[list[str], Rollout]:
    """Let each machine act on its assignment. Return the groups that had assignments, and the last rollout."""
    reports = dict.fromkeys(ROLES, READY) | reports
    becomes = becomes or {}
    groups = []
    for _ in range(40):
        rollout = advance(rollout, ROLES, reports)
        groups += [" ".join(rollout.assignments)] if rollout.assignments else []
        reports |= {name: MachineReport(phase=becomes.pop(name, "done")) for name in rollout.assignments}
    return groups, rollout


def test_one_machine_at_a_time_then_one_worker_then_batches() -> None:
    groups, rollout = run()
    assert groups == ["e", "b", "c1", "c2", "w0", "w1 w2 w3", "w4 w5"]
    assert (rollout.message, rollout.is_running) == ("finished", False)


def test_a_rollback_begins_with_the_workers_and_waits_for_their_reports() -> None:
    assert run(replace(ROLLOUT, mode="rollback"))[0] == ["w0", "w1 w2 w3", "w4 w5", "c1", "c2", "b", "e"]
    assert "c1" not in run(replace(ROLLOUT, mode="rollback"), w5=MachineReport())[0]


def test_emulation_ends_after_the_last_control_plane_and_before_the_first_worker() -> None:
    assert run(becomes={"c1": "emulating", "c2": "emulating"})[0][2:7] == ["c1", "c2", "c1", "c2", "w0"]


@pytest.mark.parametrize("phase", ["failed", "refused", "lost"])
def test_a_machine_that_fails_stops_the_update(phase: Phase) -> None:
    groups, rollout = run(becomes={"w0": phase})
    assert groups[-1] == "w0" and rollout.message.startswith("halted at w0") and not rollout.is_running


@pytest.mark.parametrize("phase", ["activating", "offline", "preparing", "ready"])
def test_an_assignment_lasts_until_its_outcome_is_known(phase: Phase) -> None:
    reports = dict.fromkeys(ROLES, READY) | {"c1": MachineReport(phase=phase)}
    assert advance(
        replace(ROLLOUT, assignments={"c1": "activate"}, halt_reason="paused"), ROLES, reports
    ).assignments == {"c1": "activate"}


@pytest.mark.parametrize(
    "report",
    [
        MachineReport(),
        MachineReport(phase="offline"),
        MachineReport(phase="activating"),
        replace(DONE, health_problem="ill"),
    ],
)
def test_nothing_is_activated_while_a_control_plane_is_missing(report: MachineReport) -> None:
    groups, rollout = run(c2=report)
    assert not groups and rollout.message.startswith("waiting for c2")


def test_an_unhealthy_control_plane_goes_first() -> None:
    assert run(e=DONE, b=DONE, c2=replace(READY, health_problem="ill"))[0][:2] == ["c2", "c1"]


@pytest.mark.parametrize("rollout", [replace(ROLLOUT, mode="prepare"), replace(ROLLOUT, halt_reason="paused")])
def test_nothing_is_activated_before_the_start_or_in_a_pause(rollout: Rollout) -> None:
    assert run(rollout)[0] == []


def test_a_worker_that_was_off_is_drained_and_updated_later() -> None:
    rollout = run(w3=MachineReport(phase="offline"))[1]
    assert rollout.is_finished and "w3" in rollout.message
    reports = dict.fromkeys(ROLES, DONE) | {"w3": replace(READY, needs_drain=True)}
    rollout = advance(rollout, ROLES, reports)
    assert rollout.assignments == {"w3": "drain"}
    assert advance(replace(rollout, halt_reason="paused"), ROLES, reports).assignments == {}


def test_a_pause_takes_the_assignment_from_a_worker_that_never_finishes() -> None:
    reports = dict.fromkeys(ROLES, DONE) | {"w0": MachineReport(phase="activating")}
    assert not advance(
        replace(ROLLOUT, assignments={"w0": "activate"}, halt_reason="paused"), ROLES, reports
    ).is_running


def test_a_control_plane_that_was_reinstalled_meanwhile_stops_the_update() -> None:
    groups, rollout = run(c2=MachineReport(phase="skipped"))
    assert not groups and rollout.halt_reason.startswith("halted at c2")


def test_the_only_node_is_not_drained() -> None:
    assert advance(ROLLOUT, {"c": "control-plane"}, {"c": replace(READY, needs_drain=True)}).assignments == {
        "c": "activate"
    }


def test_credentials_are_renewed_only_when_all_control_planes_sign_with_the_new_keys() -> None:
    groups, rollout = run(
        becomes={"c1": "stale", "c2": "stale"}, **dict.fromkeys(WORKERS, MachineReport(phase="stale")), rollout=ROLLOUT
    )
    assert groups[2:] == ["c1", "c2", "c1", "c2", "w0", "w1 w2 w3", "w4 w5"] and rollout.is_finished


def test_each_round_is_a_whole_update() -> None:
    first = run(replace(ROLLOUT, rounds=["digest", "second"], keys_begun=2))[1]
    second = next_round(first, 2.0)
    assert (second.summary, second.keys_begun, second.is_running) == (
        "round 2 of 2: starting the next step of the key rotation",
        3,
        True,
    )
    groups, last = run(second)
    assert (
        groups == run()[0]
        and second.attempt_id != first.attempt_id
        and next_round(last, 3.0) == replace(last, keys_finished=3)
    )


def test_a_paused_rollout_runs_for_all_machines_until_its_assignments_have_ended() -> None:
    paused = Rollout("digest", 1, 0.0, 10, 60, mode="forward", halt_reason=PAUSED)
    busy = replace(paused, assignments={"w0": "activate", "w1": "drain"})
    assert busy.for_machine("w1").assignments == {"w1": "drain"}
    assert busy.for_machine("c0").is_running and "c0" not in busy.for_machine("c0").assignments
    assert not paused.for_machine("c0").is_running
