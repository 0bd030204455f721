"""Decide which case applies to a machine, and what happens to each of its local claims. This only reads."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import StrEnum
from functools import cached_property

from nodebake.protocol import paths
from nodebake.protocol.backups import claims
from nodebake.protocol.errors import AgentError, UsageError
from nodebake.protocol.types import Json

from ...backup import choice, downtime, hold_owner, machine_restores, node_client, restore
from ...backup.hold_owner import Hold, Owner
from ...backup.machine_restores import Progress
from ...backup.restore import VolumeState
from ...backup_store import bound_claims, catalog
from ...backup_store.bound_claims import Claim
from ...backup_store.catalog import Catalog
from ...backup_store.index import Instant
from ...backup_store.repository import Copy
from ...host.log import abbreviate, printable
from ...host.system import System
from ...kube.as_node import is_ready
from ...kube.client import Api, get_object
from ...kube.resources import NODES
from ...status.terminal import format_duration
from ...volumes import set_aside, set_aside_list
from ...volumes.calls import Measure
from ...volumes.directory import LocalVolume
from ..application import restore_points
from . import service
from .placement import Placement
from .users import Users, claims_of

_LEFT_OUT = "you have left it out"


class Case(StrEnum):
    """The state of a machine, as the plan describes it."""

    DEAD = "is dead. Its claims get their last copies on other nodes"
    EMPTY = "has lost data. Those claims get their last copies in place"
    LIVING = "is alive. Its volumes move to other nodes, with all their data"
    BACK = "is back after a restore"


@dataclass(frozen=True)
class Options:
    """The command's arguments. `copy_ids` has the parts of --copy, and `without` has NAMESPACE/CLAIM."""

    machine: str
    copy_ids: Sequence[str] = ()
    without: Sequence[str] = ()
    empty: bool = False
    dry_run: bool = False
    yes: bool = False

    @property
    def hold(self) -> Hold:
        """The hold of the volumes whose pods this command stops."""
        return Hold(Owner.MACHINE, machine_restores.command(self.machine))


@dataclass
class Step:
    """The plan for one claim.

    Attributes:
        claim: The claim.
        volume: Its volume on the machine. The path is "" for a hostPath, a block device or a CSI volume.
        state: The state of that volume, or None if the machine is dead.
        copy: The new data. None is an empty volume, or the present data if the machine is alive.
        size: The bytes of the data.
        node: The node that gets the data.
        obstacle: Why the claim stays as it is, with the ways to go on, or "".
        awaits: The restore of the whole namespace, if that brings the data. The claim's pods wait for it.
    """

    claim: Claim
    volume: LocalVolume
    state: VolumeState | None = None
    copy: Copy | None = None
    size: int = 0
    node: str = ""
    obstacle: str = ""
    awaits: Hold | None = None


@dataclass
class Plan:
    """The plan for a machine.

    Attributes:
        case: The state of the machine.
        steps: The claims that the case concerns.
        groups: The steps without an obstacle. The claims of a group share pods.
        notes: Further lines for the operator.
        mixed: Namespace -> the restore point that has all its claims, or None. It has only the namespaces that get
            data from different times.
        takes_out: The machine is dead, and still counts as in service.
        brings_back: The machine is out of service, and has restarted.
    """

    case: Case
    steps: list[Step]
    groups: list[list[Step]] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    mixed: dict[str, int | None] = field(default_factory=dict)
    takes_out: bool = False
    brings_back: bool = False

    @property
    def remaining(self) -> list[str]:
        """The claims that stay although the operator has not left them out."""
        return [step.claim.name for step in self.steps if step.obstacle not in ("", _LEFT_OUT)]

    @property
    def cordons(self) -> bool:
        """True if all volumes leave a living machine."""
        return self.case == Case.LIVING and not any(step.obstacle for step in self.steps)

    def lines(self) -> Iterator[str]:
        """Yield the text for the operator."""
        if self.takes_out:
            yield "the machine is taken out of service: its pods are deleted, and their network volumes are released"
        if self.brings_back:
            yield "the old data of the claims that have moved is set aside, and the machine runs pods again"
        for step in self.steps:
            first, *more = (f"STAYS AS IT IS: {step.obstacle}" if step.obstacle else self._describe(step)).split("\n")
            yield f"claim {step.claim.name}: {first}"
            yield from more
        if self.cordons and self.steps:
            yield "afterwards the machine is cordoned, so that it gets no new claims"
        yield from self.notes

    def _describe(self, step: Step) -> str:
        size = set_aside_list.describe_size(step.size)
        if self.case == Case.LIVING:
            return f"moves to {step.node}, {size}. The source is set aside"
        if step.copy is None:
            return f"gets an EMPTY volume on {step.node}"
        lines = [f"on {step.node}, gets the copy {step.copy.describe()}, {size}"]
        lines.append(f"its age is {format_duration(datetime.now(UTC) - step.copy.time)}: later writes are LOST")
        if step.copy.directory:
            lines.append(f"it has only the directory {printable(step.copy.directory)}")
        return "\n  ".join(lines)


