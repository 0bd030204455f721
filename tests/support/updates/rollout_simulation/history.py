"""Let time pass, and disturb the cluster with faults, an attacker, and commands at any moment."""

from collections.abc import Callable
from contextlib import suppress

from nodebake.agent.content.index import OFFERED
from nodebake.agent.update.coordinator import transitions
from nodebake.protocol.errors import AgentError
from nodebake.protocol.updates.rollout import Phase, Rollout

from . import commands, coordinator, follower, invariants
from .cluster import TICK_S, Cluster
from .commands import Plan
from .machine import Machine
from .media import Edition

_MAX_TICKS = 600


def tick(cluster: Cluster, seconds: float = TICK_S) -> None:
    cluster.now += seconds
    _synchronize(cluster)
    for machine in cluster.machines.values():
        if machine.is_on:
            follower.reconcile(cluster, machine)
    if not cluster.are_pods_stuck:
        cluster.evicted = {name: time for name, time in cluster.evicted.items() if cluster.now - time < 4 * TICK_S}
    if cluster.serving:
        coordinator.deploy(cluster)
        for _ in range(3):
            if not coordinator.lead(cluster):
                break
        _synchronize(cluster)
    cluster.written_at = cluster.now


def settle(cluster: Cluster) -> None:
    """Wait until nothing changes any more. Every rollout ends, even if nobody repairs anything."""
    quiet_ticks = 0
    for _ in range(_MAX_TICKS):
        rollout = cluster.etcd.rollout
        is_long_wait = rollout is not None and rollout.waited > rollout.timeout and not _are_machines_busy(cluster)
        tick(cluster, 1000 if is_long_wait else TICK_S)
        rollout = cluster.etcd.rollout
        is_busy = _are_machines_busy(cluster) or (rollout and rollout.is_active and cluster.serving)
        quiet_ticks = 0 if is_busy else quiet_ticks + 1
        if quiet_ticks > 2:
            assert not (cluster.serving and cluster.etcd.cordoned), "a Node stays cordoned"
            return
    raise AssertionError(f"the rollout does not end: {cluster.etcd.rollout}")


def repair(cluster: Cluster) -> None:
    """End all faults of the hardware and of the workloads."""
    cluster.note("repair")
    cluster.crashing = {}
    cluster.are_pods_stuck = False
    cluster.are_objects_refused = False
    for machine in cluster.machines.values():
        machine.is_on = True
        machine.is_healthy = True
        machine.is_incompatible = False
        machine.has_budget = False


def _synchronize(cluster: Cluster) -> None:
    if cluster.has_majority:
        follower.synchronize(cluster)
        invariants.check_target(cluster)


def _are_machines_busy(cluster: Cluster) -> bool:
    may_prepare = cluster.etcd.rollout is not None and cluster.has_majority
    return any(
        machine.remaining_ticks or (may_prepare and machine.report.phase == Phase.PREPARING)
        for machine in cluster.machines.values()
        if machine.is_on
    )


