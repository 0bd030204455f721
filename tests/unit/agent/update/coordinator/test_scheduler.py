"""Test which machines get assignments in a rollout."""

import json
from dataclasses import asdict, replace

import pytest

from nodebake.agent.update.coordinator import transitions
from nodebake.agent.update.coordinator.scheduler import MAX_BATCH, MAX_WORKLOADS, HelmProgress, Observation, advance
from nodebake.protocol.updates.rollout import Assignment, MachineReport, Phase, Rollout, RolloutState

WORKERS = [f"w{number}" for number in range(6)]
ROLES = dict.fromkeys(WORKERS, "worker") | {
    "c1": "control-plane",
    "c2": "control-plane",
    "b": "load-balancer",
    "e": "etcd",
}
ROLLOUT = Rollout("digest", 1, 1.0, batch_percent=50, timeout=60, state=RolloutState.UPDATING, provisional_generation=1)
READY = MachineReport(phase=Phase.READY)
DONE = MachineReport(phase=Phase.DONE)


def run(
    rollout: Rollout = ROLLOUT, *, becomes: dict[str, Phase] | None = None, **reports: MachineReport
) -> tuple[list[str], Rollout]:
    """Let each machine act on its assignment. Return the groups that had assignments, and the last rollout."""
    reports = dict.fromkeys(ROLES, READY) | reports
    becomes = becomes or {}
    groups = []
    for _ in range(60):
        rollout = advance(rollout, Observation(ROLES, reports, released=rollout.assigned(Assignment.RELEASE), now=2))
        acting = [name for name, assignment in rollout.assignments.items() if assignment != Assignment.RELEASE]
        groups += [" ".join(acting)] if acting else []
        reports |= {name: MachineReport(phase=becomes.pop(name, Phase.DONE)) for name in acting}
    return groups, rollout


def test_one_machine_at_a_time_then_one_worker_then_batches() -> None:
    groups, rollout = run()
    assert groups == ["e", "b", "c1", "c2", "w0", "w1 w2 w3", "w4 w5"]
    assert (rollout.message, rollout.is_running) == ("finished", False)


def test_a_rollback_begins_with_the_workers_and_waits_for_their_reports() -> None:
    assert run(replace(ROLLOUT, is_rollback=True))[0] == [
        "w0",
        "w1 w2 w3",
        "w4 w5",
        "c1",
        "c2",
        "b",
        "e",
    ]
    assert "c1" not in run(replace(ROLLOUT, is_rollback=True), w5=MachineReport())[0]


def test_the_last_message_has_the_warnings_of_updated_machines() -> None:
    assert run(w1=replace(DONE, reason="old shim"))[1].message == "finished; warning from w1: old shim"


def test_emulation_ends_after_the_last_worker() -> None:
    assert run(becomes={"c1": Phase.EMULATING, "c2": Phase.EMULATING})[0][-3:] == ["w4 w5", "c1", "c2"]


@pytest.mark.parametrize("phase", [Phase.FAILED, Phase.REFUSED, Phase.LOST])
def test_a_machine_that_fails_stops_the_update(phase: Phase) -> None:
    groups, rollout = run(becomes={"w0": phase})
    assert groups[-1] == "w0" and rollout.message.startswith("paused at w0") and not rollout.is_running


@pytest.mark.parametrize("phase", [Phase.ACTIVATING, Phase.OFFLINE, Phase.PREPARING, Phase.READY])
def test_an_assignment_lasts_until_its_outcome_is_known(phase: Phase) -> None:
    reports = dict.fromkeys(ROLES, READY) | {"c1": MachineReport(phase=phase)}
    assert advance(
        replace(ROLLOUT, assignments={"c1": Assignment.ACTIVATE}, state=RolloutState.PAUSED),
        Observation(ROLES, reports),
    ).assignments == {"c1": Assignment.ACTIVATE}


@pytest.mark.parametrize(
    "report",
    [
        MachineReport(),
        MachineReport(phase=Phase.OFFLINE),
        MachineReport(phase=Phase.ACTIVATING),
        replace(DONE, health_problem="ill"),
    ],
)
def test_nothing_is_activated_while_a_control_plane_is_missing(report: MachineReport) -> None:
    groups, rollout = run(c2=report)
    assert not groups and rollout.message.startswith("waiting for c2")


