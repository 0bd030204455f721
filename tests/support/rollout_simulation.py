"""A deterministic simulation of rollouts. A seed chooses a cluster, an update, and a history of faults and commands.

Every decision comes from the agent's own functions, in scheduler.py, transitions.py and assessment.py. The simulation
replaces only their surroundings: disks, the network, the API server, and time. It checks the invariants at each step.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Literal

from nodebake.agent.update.coordinator import scheduler, transitions
from nodebake.agent.update.machine import assessment
from nodebake.agent.update.machine.activation import Action, Activation, ActivationPhase
from nodebake.agent.update.machine.assessment import LocalState
from nodebake.protocol import versions
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.generation import Generation, Lineage
from nodebake.protocol.restarts import Impact
from nodebake.protocol.rollout import (
    TRANSITIONS,
    Assignment,
    MachineReport,
    Phase,
    Rollout,
    RolloutState,
    WaitingFor,
)
from nodebake.protocol.rotation import CA, Keys, RotationStep
from nodebake.protocol.update_round import OsTarget, Target, UpdateRound

TICK_S = 10
TIMEOUT_S = 60
OFFLINE_S = 25
OLD = {"kubernetes": "v1.36.1", "etcd": "v3.6.5", "runc": "v1.5.1"}
UPDATES = {
    "objects": OLD,
    "settings": OLD,
    "keys": OLD,
    "runc": {**OLD, "runc": "v1.5.2"},
    "minor": {**OLD, "kubernetes": "v1.37.0"},
}
_EDGES = {(state, following) for (state, _), following in TRANSITIONS.items()}
_MAX_TICKS = 1200
Restarts = Literal["os", "reboot"] | None  # the update also has a new operating system, or is `nodebake reboot`


@dataclass
class SimulatedMachine:
    """One machine.

    Attributes:
        disk: What survives a reboot, apart from `highest_sequence`.
        is_incompatible: Whether the update fails on this machine.
        has_budget: Whether a disruption budget refuses the eviction of the machine's pod.
        remaining_ticks: Time until the running activation ends.
        reboots: Rollout.started for each restart that has succeeded.
    """

    disk: LocalState
    zone: str
    highest_sequence: int = 0
    is_on: bool = True
    is_healthy: bool = True
    is_incompatible: bool = False
    is_cordoned: bool = False
    has_pod: bool = True
    has_budget: bool = False
    remaining_ticks: int = 0
    report: MachineReport = field(default_factory=MachineReport)
    reported_at: float = 0
    reboots: list[float] = field(default_factory=list)


def _is_restarting(machine: SimulatedMachine) -> bool:
    last = machine.disk.last
    return last.is_running and (bool(last.os_version) or last.action == Action.REBOOT)


class Simulation:
    """One history. run() raises AssertionError if an invariant is violated.

    Attributes:
        states: All states that the stored rollout has had.
    """

    def __init__(self, seed: int, restarts: Restarts = None) -> None:
        self._restarts = restarts
        self.states: set[RolloutState] = set()
        self._random = random.Random(seed)  # noqa: S311 - a history must be repeatable
        self._kind = self._random.choice(list(UPDATES)) if restarts != "reboot" else "settings"
        roles = ["control-plane"] * self._random.choice((1, 3)) + ["worker"] * self._random.randrange(6)
        roles += self._random.choice(([], [], ["etcd"], ["load-balancer"]))
        self._roles = {f"{role}-{number}": role for number, role in enumerate(roles)}
        self._machines = {name: self._new_machine(name) for name in self._roles}
        self._zones = {name: machine.zone for name, machine in self._machines.items()}
        steps = list(RotationStep) if self._kind == "keys" else [RotationStep.RETIRE]
        self._manifests = {step.value: self._manifest(step) for step in steps}
        self._now = 1.0
        self._written_at = self._now
        self._history: list[Rollout] = []
        self._backup: tuple[Rollout, set[str]] | None = None  # with the cordoned Nodes
        self._evicted: dict[str, float] = {}  # workload -> when its pod was evicted, until the pod is back
        self._are_pods_stuck = False
        self._are_objects_refused = False
        self._may_force: set[str] = set()
        self._offer()

    @property
    def _rollout(self) -> Rollout:
        return self._history[-1]

    def run(self) -> None:
        for _ in range(self._random.randrange(5, 35)):
            if self._random.random() < 0.45:
                self._disturb()
            self._tick()
        self._settle()  # every rollout ends, even if nobody repairs anything
        self._repair()
        if self._restarts:
            self._settle()  # the operator waits for machines that are starting
        if self._rollout.state == RolloutState.PAUSED:
            self._store(transitions.resume(self._rollout))
        elif self._rollout.state != RolloutState.FINISHED:
            self._offer()
        self._settle()
        assert self._rollout.state == RolloutState.FINISHED, self._rollout
        for machine in self._machines.values():
            disk = machine.disk
            if self._restarts == "reboot":
                assert len(machine.reboots) == len(set(machine.reboots)), "a machine restarts twice for one order"
                assert self._rollout.started in machine.reboots or disk.role == "worker", machine
            else:
                assert (disk.digest, disk.is_emulating) == (RotationStep.RETIRE, False), machine
                assert disk.os_version in ("", "new"), machine

    def _new_machine(self, name: str) -> SimulatedMachine:
        role = self._roles[name]
        has_kubelet = role in ("control-plane", "worker")
        disk = LocalState(name, role, "old", 0, "old", OLD, False, has_kubelet, Activation())
        if self._restarts == "os":
            disk = replace(disk, os_version=self._random.choice(("old", "old", "old", "")))
            if role == "worker" and self._kind == "objects":  # only its operating system changes
                disk = replace(disk, digest=RotationStep.RETIRE)
        return SimulatedMachine(disk, self._random.choice("ab"))

    def _manifest(self, step: RotationStep) -> UpdateRound:
        keys = Keys(["rotation"], [CA], step) if self._kind == "keys" else Keys()
        targets = {name: Target(role, node_files=step.value) for name, role in self._roles.items()}
        return UpdateRound(
            lineage=Lineage(Generation(2, "digest")),
            versions=UPDATES[self._kind],
            keys=keys,
            machines=targets,
            operating_systems={"": OsTarget("new", ())},
        )

    # ---- time

    def _tick(self, seconds: float = TICK_S) -> None:
        self._now += seconds
        for machine in self._machines.values():
            if machine.is_on:
                self._continue_activation(machine)
            if machine.is_on and not _is_restarting(machine):
                self._follow(machine, self._rollout)
        if not self._are_pods_stuck:
            self._evicted = {name: time for name, time in self._evicted.items() if self._now - time < 4 * TICK_S}
        for _ in range(3):
            before = self._rollout
            self._lead()
            if (self._rollout.state, self._rollout.assignments) == (before.state, before.assignments):
                break
        is_prepared = all(report.phase != Phase.PREPARING for report in self._reports().values())
        if self._rollout.state == RolloutState.OFFERED and is_prepared:
            self._store(transitions.start(self._rollout, self._manifests[self._rollout.manifest].keys.number))

    def _settle(self) -> None:
        quiet_ticks = 0
        for _ in range(_MAX_TICKS):
            is_long_wait = self._rollout.deadline > 1000 and self._rollout.waited > TIMEOUT_S
            is_starting = any(machine.is_on and _is_restarting(machine) for machine in self._machines.values())
            self._tick(1000 if is_long_wait and not is_starting else TICK_S)
            is_busy = self._rollout.is_active or is_starting or self._is_late_machine_preparing()
            quiet_ticks = 0 if is_busy else quiet_ticks + 1
            if quiet_ticks > 3:
                assert not any(machine.is_cordoned for machine in self._machines.values()), "a Node stays cordoned"
                return
        raise AssertionError(f"the rollout does not end: {self._rollout}")

    def _is_late_machine_preparing(self) -> bool:
        """Return whether a finished rollout is about to continue. A preparation takes a random time."""
        is_preparing = any(report.phase == Phase.PREPARING for report in self._reports().values())
        return self._rollout.state == RolloutState.FINISHED and is_preparing

    # ---- the operator, faults, and an attacker

    def _disturb(self) -> None:
        machine = self._random.choice(list(self._machines.values()))
        switch = self._random.choice(("is_on", "is_on", "is_healthy", "is_incompatible", "has_budget"))
        events: list[Callable[[], object]] = [
            lambda: setattr(machine, switch, not getattr(machine, switch)),
            lambda: setattr(self, "_are_pods_stuck", not self._are_pods_stuck),
            lambda: setattr(self, "_are_objects_refused", not self._are_objects_refused),
            lambda: self._store(transitions.pause(self._rollout)),
            lambda: self._store(transitions.resume(self._rollout)),
            self._force,
            lambda: self._store(transitions.roll_back(self._rollout, self._reports().values())),
            lambda: self._store(transitions.abort(self._rollout)),
            self._offer,
            self._back_up_or_restore,
            lambda: self._replay(machine),
            lambda: self._lead(is_killed=True),
            self._repair,
        ]
        [event] = self._random.choices(events, weights=(8, 1, 1, 1, 4, 3, 3, 1, 2, 2, 3, 2, 1))
        with suppress(UpdateError):  # the command was typed at the wrong moment
            event()

    def _repair(self) -> None:
        self._are_pods_stuck = False
        self._are_objects_refused = False
        for machine in self._machines.values():
            machine.is_on = True
            machine.is_healthy = True
            machine.is_incompatible = False
            machine.has_budget = False

    def _offer(self) -> None:
        if self._history and self._rollout.is_running:
            return
        self._now += 1
        digests = list(self._manifests)
        begun = [digests.index(rollout.manifest) for rollout in self._history if rollout.is_started]
        rounds = tuple(digests[max(begun, default=0) :])
        percent = self._random.choice((10, 50, 100))
        self._evicted = {}
        offer = Rollout(rounds[0], 2, self._now, percent, TIMEOUT_S, canary_time=20, rounds=rounds)
        self._append(replace(offer, is_reboot=self._restarts == "reboot"))

    def _force(self) -> None:
        forced = transitions.resume(self._rollout, force=True)
        self._may_force |= set(self._rollout.blocked_drains)
        self._store(forced)

    def _back_up_or_restore(self) -> None:
        if self._backup is None:
            self._backup = self._rollout, {name for name, machine in self._machines.items() if machine.is_cordoned}
            return
        restored, cordoned = self._backup
        for name, machine in self._machines.items():
            machine.is_cordoned = name in cordoned
        checked = transitions.reject_if_outdated(restored, self._rollout.sequence)
        if restored is not self._rollout:
            assert checked.state == RolloutState.ABORTED, "a restored rollout goes on"
            self._append(checked)

    def _replay(self, machine: SimulatedMachine) -> None:
        """Send a machine an order to roll back or to restart that the machine knows to be outdated."""
        name = machine.disk.name
        orders = [
            rollout
            for rollout in self._history
            if (rollout.is_rollback or rollout.is_reboot)
            and name in rollout.assignments
            and rollout.sequence < machine.highest_sequence
        ]
        for order in orders:
            action = assessment.next_action(order, name, Phase.READY, machine.highest_sequence)
            assert action is None, "an old order to roll back or to restart runs"

    # ---- the machines

    def _follow(self, machine: SimulatedMachine, stored: Rollout) -> None:
        disk = machine.disk
        rollout = stored.for_machine(disk.name) if disk.name in stored.assignments else stored
        manifest = self._manifests[rollout.manifest]
        machine.highest_sequence = max(machine.highest_sequence, rollout.sequence)
        report = (
            assessment.assess_reboot(rollout, disk) if rollout.is_reboot else assessment.assess(rollout, manifest, disk)
        )
        if report.phase == Phase.PREPARING and self._random.random() < 0.7:
            needs_drain = versions.needs_drain(disk.role, disk.components, manifest.versions)
            impact = Impact([] if self._kind == "objects" else ["kubelet"], needs_drain=needs_drain)
            report = assessment.prepared(manifest, disk, impact)
        elif report.phase == Phase.PREPARING and machine.report.attempt_id == rollout.attempt_id:
            report = machine.report if machine.report.phase == Phase.READY else report
        action = assessment.next_action(rollout, disk.name, report.phase, machine.highest_sequence)
        if action is not None:
            self._check_activation(machine, report, action)
            if action == Action.REBOOT:
                planned = assessment.plan_reboot(rollout, disk)
            else:
                planned = assessment.plan_activation(action, rollout, manifest, disk, report)
            planned = replace(planned, phase=ActivationPhase.APPLYING, initial_node_files_digest=disk.digest)
            machine.disk = replace(disk, last=planned)
            machine.remaining_ticks = self._random.randrange(
                1, 12 if report.needs_reboot else 3
            )  # longer than the timeout
            report = MachineReport(phase=Phase.ACTIVATING)
        problem = "" if machine.is_healthy or disk.role == "worker" else "a service has failed"
        machine.report = replace(report, attempt_id=rollout.attempt_id, health_problem=problem)
        machine.reported_at = self._now

    def _continue_activation(self, machine: SimulatedMachine) -> None:
        last = machine.disk.last
        machine.remaining_ticks -= 1
        if not last.is_running or machine.remaining_ticks > 0:
            return
        if machine.is_incompatible:
            failed = replace(last, phase=ActivationPhase.FAILED, reason="not healthy")
            machine.disk = replace(machine.disk, last=failed, installed_at=self._now)
            return
        disk = replace(machine.disk, last=replace(last, phase=ActivationPhase.DONE))
        disk = replace(disk, os_version=last.os_version or disk.os_version)
        if last.action == Action.REBOOT:
            machine.reboots.append(last.rebooted_for)
        elif last.action == Action.UPDATE and not last.keeps_files:
            is_minor = versions.distance(disk.components["kubernetes"], last.target_versions["kubernetes"]) > 0
            disk = replace(
                disk,
                digest=last.target_node_files_digest,
                installed_at=self._now,
                version="old" if self._kind in ("objects", "keys") else "new",
                components=last.target_versions,
                is_emulating=is_minor and disk.role == "control-plane",
            )
        elif last.action == Action.ROLLBACK and not last.keeps_files:
            disk = replace(
                disk, digest="old", installed_at=self._now, version="old", components=OLD, is_emulating=False
            )
        elif last.action == Action.FINALIZE:
            disk = replace(disk, is_emulating=False)
        machine.disk = disk

    def _check_activation(self, machine: SimulatedMachine, report: MachineReport, action: Action) -> None:
        disk = machine.disk
        if scheduler.is_drained(report, self._roles):
            assert machine.is_cordoned and not machine.has_pod, "a machine is changed before it is drained"
        if disk.role != "worker" and not report.restarts_nothing:
            restarting = [other for other in self._servers() if other.disk.last.is_running]
            assert all(other.disk.last.restarts_nothing for other in restarting), "two servers restart at the same time"
        if action == Action.ROLLBACK and self._kind == "minor" and disk.role == "control-plane":
            assert disk.is_emulating, "a control plane is rolled back after it has stored new data"

    def _servers(self) -> list[SimulatedMachine]:
        return [machine for machine in self._machines.values() if machine.disk.role != "worker"]

    # ---- the coordinator

    def _reports(self) -> dict[str, MachineReport]:
        reports = {}
        attempt_id = self._rollout.attempt_id
        for name, machine in self._machines.items():
            overdue = self._now - machine.reported_at - OFFLINE_S
            if overdue > 0:
                reports[name] = MachineReport(
                    phase=Phase.LOST if overdue > self._rollout.longest_silence else Phase.OFFLINE
                )
            else:
                reports[name] = machine.report if machine.report.attempt_id == attempt_id else MachineReport()
        return reports

    def _lead(self, *, is_killed: bool = False) -> None:
        """Take one step. A leader that is killed has changed Nodes, but has not stored the result."""
        rollout = self._rollout
        released = rollout.assigned(Assignment.RELEASE)
        for name in released:
            self._machines[name].is_cordoned = False
            self._machines[name].has_pod = True
        draining = rollout.assigned(Assignment.DRAIN)
        reports = self._reports()
        seen = scheduler.Observation(
            roles=self._roles,
            reports=reports,
            zones=self._zones,
            drains={name: self._drain(name) for name in draining},
            released=released,
            new_workloads=dict.fromkeys(draining, 1),
            recovered=rollout.workloads.keys() - self._evicted.keys(),
            pending=self._pending(reports),
            elapsed=self._now - self._written_at,
            now=self._now,
        )
        if is_killed:
            self._written_at = self._now
            return
        result = scheduler.advance(rollout, seen)
        self._check_step(rollout, result, reports)
        self._store(result)

    def _pending(self, reports: dict[str, MachineReport]) -> str:
        if self._rollout.state != RolloutState.VERIFYING:
            return ""
        if self._kind == "keys" and any(report.phase != Phase.DONE for report in reports.values()):
            return "a Node lacks the new keys"
        return "an object is refused" if self._are_objects_refused else ""

    def _drain(self, name: str) -> str:
        machine = self._machines[name]
        rollout = self._rollout
        machine.is_cordoned = True
        if name not in rollout.workloads:
            return "recording the workloads"
        if machine.has_pod and machine.has_budget:
            if not (rollout.is_forced and name in rollout.blocked_drains):
                return "cannot evict the pod"
            assert name in self._may_force, "a disruption budget is overridden without the operator's word"
        if machine.has_pod:
            machine.has_pod = False
            self._evicted[name] = self._now
        return ""

    def _check_step(self, before: Rollout, after: Rollout, reports: dict[str, MachineReport]) -> None:
        assert after.message
        if after.is_active:
            assert after.waited <= after.deadline, "a wait has passed its deadline"
            is_waiting = after.waited > 0
            assert not is_waiting or after.waiting_for != WaitingFor.NOTHING, "a wait has no name"
        assert after.is_rollback == before.is_rollback, "the coordinator has changed the direction"
        if after.warning != before.warning or (before.workloads and not after.workloads and after.warning):
            self._evicted = {}  # the deadline has passed
        batch = [name for name in after.assignments if name not in before.assignments]
        is_finalizing = any(after.assignments[name] == Assignment.FINALIZE for name in batch)
        is_committing = after.state == RolloutState.COMMITTING and before.state != after.state
        is_worker_batch = bool(batch) and self._roles[batch[0]] == "worker"
        if is_finalizing or is_committing or (is_worker_batch and not after.is_rollback and not after.is_reboot):
            assert all(server.disk.digest == after.manifest for server in self._servers()), "a server is left behind"
        if is_finalizing or is_committing:
            phases = {report.phase for name, report in reports.items() if self._roles[name] == "worker"}
            assert Phase.READY not in phases, "an irreversible step comes before a worker"
        if is_committing:
            assert not self._are_objects_refused, "the rollout commits without its objects"
        if is_worker_batch:
            assert len({self._zones[name] for name in batch}) == 1, "a batch has several zones"
            is_restarting = not reports[batch[0]].restarts_nothing
            assert before.canary or not is_restarting or len(batch) == 1, "a batch comes before the canary"
        if any(after.assignments[name] == Assignment.DRAIN for name in batch):
            assert not self._evicted, "a batch is drained before the evicted workloads are back"

    def _store(self, rollout: Rollout) -> None:
        assert rollout.state == self._rollout.state or (self._rollout.state, rollout.state) in _EDGES
        if rollout.state in (RolloutState.FINISHED, RolloutState.ROLLED_BACK):
            self._evicted = {}
        if rollout != self._rollout:
            self._append(rollout)
        self._written_at = self._now

    def _append(self, rollout: Rollout) -> None:
        self._history.append(replace(rollout, sequence=len(self._history) + 1))
        self.states.add(rollout.state)
        self._written_at = self._now
