"""A deterministic simulation of etcd machines, which runs the agent's real decision functions.

Only etcd itself is a model: a write is acknowledged when a majority of connected voters has it. A member decides from
answers that may be outdated when it acts. A broken invariant raises AssertionError.

The model assumes that etcd notices a member which has forgotten writes. Real etcd only does so while its leader lives.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import count

from nodebake.agent.etcd.client import EtcdError
from nodebake.agent.etcd.member import recovery
from nodebake.agent.etcd.member.decide import (
    Enrol,
    KeepRunning,
    Promote,
    Remove,
    Search,
    SetAside,
    Start,
    Step,
    StoreRecord,
    Wait,
    decide,
)
from nodebake.agent.etcd.member.recovery import Candidate, CandidateKind, RecoveryPlan
from nodebake.agent.etcd.member.state import (
    Answer,
    ListedMember,
    MemberRecord,
    MemberState,
    Quorum,
    answering,
    member_id,
)

_EVENTS = 60
_ROUNDS = 60  # a connected cluster must come to rest in so many steps of each machine


@dataclass(eq=False)
class Raft:
    """One etcd cluster. log: its acknowledged writes; stored: member ID -> length of the log that it has confirmed"""

    id: str
    members: dict[str, ListedMember]
    log: list[int] = field(default_factory=list)
    first_revision: int = 2
    left_behind: frozenset[int] = frozenset()  # writes of the cluster from whose data this cluster began
    stored: dict[int, int] = field(default_factory=dict)
    retired: dict[str, int] = field(default_factory=dict)


@dataclass
class Folder:
    """A data folder or a backup. length: how much of its cluster's log it has"""

    record: MemberRecord
    raft: Raft | None = None
    length: int = 0
    is_damaged: bool = False

    @property
    def revision(self) -> int:
        return self.raft.first_revision + self.length if self.raft else 0

    @property
    def writes(self) -> list[int]:
        return self.raft.log[: self.length] if self.raft else []


@dataclass(eq=False)
class Machine:
    """side: its part of the network; pending: a decision that is not carried out yet, and the record that it is from"""

    name: str
    url: str
    generation: int
    folder: Folder
    is_on: bool = True
    is_running: bool = False
    side: int = 0
    is_late: bool = False
    remembered: str = ""
    archive: dict[str, Folder] = field(default_factory=dict)  # backups, and data that was set aside
    snapshot: Folder | None = None
    unmounted: Folder | None = None
    pending: tuple[MemberRecord, Step] | None = None
    last_step: Step | None = None
    plan: RecoveryPlan | None = None
    ending: dict[str, bool] = field(default_factory=dict)