def test_an_unhealthy_control_plane_goes_first() -> None:
    assert run(e=DONE, b=DONE, c2=replace(READY, health_problem="ill"))[0][:2] == ["c2", "c1"]


def test_a_control_plane_that_stays_unhealthy_goes_before_etcd_and_the_load_balancer() -> None:
    broken = replace(READY, health_problem="ill")
    assert run(c2=broken)[0] == []
    waiting = replace(ROLLOUT, waited=30)
    assert run(waiting, c2=broken)[0][:4] == ["c2", "e", "b", "c1"]
    assert run(waiting, c2=replace(broken, phase=Phase.EMULATING))[0] == [], "the irreversible step stays last"


@pytest.mark.parametrize(
    "rollout", [replace(ROLLOUT, state=RolloutState.OFFERED), replace(ROLLOUT, state=RolloutState.PAUSED)]
)
def test_nothing_is_activated_before_the_start_or_in_a_pause(rollout: Rollout) -> None:
    assert run(rollout)[0] == []


def test_a_worker_that_was_off_is_drained_and_updated_later() -> None:
    rollout = run(w3=MachineReport(phase=Phase.OFFLINE))[1]
    assert rollout.state == RolloutState.FINISHED and "w3" in rollout.message
    reports = dict.fromkeys(ROLES, DONE) | {"w3": replace(READY, needs_drain=True)}
    seen = Observation(ROLES, reports)
    rollout = advance(advance(rollout, seen), seen)
    assert rollout.assignments == {"w3": Assignment.DRAIN}
    assert transitions.pause(rollout).assignments == {"w3": Assignment.RELEASE}


def test_a_worker_that_never_finishes_loses_its_assignment_at_the_deadline() -> None:
    reports = dict.fromkeys(ROLES, DONE) | {"w0": MachineReport(phase=Phase.ACTIVATING)}
    rollout = advance(
        replace(ROLLOUT, assignments={"w0": Assignment.ACTIVATE}), Observation(ROLES, reports, elapsed=300)
    )
    assert rollout.state == RolloutState.UPDATING
    rollout = advance(rollout, Observation(ROLES, reports, elapsed=1))
    assert rollout.message == "paused after 300 s without progress: activating the update on w0"
    assert rollout.assignments == {"w0": Assignment.RELEASE}


def test_one_error_does_not_end_a_long_wait() -> None:
    """The leader restarts its own content service when it rolls back, which is always after the timeout."""
    reports = dict.fromkeys(ROLES, READY) | {"c1": MachineReport(phase=Phase.ACTIVATING)}
    rollout = replace(ROLLOUT, assignments={"c1": Assignment.ACTIVATE})
    rollout = advance(rollout, Observation(ROLES, reports, elapsed=70))
    rollout = advance(rollout, Observation(error="no answer", elapsed=1))
    assert (rollout.state, rollout.message) == (RolloutState.UPDATING, "no answer")
    assert advance(rollout, Observation(error="no answer", elapsed=300)).state == RolloutState.PAUSED
    reports["c1"] = MachineReport(phase=Phase.FAILED, reason="not healthy")
    assert advance(rollout, Observation(ROLES, reports)).message == "paused at c1: not healthy"


def test_a_blocked_drain_names_all_nodes_whose_pods_force_would_delete() -> None:
    drains = {"w0": "cannot evict the pod a/web", "w1": "cannot evict the pod b/db"}
    rollout = replace(ROLLOUT, assignments=dict.fromkeys(drains, Assignment.DRAIN))
    rollout = advance(rollout, Observation(ROLES, dict.fromkeys(ROLES, READY), drains=drains, elapsed=61))
    assert rollout.blocked_drains == ("w0", "w1") and "delete the remaining pods of w0, w1 " in rollout.message


def test_a_node_that_cannot_be_uncordoned_is_named_in_the_pause_and_at_the_end() -> None:
    rollout = replace(ROLLOUT, assignments={"w0": Assignment.RELEASE})
    rollout = advance(rollout, Observation(error="a webhook refuses changes of Nodes", elapsed=61))
    rollout = advance(rollout, Observation(ROLES, dict.fromkeys(ROLES, DONE)))
    assert not rollout.is_active and "w0 may still be cordoned" in rollout.message
    assert run(transitions.resume(rollout), w0=DONE)[1].message.startswith("finished; warning: w0 may still be")