def steps_on(machine: str, bound: Iterable[Claim]) -> Iterator[Step]:
    """Yield a step for each lasting claim whose volume is on a machine."""
    for claim in bound:
        volume = LocalVolume.of(claim.volume)
        if volume is None and _is_tied_to(machine, claim.volume):
            volume = LocalVolume(claim.volume["metadata"]["name"], machine, "", 0)
        is_ending = claims.is_ephemeral(claim.manifest, claim.pods) or "deletionTimestamp" in claim.manifest["metadata"]
        if volume and volume.node == machine and not is_ending:
            yield Step(claim, volume)


def _is_tied_to(machine: str, volume: Json) -> bool:
    """Return whether a PersistentVolume names only this machine. Each CSI driver has its own label for that."""
    terms = volume["spec"].get("nodeAffinity", {}).get("required", {}).get("nodeSelectorTerms", ())
    rules = terms[0].get("matchExpressions", ()) if len(terms) == 1 else ()
    return any(rule["operator"] == "In" and rule["values"] == [machine] for rule in rules)


class Planner:
    """Makes the plan. `stack` keeps the backup target attached, if the plan needs copies."""

    def __init__(self, system: System, api: Api, options: Options, progress: Progress, stack: ExitStack) -> None:
        self._system = system
        self._api = api
        self._options = options
        self._progress = progress
        self._stack = stack
        self._node = get_object(api, f"{NODES}/{options.machine}")
        self._claims = {claim.name: claim for claim in bound_claims.read(api, has_target=True)}
        self._steps = list(steps_on(options.machine, self._claims.values()))
        namespaces = {step.claim.namespace for step in self._steps}
        self._users = {
            name: Users(api, name, [claim.name for claim in self._claims.values() if claim.namespace == name])
            for name in namespaces
        }

    def plan(self) -> Plan:
        """Return the plan, or raise AgentError."""
        if unknown := set(self._options.without) - self._claims.keys():
            raise UsageError(f"the cluster has no bound claim {min(unknown)}", "Write: --without NAMESPACE/CLAIM")
        plan = self._for_ready_node() if is_ready(self._node) else self._for_dead_node()
        if plan.case == Case.LIVING and (self._options.copy_ids or self._options.empty):
            raise UsageError(f"{self._options.machine} has all its data, so it needs no --copy or --empty")
        for step in plan.steps:
            try:
                self._choose(plan, step)
            except AgentError as error:
                step.obstacle = str(error)
        if plan.case == Case.EMPTY:
            plan.groups = [[step] for step in plan.steps if not step.obstacle]
        else:
            self._place(plan)
        chosen = [step for group in plan.groups for step in group]
        in_place = [choice.Choice(step.claim.name, step.copy, step.state) for step in chosen if plan.case == Case.EMPTY]
        choice.check(self._api, Owner.MACHINE, in_place)
        if plan.case != Case.DEAD:
            plan.notes += downtime.describe(self._api, [step.claim.name for step in chosen])
        for namespace in sorted({step.claim.namespace for step in chosen if step.copy}):
            self._compare_times(plan, namespace)
        return plan

    def _for_dead_node(self) -> Plan:
        name = self._options.machine
        if not self._node and not self._steps and self._progress == Progress():
            raise UsageError(f"the cluster has no Node {name}, and no volume on it", "See: kubectl get nodes")
        service.require_dead(self._api, name)
        plan = Plan(Case.DEAD, self._steps)
        plan.takes_out = self._progress.boot_id is None or (bool(self._node) and not service.is_out(self._node))
        if self._node and any(
            entry.rollback_generation is not None for entry in set_aside_list.readable_entries(self._node)
        ):
            plan.notes.append("its clones from before an update are out of reach, so a rollback with data needs copies")
        return plan

    def _for_ready_node(self) -> Plan:
        service.require_alive(self._node)
        is_back = self._progress.boot_id is not None
        if self._progress.boot_id == service.boot_id(self._node):
            problem = f"{self._options.machine} has not restarted since it was taken out of service"
            raise AgentError(problem, "It may still have network volumes mounted. Reboot it, and run the command again")
        for step in self._steps:
            step.state = restore.inspect(self._api, step.claim.manifest) if step.volume.path else None
        lost = [step for step in self._steps if step.state and step.state.is_lost]
        if lost or self._progress.held:
            return Plan(Case.EMPTY, lost, brings_back=is_back)
        return Plan(Case.BACK, [], brings_back=True) if is_back else Plan(Case.LIVING, self._steps)

    def _choose(self, plan: Plan, step: Step) -> None:
        """Give a step its data, or raise its obstacle."""
        claim = step.claim
        if claim.name in self._options.without:
            raise AgentError(_LEFT_OUT)
        if plan.case != Case.EMPTY and (step.volume.is_declared or not set_aside.claim_of(step.volume.path)):
            raise AgentError("its volume is not a provisioned `local` volume, and so belongs to this machine")
        if (hold := hold_owner.read(claim.volume)) and hold != self._options.hold:
            if plan.case != Case.DEAD:  # a dead machine can neither finish nor cancel that restore
                raise AgentError("another restore of it is not finished", f"Run: {hold.command}")
            plan.notes.append(f"for {claim.name}, this ends the unfinished work of: {hold.command}")
        if plan.case != Case.DEAD:
            downtime.describe(self._api, [claim.name])
        step.node = step.volume.node
        if plan.case == Case.LIVING:
            step.size = max(0, node_client.call(self._api, step.node, Measure(step.volume)).size)
            return
        users = self._users[claim.namespace]
        lost = [other.claim.name for other in plan.steps]
        objects = [f"pvc/{name.partition('/')[2]}" for name in sorted(users.group(claim.name, lost))]
        objects += [f"pod/{pod['metadata']['name']}" for pod in claim.pods]
        rebuild = f"kubectl -n {claim.namespace} delete {' '.join(objects)}"
        member = users.other_member(claim, [*lost, *self._progress.held])  # a held claim has only its copy
        subject = choice.LostClaim(claim, step.state, member, rebuild)
        if isinstance(self._catalog, AgentError):
            raise self._catalog
        options = self._options
        step.copy = choice.for_machine(self._api, self._catalog, subject, options.copy_ids, allows_empty=options.empty)
        step.size = restore.size_of(step.copy)

    @cached_property
    def _catalog(self) -> Catalog | AgentError:
        """The copies, or why they are out of reach. The pods with network volumes must be released nevertheless."""
        if not self._system.exists(paths.BACKUP_TARGET):
            return Catalog()
        try:
            found = self._stack.enter_context(catalog.opened(self._system))
        except AgentError as error:
            remedy = "If this machine has the backup disk, move that disk. Name its control plane with --node"
            return AgentError(error.problem, remedy)
        if unknown := set(self._options.copy_ids) - {copy.id for copy in found.copies}:
            return AgentError(f"the backup target has no copy {min(unknown)}", "See: kubectl nodebake backup list")
        return found

    def _place(self, plan: Plan) -> None:
        """Give each group of claims a node, the largest claim first. One obstacle keeps the whole group."""
        placement = Placement(self._api, self._options.machine)
        steps = {step.claim.name: step for step in sorted(plan.steps, key=lambda step: -step.size)}
        while steps:
            first = next(iter(steps.values()))
            users = self._users[first.claim.namespace]
            names = users.group(first.claim.name, steps)
            group = [steps.pop(name) for name in sorted(names)]
            pods = users.of(names)
            others = {name for pod in pods for name in claims_of(pod) if name in self._claims} - names
            try:
                if staying := [step.claim.name for step in group if step.obstacle]:
                    raise AgentError(f"its pods also need {abbreviate(staying)}")
                size = sum(step.size for step in group)
                node = placement.place(pods, [self._claims[name].volume for name in others], first.volume, size)
            except AgentError as error:
                for step in group:
                    step.obstacle = step.obstacle or str(error)
                continue
            for step in group:
                step.node = node
            plan.groups.append(group)

    def _compare_times(self, plan: Plan, namespace: str) -> None:
        """Note whether the copies put some claims of a namespace behind others."""
        steps = [step for step in plan.steps if step.claim.namespace == namespace]
        copies = [step.copy for step in steps if step.copy and not step.obstacle]
        covered = [claim for claim in self._claims.values() if claim.coverage.method != claims.Method.OPTED_OUT]
        names = {claim.name for claim in covered if claim.namespace == namespace}
        newer = names - {*self._progress.held, *(step.claim.name for step in steps)}
        found = self._catalog if isinstance(self._catalog, Catalog) else Catalog()
        instant = Instant.SEVERAL if newer else choice.instant_of(copies, found.instants)
        if newer:
            behind = abbreviate([copy.name for copy in copies])
            plan.notes.append(f"warning: {behind} will be BEHIND {abbreviate(sorted(newer))}")
        elif instant in choice.TIME_WARNINGS:
            plan.notes.append(f"warning: in the namespace {namespace}, {choice.TIME_WARNINGS[instant]}")
        if instant != Instant.SEVERAL:
            return
        run = min(copy.run for copy in copies)
        lacking = names - {copy.name for copy in found.copies if copy.run == run}
        lacking |= {step.claim.name for step in steps if step.obstacle}
        if lacking or run not in found.instants or restore_points.is_reserved(namespace):
            plan.mixed[namespace] = None
            plan.notes.append("  The whole namespace cannot go back, because that backup cannot restore all its claims")
        else:
            plan.mixed[namespace] = run
            plan.notes.append(f"  Instead, you can take the whole namespace back to that backup, restore point {run}")