class World:
    """Machines, their disks and ISOs, a network, a client that writes, and an operator with poor timing."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)  # noqa: S311
        self.numbers = count(1)
        first, size = self.random.choice(((1, 1), (1, 3), (1, 3), (3, 3), (3, 3), (3, 5)))
        urls = {f"m{index}": f"https://10.0.0.{index}:2380" for index in range(size)}
        self.rosters = {1: dict(list(urls.items())[:first]), 2: urls}
        self.machines = {
            url: Machine(name, url, 1 if name in self.rosters[1] else 2, self.new_folder())
            for name, url in urls.items()
        }
        self.rafts: dict[str, Raft] = {}
        self.acknowledged: set[int] = set()
        self.given_up: set[int] = set()  # writes whose loss an operator has confirmed
        self.destroyed: set[int] = set()  # writes that a fault has taken from the last member that could read them
        self.named: dict[str, int] = {}  # cluster ID -> highest revision that an operator has given up
        self.recoveries = 0

    def run(self) -> None:
        """Run one history. Afterwards, the operator's recommended commands must lead to one healthy cluster."""
        if self.random.random() < 0.8:
            self.settle()
        events = {
            self.let_time_pass: 30,
            self.step_one_machine: 20,
            self.write: 20,
            self.switch: 8,
            self.partition: 5,
            self.reinstall: 3,
            self.unmount: 2,
            self.unmount_the_others: 0.5,
            self.snapshot: 3,
            self.damage: 1,
            self.jump_clock: 1,
            self.back_up: 2,
            self.retire: 0.5,
            self.type_a_command: 3,
            self.recover_while_cut_off: 0.5,
        }
        for event in self.random.choices(list(events), list(events.values()), k=_EVENTS):
            event(self.random.choice(list(self.machines.values())))
        for _ in range(3):
            if self.settle():
                break
            self.follow_the_recommendation()
        else:
            raise AssertionError("the recommended commands do not lead to one healthy cluster")
        [raft] = self.serving()
        assert self.acknowledged - self.given_up - self.destroyed <= set(raft.log), "an acknowledged write is lost"

    # ---- etcd

    def new_folder(self, contacts: Sequence[str] = ()) -> Folder:
        return Folder(MemberRecord(str(next(self.numbers)), contacts=tuple(contacts)))

    def connected(self, machine: Machine) -> list[Machine]:
        """Return the running members of a machine's cluster that it can reach, if their voters are a majority."""
        raft = machine.folder.raft
        if not machine.is_running or raft is None:
            return []
        group = [
            other
            for other in self.machines.values()
            if other.is_running and other.side == machine.side and other.folder.raft is raft and self.listed(other)
        ]
        votes = sum(not raft.members[other.url].is_learner for other in group)
        voters = sum(not member.is_learner for member in raft.members.values())
        return group if 2 * votes > voters and machine in group else []

    @staticmethod
    def listed(machine: Machine) -> ListedMember | None:
        member = machine.folder.raft.members.get(machine.url) if machine.folder.raft else None
        return member if member and member.id == machine.folder.record.member else None

    def replicate(self, machine: Machine) -> Raft | None:
        """Bring a majority up to date. Return its cluster if the machine votes in it."""
        raft = machine.folder.raft
        group = self.connected(machine)
        if not raft or not group:
            return None
        for other in group:
            other.folder.length = len(raft.log)
            raft.stored[other.folder.record.member] = len(raft.log)
            if not raft.members[other.url].name:
                raft.members[other.url] = replace(raft.members[other.url], name=other.name)
        return None if raft.members[machine.url].is_learner else raft

    def serving(self) -> set[Raft]:
        return set(filter(None, map(self.replicate, self.machines.values())))

    def write(self, machine: Machine) -> None:
        if raft := self.replicate(machine):
            assert raft.left_behind <= self.given_up, "a cluster has gone back to older data by itself"
            raft.log.append(next(self.numbers))
            self.acknowledged.add(raft.log[-1])
            self.replicate(machine)

    # ---- the agent

    def state(self, machine: Machine) -> MemberState:
        quorum = None
        if raft := self.replicate(machine):
            leader = next(other for other in self.connected(machine) if not raft.members[other.url].is_learner)
            quorum = Quorum(raft.id, tuple(raft.members.values()), leader is machine, retired=dict(raft.retired))
        return MemberState(
            machine.name,
            self.rosters[machine.generation],
            machine.generation,
            machine.folder.record,
            has_log=machine.folder.raft is not None,
            revision=machine.folder.revision,
            is_running=machine.is_running,
            quorum=quorum,
            remembered=machine.remembered,
            objection="it objects" if machine.archive or machine.remembered or machine.is_late else "",
            ending=machine.ending,
        )

    def ask_all(self, machine: Machine) -> tuple[MemberState, dict[str, Answer]]:
        local = self.state(machine)
        answers: dict[str, Answer] = {}
        urls = local.known_urls
        while new := sorted(urls - answers.keys() - {local.url}):
            for other in map(self.machines.__getitem__, new):
                if not other.is_on or other.side != machine.side:
                    answers[other.url] = "does not answer"
                    continue
                record = other.folder.record
                if local.url not in (*self.rosters[other.generation].values(), *record.members, *record.contacts):
                    other.folder.record = replace(record, contacts=(*record.contacts, local.url))
                answer = self.state(other)
                answers[other.url] = answer
                urls |= answer.known_urls
        return local, answers

    def decide(self, machine: Machine) -> None:
        local, answers = self.ask_all(machine)
        step = decide(local, answers)
        if isinstance(step, Start) and step.token and not step.record.origin.is_recovered:
            founders = [self.machines[url] for url in step.members.values()]
            assert all(other.is_on and other.side == machine.side for other in founders), "a founder is silent"
            has_past = any(other.folder.raft or self.state(other).objection for other in founders)
            assert step.record.origin.cluster in self.rafts or not has_past, "a founding ignores an earlier cluster"
        if isinstance(step, StoreRecord) and step.record.conflict and machine.is_running:
            rivals = [peer for peer in answering(answers) if peer.cluster not in ("", local.cluster)]
            has_only_successors = bool(rivals) and all(local.cluster in peer.record.origin.replaces for peer in rivals)
            is_original = step.record.origin.cluster == local.cluster and not self.has_replaced(local.cluster)
            assert not (has_only_successors and is_original), "a running member stops for a mistaken recovery"
        if local.quorum:
            machine.remembered = local.cluster
        machine.pending = local.record, step
        machine.last_step = step

    def has_replaced(self, cluster: str) -> bool:
        origins = [machine.folder.record.origin for machine in self.machines.values()]
        return any(origin.replaces for origin in origins if origin.cluster == cluster)

    def step_one_machine(self, machine: Machine) -> None:
        """Decide or act, so that other events can come between the two."""
        if machine.pending:
            self.act(machine, *machine.pending)
        elif machine.is_on:
            self.decide(machine)

    def let_time_pass(self, _: object = None) -> None:
        for machine in self.random.sample(list(self.machines.values()), len(self.machines)):
            if machine.is_on:
                self.continue_recovery(machine)
                if not machine.pending:
                    self.decide(machine)
                self.step_one_machine(machine)

    def act(self, machine: Machine, record: MemberRecord, step: Step) -> None:
        machine.pending = None
        folder = machine.folder
        is_current = folder.record == record
        match step:
            case StoreRecord(new) if is_current:
                folder.record = new
                machine.is_running &= not new.conflict
                if folder.raft and new.origin.cluster != folder.raft.id:  # the member has split off
                    split = Raft(new.origin.cluster, {}, folder.writes, folder.raft.first_revision)
                    folder.raft = self.rafts.setdefault(split.id, split)
            case Search() if is_current:
                folder.record = replace(record, has_searched=True)
            case Start() if is_current and step.record.origin.cluster not in machine.ending:
                self.start(machine, step)
            case Wait() | SetAside() if machine.is_running:
                machine.is_running = False
            case SetAside() if is_current:
                assert folder.raft
                is_named = folder.revision <= self.named.get(folder.raft.id, -1)
                assert is_named or not self.listed(machine), "data is set aside that no operator has given up"
                self.replace_folder(machine, self.new_folder((*record.members, *record.contacts)))
            case Enrol() | Promote() | Remove():
                self.change_members(machine, step)

    def replace_folder(self, machine: Machine, folder: Folder) -> None:
        if machine.folder.raft:
            machine.archive[f"before-{next(self.numbers)}"] = machine.folder
        machine.folder = folder
        machine.is_running = False
        machine.pending = None

    def start(self, machine: Machine, step: Start) -> None:
        folder = machine.folder
        folder.record = step.record
        origin = step.record.origin
        if step.token:
            members = {url: ListedMember(member_id(url, origin.founders), "", url) for url in origin.founders}
            self.rafts.setdefault(origin.cluster, Raft(origin.cluster, members))
        folder.raft = folder.raft or self.rafts[origin.cluster]
        has_forgotten = folder.length < folder.raft.stored.get(step.record.member, 0)
        machine.is_running = not (folder.is_damaged or has_forgotten)

    def change_members(self, machine: Machine, step: Enrol | Promote | Remove) -> None:
        voter = machine if isinstance(step, Promote) else self.machines[step.voter]
        raft = self.replicate(voter) if voter.side == machine.side else None
        if raft is None:
            return
        if isinstance(step, Enrol):
            raft.retired.pop(machine.url, None)
            raft.members.setdefault(machine.url, ListedMember(next(self.numbers), "", machine.url, is_learner=True))
            return
        target = self.machines[step.member.url]
        if target.url not in raft.members or raft.members[target.url].id != step.member.id:
            return
        if isinstance(step, Remove):
            if any(not member.is_learner for member in raft.members.values() if member.url != target.url):
                del raft.members[target.url]
        elif target in self.connected(voter):
            raft.members[target.url] = replace(raft.members[target.url], is_learner=False)

    # ---- faults

    def switch(self, machine: Machine) -> None:
        self.cut_power(machine)
        machine.is_on = not machine.is_on

    @staticmethod
    def cut_power(machine: Machine) -> None:
        machine.is_running = False
        machine.pending = None
        machine.plan = None
        machine.ending = {}

    def partition(self, machine: Machine) -> None:
        machine.side = 1 - machine.side

    def jump_clock(self, machine: Machine) -> None:
        machine.is_late = not machine.is_late

    def destroy(self, machine: Machine, replacement: Folder) -> None:
        self.cut_power(machine)
        writes = set(machine.folder.writes)
        machine.folder = replacement
        readable = [other.folder.writes for other in self.machines.values() if self.keeps_its_data(other)]
        self.destroyed |= writes.difference(*readable)

    @staticmethod
    def keeps_its_data(machine: Machine) -> bool:
        """A stopped member that has decided to set its data aside cannot learn of a fault in time."""
        is_leaving = machine.pending and isinstance(machine.pending[1], SetAside) and not machine.is_running
        return not machine.folder.is_damaged and not is_leaving

    def reinstall(self, machine: Machine) -> None:
        """Give a machine a new disk, and any ISO that was ever built for it."""
        self.destroy(machine, self.new_folder())
        archived = {write for folder in machine.archive.values() for write in folder.writes}
        machine.archive = {}
        folders = [folder for other in self.machines.values() for folder in (other.folder, *other.archive.values())]
        self.destroyed |= archived.difference(*(folder.writes for folder in folders if not folder.is_damaged))
        machine.remembered = ""
        generations = [number for number, roster in self.rosters.items() if machine.name in roster]
        machine.generation = self.random.choice(generations)

    def unmount(self, machine: Machine) -> None:
        """Boot without etcd's disk, or with that disk again."""
        returning = machine.unmounted
        machine.unmounted = None if returning else machine.folder
        self.destroy(machine, returning or self.new_folder())

    def unmount_the_others(self, machine: Machine) -> None:
        """Boot all machines, while a storage system fails that all machines but one use."""
        for other in self.machines.values():
            other.is_on = True
            other.side = 0
            if other is not machine:
                self.unmount(other)

    def snapshot(self, machine: Machine) -> None:
        if machine.snapshot:
            self.destroy(machine, machine.snapshot)
            machine.snapshot = None
        elif machine.folder.raft:
            machine.snapshot = replace(machine.folder)

    def damage(self, machine: Machine) -> None:
        self.destroy(machine, replace(machine.folder, is_damaged=machine.folder.raft is not None))

    def back_up(self, machine: Machine) -> None:
        if self.replicate(machine):
            machine.archive[f"backup-{next(self.numbers)}"] = replace(machine.folder)

    def retire(self, machine: Machine) -> None:
        """Finish an update that removes a machine."""
        if (raft := self.replicate(machine)) and machine.name != "m0":
            raft.retired[machine.url] = 2

    # ---- the operator

    def candidates(self, machines: Sequence[MemberState]) -> list[Candidate]:
        listed = []
        for state in machines:
            machine = self.machines[state.url]
            for name, folder in {machine.name: machine.folder, **machine.archive}.items():
                kind = CandidateKind.MEMBER if folder is machine.folder else CandidateKind.BACKUP
                if folder.raft and folder.is_damaged:
                    listed.append(Candidate(kind, machine.name, name, folder.raft.id, problem="it is damaged"))
                elif folder.raft and (folder.length or not folder.raft.log):  # a new learner has copied nothing yet
                    listed.append(Candidate(kind, machine.name, name, folder.raft.id, folder.revision))
        return listed

    def type_a_command(self, machine: Machine) -> None:
        self.begin_recovery(machine, is_careless=self.random.random() < 0.3)

    def recover_while_cut_off(self, machine: Machine) -> None:
        """Let both sides of a split write. One machine is down when the network returns."""
        for other in self.machines.values():
            other.side = int(other is machine)
        self.begin_recovery(machine)
        for _ in range(5):
            self.let_time_pass()
        for other in self.machines.values():
            self.write(other)
        self.switch(self.random.choice(list(self.machines.values())))
        machine.side = 0

    def choose(self, machines: Sequence[MemberState], candidates: Sequence[Candidate]) -> Candidate | None:
        """Return the recommendation, which must lose nothing. Without one, the operator takes the highest revision."""
        try:
            chosen = recovery.recommend(machines, candidates)
        except EtcdError:
            return max(candidates, key=lambda candidate: candidate.revision or 0)
        assert not chosen or not self.losers(machines, chosen), "the recommendation loses acknowledged writes"
        return chosen

    def losers(self, machines: Sequence[MemberState], chosen: Candidate) -> set[str]:
        """Return the clusters whose answering members have writes that a choice loses, and that nobody has given up."""
        source = self.rafts.get(chosen.cluster)
        kept = source.log if source in self.serving() and source else self.writes_of(chosen)
        return {
            state.cluster
            for state in machines
            if set(self.machines[state.url].folder.writes).difference(kept, self.given_up)
        }

    def writes_of(self, candidate: Candidate) -> list[int]:
        source = self.rafts.get(candidate.cluster)
        return source.log[: candidate.revision - source.first_revision] if source and candidate.revision else []

    def begin_recovery(self, machine: Machine, *, is_careless: bool = False) -> None:
        """Run `nodebake recover`, and agree. A careless operator chooses any candidate."""
        if not machine.is_on or machine.ending or machine.plan:
            return
        local, answers = self.ask_all(machine)
        machines = [local, *answering(answers)]
        candidates = self.candidates(machines)
        empty = Candidate(CandidateKind.EMPTY, machine.name, "empty")
        readable = [candidate for candidate in candidates if candidate.revision]
        chosen = self.choose(machines, candidates) if readable else empty
        if is_careless:
            chosen = self.random.choice([*readable, empty])
        if chosen is None or any(state.ending for state in machines):
            return
        if chosen.machine != machine.name and not is_careless:
            self.begin_recovery(self.machines[self.rosters[2][chosen.machine]], is_careless=False)
        elif chosen.machine == machine.name:
            machine.plan = recovery.plan(machines, candidates, chosen)
            machine.ending = machine.plan.ending
            typed = machine.plan.running | machine.plan.diverged
            assert self.losers(machines, chosen) <= {chosen.cluster, *typed}, "a mere `y` ends one side of a split"

    def continue_recovery(self, machine: Machine) -> None:
        plan = machine.plan
        if plan is None:
            if self.replicate(machine) or machine.folder.record.conflict:
                machine.ending = {}
            return
        local, answers = self.ask_all(machine)
        machines = [local, *answering(answers)]
        if not plan.is_decided(machines):
            return
        machine.plan = None
        try:
            record = recovery.conclude(plan, machines, str(next(self.numbers)))
        except EtcdError:
            machine.ending = {}
            return
        self.confirm(plan)
        if plan.keeps_running:
            machine.folder.record = record
            return
        folder = Folder(record)
        source = machine.archive.get(plan.candidate.name, machine.folder)
        if plan.candidate.kind != CandidateKind.EMPTY and source.raft:
            members = {machine.url: ListedMember(record.member, "", machine.url)}
            raft = Raft(record.origin.cluster, members, source.writes, max(record.origin.replaces.values()) + 10**9)
            raft.left_behind = frozenset(source.raft.log[source.length :])
            self.rafts[raft.id] = raft
            folder = Folder(record, raft, source.length)
        self.replace_folder(machine, folder)

    def confirm(self, plan: RecoveryPlan) -> None:
        """Record what the operator has given up: the revisions shown, or all that a working cluster has by now."""
        self.recoveries += 1
        for name, revision in plan.replaced.items():
            raft = self.rafts[name]
            limit = raft.first_revision + len(raft.log) if name in plan.running else revision
            self.named[name] = max(limit, self.named.get(name, 0))
            self.given_up |= set(raft.log).difference(self.writes_of(plan.candidate))

    def follow_the_recommendation(self) -> None:
        for machine in self.machines.values():
            machine.ending = {}  # an earlier command that still waits for a majority has reached its timeout
        waiting = [machine for machine in self.machines.values() if not self.replicate(machine)]
        self.begin_recovery(self.random.choice(waiting or list(self.machines.values())))

    def settle(self) -> bool:
        """End all faults, and wait. Return whether all wanted members then vote in one cluster, and report nothing."""
        machines = self.machines.values()
        for machine in machines:
            machine.is_on = True
            machine.side = 0
        quiet_rounds = 0
        for _ in range(_ROUNDS):
            before = self.progress()
            self.let_time_pass()
            is_quiet = all(self.is_at_rest(machine) for machine in machines)
            is_same = before == self.progress()
            quiet_rounds = quiet_rounds + 1 if is_quiet and is_same else 0
            if quiet_rounds == 2:
                break
        else:
            raise AssertionError(f"the machines do not come to rest: {[machine.last_step for machine in machines]}")
        serving = self.serving()
        assert len(serving) <= 1, "two clusters serve, although their machines reach each other"
        unhealthy = [machine for machine in machines if not self.is_healthy(machine)]
        return any(all(other.url in raft.retired and not other.folder.raft for other in unhealthy) for raft in serving)

    def progress(self) -> list[object]:
        """Return what must stay the same at rest. A new contact counts, because its machine has yet to call back."""
        return [(other.is_running, other.ending, other.folder.record.contacts) for other in self.machines.values()]

    def is_at_rest(self, machine: Machine) -> bool:
        has_failed = isinstance(machine.last_step, Start) and not machine.is_running
        is_crashing = has_failed and machine.folder.record.starts > 3
        return not machine.plan and (is_crashing or isinstance(machine.last_step, Wait | KeepRunning))

    def is_healthy(self, machine: Machine) -> bool:
        return bool(self.replicate(machine)) and machine.last_step == KeepRunning()