def test_a_later_warning_does_not_hide_a_cordoned_node() -> None:
    reports = dict.fromkeys(ROLES, DONE) | {"w1": replace(READY, needs_drain=True)}
    rollout = replace(ROLLOUT, workloads={"statefulsets/default/db": 2}, warning="w0 may still be cordoned")
    warning = advance(rollout, Observation(ROLES, reports, elapsed=61)).warning
    assert warning.startswith("w0 may still be cordoned; evicted workloads")


def test_workloads_that_do_not_come_back_delay_the_next_drain_only_until_the_deadline() -> None:
    reports = dict.fromkeys(ROLES, DONE) | {"w1": replace(READY, needs_drain=True)}
    seen = Observation(ROLES, reports, elapsed=40)
    rollout = advance(replace(ROLLOUT, workloads={"statefulsets/default/db": 2}), seen)
    assert rollout.message == "waiting until evicted workloads are available again: statefulsets/default/db"
    rollout = advance(advance(rollout, seen), seen)
    assert rollout.assignments == {"w1": Assignment.DRAIN} and "statefulsets/default/db" in rollout.warning


def test_machines_that_restart_nothing_are_updated_together_and_without_a_canary() -> None:
    groups, rollout = run(ROLLOUT, becomes=None, **dict.fromkeys(ROLES, replace(READY, restarts_nothing=True)))
    assert groups == ["e", "b", "c1 c2", " ".join(WORKERS)] and not rollout.canary


def test_each_kind_of_change_gets_a_canary() -> None:
    reports = dict.fromkeys(WORKERS[:3], replace(READY, impact="restarts kubelet"))
    reports |= dict.fromkeys(WORKERS[3:], replace(READY, impact="restarts kubelet; changes /etc/gpu"))
    assert run(ROLLOUT, becomes=None, **reports)[0][4:] == ["w0", "w3", "w1 w2 w4", "w5"]
    assert run(ROLLOUT, becomes={"w3": Phase.FAILED}, **reports)[0][4:] == ["w0", "w3"]


def test_the_largest_rollout_fits_into_a_config_map() -> None:
    roles = {f"{number:063}": "worker" for number in range(5000)}
    reports = dict.fromkeys(roles, replace(READY, needs_drain=True))
    workloads = {f"statefulsets/{'n' * 63}/{number:0253}": 5000 for number in range(2 * MAX_WORKLOADS)}
    seen = Observation(roles, reports, new_workloads=workloads)
    rollout = advance(advance(replace(ROLLOUT, batch_percent=100, canary="first"), seen), seen)
    assert (len(rollout.assignments), len(rollout.workloads)) == (MAX_BATCH, MAX_WORKLOADS)
    assert len(json.dumps(asdict(rollout))) < 900_000
    assert len(json.dumps(asdict(rollout.for_machine("other")))) < 1500


def test_a_control_plane_that_was_reinstalled_meanwhile_stops_the_update() -> None:
    groups, rollout = run(c2=MachineReport(phase=Phase.SKIPPED))
    assert not groups and rollout.pause_reason.startswith("paused at c2")


def test_the_update_waits_for_a_control_plane_that_catches_up() -> None:
    groups, rollout = run(c2=MachineReport(phase=Phase.SKIPPED, health_problem="out of service"))
    assert not groups and rollout.state == RolloutState.UPDATING
    assert rollout.message == "waiting for c2 to become healthy: out of service"


def test_the_only_node_is_not_drained() -> None:
    seen = Observation({"c": "control-plane"}, {"c": replace(READY, needs_drain=True)})
    assert advance(ROLLOUT, seen).assignments == {"c": Assignment.ACTIVATE}


def test_credentials_are_renewed_only_when_all_control_planes_sign_with_the_new_keys() -> None:
    groups, rollout = run(
        becomes={"c1": Phase.STALE, "c2": Phase.STALE},
        **dict.fromkeys(WORKERS, MachineReport(phase=Phase.STALE)),
        rollout=ROLLOUT,
    )
    assert groups[2:] == ["c1", "c2", "c1", "c2", "w0", "w1 w2 w3", "w4 w5"] and rollout.state == RolloutState.FINISHED


def test_each_round_is_a_whole_update() -> None:
    first = replace(ROLLOUT, state=RolloutState.COMMITTING, rounds=["digest", "second"], keys_begun=2)
    second = advance(first, Observation(ROLES, dict.fromkeys(ROLES, DONE), now=2))
    assert second.summary == "round 2 of 2: starting the next step of the key rotation"
    assert (second.keys_begun, second.keys_finished) == (3, 2) and second.attempt_id != first.attempt_id
    groups, last = run(second)
    assert groups == run()[0] and last.keys_finished == 3


