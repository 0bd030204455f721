"""The state that all actors share, and the simulation's own record of what the operators have confirmed."""

import random
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from nodebake.agent.controller.inventory_configmap import InventoryRecord
from nodebake.protocol.updates.generation import Generation
from nodebake.protocol.updates.generation_record import GenerationRecord
from nodebake.protocol.updates.rollout import TRANSITIONS, MachineReport, Phase, Rollout, RolloutState
from nodebake.protocol.updates.target import ClusterTarget

from .machine import Disk, Machine
from .media import Edition, Media

TICK_S = 10
TIMEOUT_S = 60
_OFFLINE_S = 25
_EDGES = {(state, following) for (state, _), following in TRANSITIONS.items()}


@dataclass
class Etcd:
    """The data that a backup has.

    Attributes:
        objects: The build whose Kubernetes objects and Helm releases are deployed.
        objects_sequence: ClusterTarget.sequence of the plan that has deployed them.
        confirmed: The last rollout that was not a mere offer.
        by_hand: Name of a control plane -> what it has got without a rollout.
    """

    objects: Edition
    target: ClusterTarget
    finished: Edition
    objects_sequence: int = 0
    rollout: Rollout | None = None
    confirmed: Rollout | None = None
    by_hand: dict[str, Generation] = field(default_factory=dict)
    cordoned: set[str] = field(default_factory=set)

    @property
    def record(self) -> InventoryRecord:
        return InventoryRecord(None, deployed=self.objects.inventory, sequence=self.objects_sequence)

    @property
    def generations(self) -> GenerationRecord:
        return GenerationRecord(None, self.target, self.finished.as_finished, self.by_hand)

    def store(self, record: GenerationRecord, editions: Iterable[Edition | None]) -> None:
        """Replace `generations`. If the record has another finished generation, that is among the editions."""
        assert record.target
        self.target = record.target
        self.by_hand = dict(record.installed_by_hand)
        candidates = filter(None, (self.finished, *editions))
        self.finished = next(edition for edition in candidates if edition.as_finished == record.finished)

    def copy(self) -> Etcd:
        return replace(self, by_hand=dict(self.by_hand), cordoned=set(self.cordoned))


@dataclass
class Expectations:
    """The state that the invariants expect. No decision reads it.

    Attributes:
        plans: The founders' build, and the build of each confirmed plan.
        proven: The builds that have finished and are not withdrawn.
        unstable: The finished builds whose workloads were crashing when a plan left them, and that a rollback can skip.
        is_restored: Whether etcd was restored since the last plan.
        may_force: The machines whose disruption budgets the operator has overridden.
        needs_clones: Whether the last plan has claims to save, and has not saved them yet.
    """

    plans: list[Edition]
    proven: list[Edition]
    unstable: list[Edition] = field(default_factory=list)
    is_restored: bool = False
    needs_clones: bool = False
    may_force: set[str] = field(default_factory=set)

    @property
    def wanted(self) -> Edition:
        return self.plans[-1]

    @property
    def newest(self) -> Edition:
        return max(self.plans, key=lambda build: build.number)

    @property
    def good(self) -> list[Edition]:
        """The builds to which a rollback may return."""
        return [build for build in self.proven if build is not self.newest and build not in self.unstable]

    def confirm(self, build: Edition, *, is_stable: bool) -> None:
        left = self.wanted
        is_next = left is self.newest and build.number > left.number
        if is_next and not is_stable and self.good and self.good[-1].kubernetes == left.kubernetes:
            self.unstable.append(left)
        self.plans.append(build)
        self.proven = [proven for proven in self.proven if proven.number <= build.number]
        self.is_restored = False