class History:
    """Random events. Each history leaves out some kinds, so that the other kinds meet more often."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._random = cluster.random
        self._plans: list[Plan] = []
        self._backup = cluster.etcd.copy()

    def run(self) -> None:
        cluster = self._cluster
        optional: dict[Callable[[], object], int] = {
            self._switch_power: 5,
            self._break_something: 4,
            self._control: 6,
            self._roll_back: 5,
            lambda: self._ask(commands.reapply(cluster, self._absent())): 2,
            lambda: self._ask(commands.reboot(cluster, self._absent())): 1,
            self._back_up_or_restore: 3,
            self._reinstall: 4,
            self._change_by_hand: 2,
            self._apply_to_control_planes: 1,
            lambda: invariants.check_replay(cluster, self._any_machine()): 1,
            lambda: cluster.serving and coordinator.lead(cluster, is_killed=True): 1,
            lambda: repair(cluster): 2,
        }
        weights = {event: weight for event, weight in optional.items() if self._random.random() < 0.7}
        weights[self._update] = 6
        events = self._random.choices(list(weights), list(weights.values()), k=self._random.randrange(3, 20))
        for event in (self._update, *events):
            try:
                event()
            except AgentError as error:
                cluster.note("refused command", error)
            for _ in range(self._random.choice((1, 2, 3, 6))):
                tick(cluster)
                self._answer()
            if self._random.random() < (0.03 if self._plans else 0.3):
                settle(cluster)
        settle(cluster)

    def _any_machine(self) -> Machine:
        return self._random.choice(list(self._cluster.machines.values()))

    def _absent(self) -> list[str]:
        return [server.name for server in self._cluster.servers if not server.is_on and self._random.random() < 0.8]

    def _ask(self, plan: Plan) -> None:
        if self._plans:
            self._cluster.note("concurrent plans")
        self._plans.append(plan)

    def _answer(self) -> None:
        """Let the operators who have read their plan confirm or decline it."""
        for plan in list(self._plans) if self._cluster.serving else ():
            try:
                if not plan.show() or self._random.random() < 0.3:
                    continue
                if self._random.random() < 0.8:
                    plan.confirm()
                else:
                    self._cluster.note("declined plan")
            except AgentError as error:
                self._cluster.note("refused plan", error)
            plan.withdraw()
            self._plans.remove(plan)
            _synchronize(self._cluster)

    def _update(self) -> None:
        cluster = self._cluster
        bundles = cluster.media.builds[1:]
        later = [bundle for bundle in bundles if bundle.number > cluster.expected.newest.number]
        bundle = later[0] if later and self._random.random() < 0.7 else self._random.choice(bundles)
        self._ask(commands.update(cluster, bundle, self._absent()))

    def _roll_back(self) -> None:
        cluster = self._cluster
        if cluster.etcd.rollout and cluster.etcd.rollout.is_running:
            with suppress(AgentError):
                commands.control(cluster, transitions.pause)
            settle(cluster)
        self._ask(commands.roll_back(cluster, self._absent()))

    def _control(self) -> None:
        def force(rollout: Rollout) -> Rollout:
            self._cluster.expected.may_force |= set(rollout.blocked_drains)
            return transitions.resume(rollout, force=True)

        changes: list[Callable[[Rollout], Rollout]] = [transitions.pause, transitions.abort, transitions.resume, force]
        before = self._cluster.etcd.confirmed
        commands.control(self._cluster, self._random.choice(changes))
        after = self._cluster.etcd.confirmed
        if before and after and before.is_rollback and before.is_running and before.state != after.state:
            self._cluster.note("interrupted rollback")

    def _switch_power(self) -> None:
        machine = self._any_machine()
        machine.is_on = not machine.is_on
        self._cluster.note("power on" if machine.is_on else "power off", machine.name)

    def _break_something(self) -> None:
        machine = self._any_machine()
        fault = self._random.choice(
            ("is_healthy", "is_incompatible", "has_budget", "are_pods_stuck", "are_objects_refused")
        )
        subject = machine if hasattr(machine, fault) else self._cluster
        setattr(subject, fault, not getattr(subject, fault))
        self._cluster.note("fault", f"{machine.name}: {fault}={getattr(subject, fault)}")

    def _back_up_or_restore(self) -> None:
        if self._random.random() < 0.5:
            self._cluster.note("backup")
            self._backup = self._cluster.etcd.copy()
        else:
            commands.restore(self._cluster, self._backup)

    def _usable_build(self) -> Edition:
        """Return a build with which a machine can reach the cluster. Broken software comes with a plan first."""
        cluster = self._cluster
        keys = min(plane.disk.credentials.manifest.keys.number for plane in cluster.planes)
        builds = [build for build in cluster.media.builds if not build.is_broken or build in cluster.expected.plans]
        builds = [build for build in builds if build.change != "broken network" and build.manifest.keys.number <= keys]
        return self._random.choice(builds)

    def _reinstall(self) -> None:
        machine = self._any_machine()
        if any(plane is not machine for plane in self._cluster.serving):
            commands.reinstall(self._cluster, machine, self._usable_build())

    def _change_by_hand(self) -> None:
        machine = self._any_machine()
        if not machine.is_on or machine.remaining_ticks:
            return
        if self._random.random() < 0.5:
            commands.roll_back_by_hand(self._cluster, machine)
        else:
            commands.apply(self._cluster, machine, self._usable_build())

    def _apply_to_control_planes(self) -> None:
        cluster = self._cluster
        build = max(self._usable_build(), self._usable_build(), key=lambda build: build.number)
        for plane in cluster.planes:
            if plane.is_on and not plane.remaining_ticks:
                commands.apply(cluster, plane, build)
        if build.number > 1 and self._random.random() < 0.3:
            cluster.entries[OFFERED] = build  # it has come as a bundle
        tick(cluster)
        self._ask(commands.reapply(cluster, self._absent()))