def test_a_paused_rollout_runs_for_all_machines_until_its_assignments_have_ended() -> None:
    paused = replace(ROLLOUT, state=RolloutState.PAUSED)
    busy = replace(paused, assignments={"w0": Assignment.ACTIVATE, "w1": Assignment.DRAIN})
    assert busy.for_machine("w1").assignments == {"w1": Assignment.DRAIN}
    assert busy.for_machine("c0").is_running and "c0" not in busy.for_machine("c0").assignments
    assert not paused.for_machine("c0").is_running


def test_a_rollback_waits_for_its_objects_first_but_not_for_ever() -> None:
    rollout = replace(ROLLOUT, is_rollback=True, restores_objects=True)
    seen = Observation(ROLES, dict.fromkeys(ROLES, READY), pending="a hook runs", elapsed=40)
    rollout = advance(rollout, seen)
    assert (rollout.message, rollout.assignments) == ("a hook runs", {})
    assert advance(advance(rollout, seen), seen).assignments == {"w0": Assignment.ACTIVATE}


def test_a_rollback_begins_with_the_servers_that_the_update_has_broken() -> None:
    broken = replace(READY, health_problem="ill")
    assert run(replace(ROLLOUT, is_rollback=True), c1=broken, c2=broken)[0][:3] == ["c1", "c2", "w0"]


@pytest.mark.parametrize(("failed", "expected"), [("c1", []), ("w0", ["e", "b", "c1", "c2"])])
def test_withdrawn_credentials_that_fail_do_not_stop_a_rollback(failed: str, expected: list[str]) -> None:
    reports = dict.fromkeys(ROLES, replace(READY, is_optional=True))
    reports[failed] = MachineReport(phase=Phase.FAILED, is_optional=True)
    groups, rollout = run(replace(ROLLOUT, is_rollback=True), becomes=None, **reports)
    assert groups == expected
    assert rollout.state == RolloutState.FINISHED and "keeps older credentials" in rollout.message


def test_a_dead_control_plane_does_not_hold_up_a_late_worker() -> None:
    reports = dict.fromkeys(ROLES, DONE) | {"c2": MachineReport(phase=Phase.LOST), "w0": READY}
    assert run(run()[1], becomes=None, **reports)[0] == ["w0"]


def test_a_late_machine_waits_for_a_running_hook() -> None:
    verifying = replace(ROLLOUT, state=RolloutState.VERIFYING)
    seen = Observation(ROLES, dict.fromkeys(ROLES, DONE) | {"w0": READY}, pending="Helm is running")
    assert advance(verifying, replace(seen, helm=HelmProgress(is_hook_running=True))).state == RolloutState.VERIFYING
    assert advance(verifying, seen).state == RolloutState.UPDATING


def estimates(**reports: MachineReport) -> list[str]:
    """Return the estimate at the start of each batch. Turns of servers and of the canary take ten times as long."""
    roles = dict.fromkeys(("c1", "c2", "c3"), "control-plane") | {f"w{number}": "worker" for number in range(80)}
    reports = dict.fromkeys(roles, READY) | reports
    rollout = replace(ROLLOUT, batch_percent=10)
    now = 0
    texts = []
    while rollout.state == RolloutState.UPDATING:
        seen = Observation(roles, reports, released=rollout.assigned(Assignment.RELEASE), now=now)
        rollout = Rollout.parse(json.loads(json.dumps(advance(rollout, seen).document())))
        if batch := rollout.assigned(Assignment.ACTIVATE):
            texts.append(rollout.message.partition("; ")[2].removesuffix(" left for the workers"))
            reports |= dict.fromkeys(batch, DONE)
            now += 60 if len(batch) > 1 else 600
    return texts


def test_only_completed_batches_of_workers_predict_the_time_left() -> None:
    """The average of all turns would give more than an hour when seven minutes are left."""
    assert estimates() == [""] * 5 + [f"about {minutes} min" for minutes in range(9, 0, -1)]


def test_there_is_no_estimate_while_turns_of_another_kind_remain() -> None:
    assert set(estimates(w79=replace(READY, restarts_nothing=True))) == {""}