class Cluster:
    """A random cluster, just after its installation.

    Attributes:
        head: The newest generation, which a restore does not lower.
        entries: The bundles in the control planes' content store.
        crashing: Build -> whether its workloads crash at once. Otherwise they crash after its update has finished.
        evicted: Workload -> when its pod was evicted, until the pod is back.
        written: Each rollout that etcd has had.
        situations: What the history has reached, including the states of its rollouts.
        log: The history, for the reader of a failure.
    """

    def __init__(self, seed: int) -> None:
        self.random = chance = random.Random(seed)  # noqa: S311 - a history must be repeatable
        roles = ["control-plane"] * chance.choice((1, 3)) + ["worker"] * chance.randrange(5)
        roles += chance.choice(([], [], ["etcd"], ["load-balancer"]))
        self.roles = {f"{role}-{number}": role for number, role in enumerate(roles)}
        self.media = Media(chance, self.roles)
        self.head = founders = self.media.builds[0]
        self.etcd_id = "first"
        target = ClusterTarget.first(founders.as_build._replace(bundle="")).found_in(self.etcd_id)
        self.machines: dict[str, Machine] = {}
        for name, role in self.roles.items():
            disk = Disk(founders, founders, founders, founders.os if chance.random() < 0.8 else "", target=target)
            self.machines[name] = Machine(name, role, chance.choice("ab"), founders, disk)
        self.servers = [machine for machine in self.machines.values() if machine.role != "worker"]
        self.planes = [machine for machine in self.servers if machine.role == "control-plane"]
        self.etcd = Etcd(founders, target, founders)
        self.expected = Expectations([founders], [founders])
        self.entries: dict[str, Edition] = {}
        self.evicted: dict[str, float] = {}
        self.crashing: dict[Edition, bool] = {}
        if seed % 10 in (1, 8):  # the other seeds keep the histories for which tests have chosen them
            self.crashing = {build: chance.random() < 0.5 for build in self.media.builds[1:] if chance.random() < 0.6}
        self.are_pods_stuck = False
        self.are_objects_refused = False
        self.now = self.written_at = 1.0
        self.written: list[Rollout] = []
        self.situations: set[str] = set()
        self.log = [f"builds: {self.media.builds}"]
        self._inputs: dict[str, object] = {}

    @property
    def is_stable(self) -> bool:
        return self.etcd.objects not in self.crashing

    @property
    def has_majority(self) -> bool:
        return 2 * sum(plane.is_on for plane in self.planes) > len(self.planes)

    @property
    def serving(self) -> list[Machine]:
        """The control planes whose API server answers."""
        planes = self.planes if self.has_majority else []
        return [plane for plane in planes if plane.is_on and not (plane.problem or plane.disk.is_new)]

    def is_news(self, actor: str, *inputs: object) -> bool:
        """Return whether an actor has other inputs than last time. Repeating its decisions would only take time."""
        has_changed = self._inputs.get(actor) != inputs
        self._inputs[actor] = inputs
        return has_changed

    def note(self, situation: str, details: object = "") -> None:
        self.situations.add(situation)
        self.log.append(f"{self.now:.0f} s: {situation} {details}")

    def raise_head(self, edition: Edition) -> None:
        if edition.number > self.head.number:
            self.head = edition

    def reports(self, rollout: Rollout) -> dict[str, MachineReport]:
        """Return the reports as the content service passes them on."""
        reports = {}
        attempt_id = rollout.attempt_id
        for name, machine in self.machines.items():
            overdue = self.now - machine.reported_at - _OFFLINE_S
            if overdue > 0:
                reports[name] = MachineReport(phase=Phase.LOST if overdue > rollout.longest_silence else Phase.OFFLINE)
            else:
                reports[name] = machine.report if machine.report.attempt_id == attempt_id else MachineReport()
        return reports

    def change(self, before: Rollout, after: Rollout) -> None:
        """Store the next state of a rollout."""
        assert before.state == after.state or (before.state, after.state) in _EDGES, "a transition is not in the table"
        if after != self.etcd.rollout:
            self.write(after)

    def write(self, rollout: Rollout) -> None:
        stored = self.etcd.rollout
        if stored is None or stored.state != rollout.state:
            self.note(rollout.state, f"{rollout.title}: {rollout.summary}")
        if rollout.state in (RolloutState.OFFERED, RolloutState.FINISHED):
            self.evicted = {}
        self.etcd.rollout = replace(rollout, sequence=len(self.written) + 1)
        if rollout.state != RolloutState.OFFERED:
            self.etcd.confirmed = self.etcd.rollout
        self.written.append(self.etcd.rollout)
        self.written_at = self.now
