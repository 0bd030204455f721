"""The states of a rollout, their transitions, and the report of each machine.

recipes/docs/rollouts.md has the operator's view. Machines with different versions of the agent exchange
rollouts and reports as JSON, so unknown fields are ignored.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from enum import StrEnum
from typing import Annotated, Any, NamedTuple

from ..typed_json import CHECK_VERSIONS, Key, Reader
from ..types import Json
from .target import ClusterTarget
from .update_round import title

CONFIG_MAP = "nodebake-update"  # in kube-system; stores the rollout
PROBE = "nodebake-probe"  # the DaemonSet in kube-system whose pod has to start on an updated node
PROBE_LABEL = "nodebake.local/probe"  # the DaemonSet's pods have this label, and run on the Nodes that have it
MAX_PROBLEM_LENGTH = 400  # characters of the field "problems", which a machine sends together with each report
_MAX_TEXT = 500  # characters of each text in a report
_REPORTS_PER_S = 100
_RESTART_S = 900  # from a request to restart until the kernel runs. The firmware of a server may need ten minutes
_OBJECTS_FIRST_S = 120  # a hook may be unable to run until the machines have gone back
_TRANSFER_S = 3600  # additional time for work that shows no progress, such as the import of an image
_SAVING_S = 86400  # the copy of one claim shows no progress
_UNSAVED = "unsaved data"  # a key of Rollout.consent, because 0.5.0 would drop a new field when it writes the rollout


class RolloutState(StrEnum):
    """The state of a rollout."""

    OFFERED = "offered"  # machines download and check the update, and the operator has not confirmed it
    UPDATING = "updating"
    VERIFYING = "verifying"  # all online machines are updated, objects are being applied, and workloads are starting
    COMMITTING = "committing"  # the confirmed removals are carried out
    FINISHED = "finished"  # workers that were offline are updated when they come back
    PAUSED = "paused"  # no further machine begins, and drains stop. An activation that has begun is completed
    ABORTED = "aborted"  # the Nodes are uncordoned, and each machine keeps what it runs


class Trigger(StrEnum):
    """The cause of a transition."""

    # Commands of the operator
    START = "start"
    PAUSE = "pause"
    RESUME = "resume"
    ABORT = "abort"
    # Decisions of the coordinator
    PROBLEM = "problem"  # a machine has failed, or a deadline has passed
    DONE = "done"  # the work of the state is complete
    REBOOTED = "rebooted"  # `nodebake reboot` is complete, and has nothing to verify or to commit
    NEXT_ROUND = "next round"
    LATE_MACHINE = "late machine"  # a machine that was offline needs the update


TRANSITIONS: Mapping[tuple[RolloutState, Trigger], RolloutState] = {
    (RolloutState.OFFERED, Trigger.START): RolloutState.UPDATING,
    (RolloutState.OFFERED, Trigger.PROBLEM): RolloutState.ABORTED,
    (RolloutState.UPDATING, Trigger.DONE): RolloutState.VERIFYING,
    (RolloutState.UPDATING, Trigger.REBOOTED): RolloutState.FINISHED,
    (RolloutState.UPDATING, Trigger.PAUSE): RolloutState.PAUSED,
    (RolloutState.UPDATING, Trigger.PROBLEM): RolloutState.PAUSED,
    (RolloutState.VERIFYING, Trigger.DONE): RolloutState.COMMITTING,
    (RolloutState.VERIFYING, Trigger.LATE_MACHINE): RolloutState.UPDATING,
    (RolloutState.VERIFYING, Trigger.PAUSE): RolloutState.PAUSED,
    (RolloutState.VERIFYING, Trigger.PROBLEM): RolloutState.PAUSED,
    (RolloutState.COMMITTING, Trigger.DONE): RolloutState.FINISHED,
    (RolloutState.COMMITTING, Trigger.NEXT_ROUND): RolloutState.UPDATING,
    (RolloutState.COMMITTING, Trigger.PAUSE): RolloutState.PAUSED,
    (RolloutState.COMMITTING, Trigger.PROBLEM): RolloutState.PAUSED,
    (RolloutState.FINISHED, Trigger.LATE_MACHINE): RolloutState.UPDATING,
    (RolloutState.FINISHED, Trigger.PAUSE): RolloutState.PAUSED,
    (RolloutState.FINISHED, Trigger.RESUME): RolloutState.UPDATING,
    (RolloutState.PAUSED, Trigger.RESUME): RolloutState.UPDATING,
    **{(state, Trigger.ABORT): RolloutState.ABORTED for state in RolloutState},
}
# The states that the coordinator leaves without a command of the operator, at the latest after a deadline
WORKING_STATES = frozenset(state for state, trigger in TRANSITIONS if trigger == Trigger.PROBLEM)
# The states of a rollback have their own names in JSON and metrics.
ROLLBACK_NAMES = {
    RolloutState.UPDATING: "rolling-back",
    RolloutState.VERIFYING: "rolling-back",
    RolloutState.COMMITTING: "rolling-back",
    RolloutState.PAUSED: "rollback-paused",
    RolloutState.FINISHED: "rolled-back",
}


class Assignment(StrEnum):
    """The step that one machine of the current batch is in."""

    DRAIN = "drain"  # the coordinator evicts the machine's pods
    ACTIVATE = "activate"  # the machine installs the prepared artifact
    FINALIZE = "finalize"  # the machine stops emulating the previous Kubernetes version
    RENEW = "renew"  # the machine renews the credentials of the kubelet and the pods
    RELEASE = "release"  # the coordinator uncordons the machine's Node, and annotates the Node with the result


class Phase(StrEnum):
    """The progress of one machine."""

    PREPARING = "preparing"
    REFUSED = "refused"  # the machine cannot install its artifact, and has changed nothing
    READY = "ready"
    ACTIVATING = "activating"
    EMULATING = "emulating"  # a control plane runs the new Kubernetes version with the behaviour of the previous one
    STALE = "stale"  # the kubelet and the pods have credentials from the keys that are being replaced
    DONE = "done"
    FAILED = "failed"  # the machine did not become healthy
    SKIPPED = "skipped"  # the machine takes no turn, for example because it was changed by hand
    OFFLINE = "offline"  # the machine does not report
    LOST = "lost"  # the machine has not reported for longer than Rollout.longest_silence


# The phases in which a machine waits for an assignment, and that assignment
NEXT_ASSIGNMENTS = {
    Phase.READY: Assignment.ACTIVATE,
    Phase.EMULATING: Assignment.FINALIZE,
    Phase.STALE: Assignment.RENEW,
}


class WaitingFor(StrEnum):
    """The kind of a wait, which determines its deadline."""

    NOTHING = "nothing"
    CONFIRMATION = "confirmation"
    PREPARATION = "preparation"
    HEALTH = "health"
    WORKLOADS = "workloads"
    DRAIN = "drain"
    ACTIVATION = "activation"
    OBJECTS = "objects"
    COMMIT = "commit"


def poll_interval(machines: int, *, at_least: float = 5) -> float:
    """Return the seconds between two reports of each machine in a group. The group sends at most 100 in a second."""
    return max(at_least, machines / _REPORTS_PER_S)


class Pace(NamedTuple):
    """The speed of the workers' batches. Servers and canaries are much slower, so their turns are not measured.

    Attributes:
        turns: Identifies the round, the attempt and the kind of the measured turns, or "" for no measurement.
        since: When the first of these batches began, in seconds since 1970.
        workers: The number of workers that were waiting then.
        minutes_left: The estimate from the beginning of the current batch, or 0.
    """

    turns: str = ""
    since: float = 0
    workers: int = 0
    minutes_left: int = 0


class Unsaved(NamedTuple):
    """The data that an update has to save before objects and Helm releases may change.

    Attributes:
        node: The control plane that has shown the plan. Only that one may have the backup disk.
        is_first: Whether the machines wait too, because their turns bring new content under an application's tag.
        namespaces: The namespaces whose claims are saved.
    """

    node: str
    is_first: bool
    namespaces: Sequence[str]


@dataclass(frozen=True)
class Rollout:
    """The state of an update of the whole cluster. The coordinator writes it, and all machines follow it.

    Attributes:
        manifest: SHA-256 of the current round's manifest, in hex. In a rollback, that of the withdrawn update.
        generation: Number of the last round's generation.
        started: When the current round began, in seconds since 1970.
        batch_percent: Percentage of the workers that activate the update at the same time.
        timeout: Seconds in which a machine has to become healthy. All deadlines follow from it.
        canary_time: Seconds for which the canary has to stay healthy.
        state: Changes only as TRANSITIONS allows.
        rounds: Digests of the manifests of all rounds, including the current round.
        keys_begun: Keys.number of the last round that has begun.
        keys_finished: Keys.number of the last round that has finished.
        provisional_generation: `generation` from the start of an update until it has finished once, otherwise 0.
        finalized_generation: The last generation in which a control plane was told to end its emulation, or 0.
        consent: Title -> UID of the removals that the confirmed plan has named. See approvals.py, and `unsaved`.
        consent_revision: etcd's revision when that plan was made.
        attempt: Increases with `resume`, after which machines that failed try again.
        assignments: Machine name -> step, for the current batch.
        upcoming: The workers that will probably be the next batch. They poll more often.
        canary: The last worker that has had its assignment alone, or "".
        tried_impacts: MachineReport.impact of each canary in this attempt and round.
        workloads: "RESOURCE/NAMESPACE/NAME" -> available replicas before the drain, for workloads with evicted pods.
        blocked_drains: The machines whose drain has passed its deadline.
        has_blocked_objects: Whether refused objects or unfinished Helm releases have paused the rollout.
        has_unready_workloads: Whether the wait for the target's workloads has passed its deadline.
        has_unsaved_data: Whether the rollout has paused because it could not save the data of claims.
        is_forced: Whether the operator has allowed deleting these machines' pods, or overriding these three problems.
        most_completed: Kind of wait -> the most machines, releases, pods or parts of work that were complete in this
            state. Only a higher number is progress, so that nothing extends a deadline by flapping.
        waiting_for: The kind of the current wait.
        waited: Seconds since the last progress, measured with the leaders' monotonic clocks.
        pause_reason: Why the rollout is paused, or "".
        warning: A problem that has not stopped the rollout, or "".
        message: The progress, for operators.
        counts: Phase -> number of machines.
        leader: Name of the control plane that coordinates.
        sequence: Increases with each change, also from one rollout to the next.
        is_reboot: Whether machines only restart.
        batch_reboots: Whether machines of the last batch restart.
        batch_goes_back: Whether the last batch's turn excludes optional steps, which may restart more.
        pace: The basis of the time that `message` estimates.
        target: What the plan proposes or has confirmed. None in a restart, and in an aborted offer.
        is_rollback: Whether the target is older than the manifest.
        restores_objects: Whether a rollback still waits for its objects and releases, which go back first.
        images: Tag with new content -> beginnings of the digests that pods may run. If there are such tags, all
            machines go before the objects and releases, also in a rollback unless that removes Helm.
        absent: The machines other than workers that the operator has allowed to be offline.
        is_outdated: Whether the rollout was aborted because etcd had an old copy.
        advice: What a rollback has done with the data, for the end of the operator's command.
        held_claims: NAMESPACE/CLAIM of the claims whose data a rollback has returned, until pods may use them.
    """

    manifest: str
    generation: int
    started: float
    batch_percent: int
    timeout: int
    canary_time: int = 0
    state: Annotated[RolloutState, Key("step")] = RolloutState.OFFERED
    rounds: Sequence[str] = ()
    keys_begun: int = 0
    keys_finished: int = 0
    provisional_generation: int = 0
    finalized_generation: int = 0
    consent: Mapping[str, str] = field(default_factory=dict)
    consent_revision: int = 0
    attempt: int = 0
    assignments: Mapping[str, Assignment] = field(default_factory=dict)
    upcoming: Sequence[str] = ()
    canary: str = ""
    tried_impacts: tuple[str, ...] = ()
    workloads: Mapping[str, int] = field(default_factory=dict)
    blocked_drains: Sequence[str] = ()
    has_blocked_objects: bool = False
    has_unready_workloads: bool = False
    has_unsaved_data: bool = False
    is_forced: bool = False
    most_completed: Mapping[str, int] = field(default_factory=dict)
    waiting_for: WaitingFor = WaitingFor.NOTHING
    waited: float = 0
    pause_reason: str = ""
    warning: str = ""
    message: str = "the machines are downloading and checking the update"
    counts: Mapping[str, int] = field(default_factory=dict)
    leader: str = ""
    sequence: int = 0
    is_reboot: bool = False
    batch_reboots: bool = False
    batch_goes_back: bool = False
    pace: Pace = field(default_factory=Pace)
    target: ClusterTarget | None = None
    is_rollback: bool = False
    restores_objects: bool = False
    images: Mapping[str, Sequence[str]] = field(default_factory=dict)
    absent: Sequence[str] = ()
    is_outdated: bool = False
    advice: str = ""
    held_claims: Sequence[str] = ()

    def document(self) -> Json:
        """Return the JSON object for parse(). Its "state" is the name that operators and the plug-in know."""
        return asdict(self) | {"state": self.state_name, "step": self.state}

    @classmethod
    def parse(cls, fields: Json) -> Rollout:
        """Return the rollout in a JSON object from a control plane, or raise UnreadableRecord."""
        return ROLLOUT.convert(fields)

    @property
    def attempt_id(self) -> str:
        """The ID of this attempt. Reports about other attempts are ignored."""
        return f"{self.started}/{self.attempt}"

    @property
    def deployment_id(self) -> str:
        """Like attempt_id, but the same in all rounds. It changes only with a plan or with `resume`."""
        return f"{self.target.sequence if self.target else 0}/{self.attempt}"

    @property
    def current_target(self) -> ClusterTarget | None:
        """The target, with the progress of this rollout's key rotation."""
        return self.target and replace(self.target, keys_begun=self.keys_begun)

    @property
    def title(self) -> str:
        """The name of the rollout for operators."""
        if self.is_rollback and self.target:
            return f"rollback to generation {self.target.build.number}"
        return "restart of all machines" if self.is_reboot else title(self.generation)

    @property
    def round(self) -> int:
        """The number of the current round, from 1."""
        return self.rounds.index(self.manifest) + 1 if self.rounds else 1

    @property
    def summary(self) -> str:
        """The message, with the round if there are several."""
        has_rounds = len(self.rounds) > 1 and (self.is_running or self.state == RolloutState.PAUSED)
        return f"round {self.round} of {len(self.rounds)}: {self.message}" if has_rounds else self.message

    @property
    def state_name(self) -> str:
        """The state in JSON and metrics."""
        return ROLLBACK_NAMES.get(self.state, self.state) if self.is_rollback else self.state

    @property
    def has_bundle(self) -> bool:
        """False if `manifest` names only a list of the machines, without a signature."""
        return not self.is_reboot and (self.target is None or bool(self.target.confirmed.bundle))

    @property
    def rotates_keys(self) -> bool:
        """True until a round of a key rotation has finished."""
        return self.has_bundle and self.keys_begun > self.keys_finished

    @property
    def is_started(self) -> bool:
        """True if machines follow this rollout, also those that come back later."""
        return self.state not in (RolloutState.OFFERED, RolloutState.ABORTED)

    @property
    def is_active(self) -> bool:
        """True while the rollout changes without a command of the operator."""
        return self.state in WORKING_STATES or bool(self.assignments)

    @property
    def is_running(self) -> bool:
        """True while the rollout changes machines or objects. No other rollout may replace it then."""
        return self.is_active and self.state != RolloutState.OFFERED

    @property
    def has_turns_left(self) -> bool:
        """True while online machines are being changed, or are next."""
        is_complete = self.counts.keys() <= {Phase.DONE, Phase.SKIPPED, Phase.OFFLINE} and not self.assignments
        return self.state == RolloutState.UPDATING and not (is_complete or self.restores_objects)

    @property
    def skips_objects(self) -> bool:
        """True if this round ends in spite of refused objects and unfinished Helm releases."""
        return self.is_forced and self.has_blocked_objects

    @property
    def unsaved(self) -> Unsaved | None:
        """The data that is not saved yet."""
        if _UNSAVED not in self.consent:
            return None
        node, order, *namespaces = self.consent[_UNSAVED].split()
        return Unsaved(node, order == "first", namespaces)

    def with_unsaved(self, unsaved: Unsaved | None) -> Rollout:
        """Return the rollout with another value of `unsaved`."""
        consent = {title: uid for title, uid in self.consent.items() if title != _UNSAVED}
        images = {name: digests for name, digests in self.images.items() if name != _UNSAVED}
        if unsaved:
            images[_UNSAVED] = ()  # only this holds back a controller of 0.5.0 that finds the new files in its turn
            consent[_UNSAVED] = " ".join([unsaved.node, "first" if unsaved.is_first else "last", *unsaved.namespaces])
        return replace(self, consent=consent, images=images)

    @property
    def saves_data(self) -> bool:
        """True if no machine's turn has to come before the `unsaved` data."""
        if (unsaved := self.unsaved) is None or self.assignments:
            return False
        if self.state == RolloutState.UPDATING:
            return unsaved.is_first
        return self.state == RolloutState.VERIFYING and self.round >= len(self.rounds)

    @property
    def held_namespaces(self) -> set[str]:
        """The namespaces of `held_claims`."""
        return {name.partition("/")[0] for name in self.held_claims}

    @property
    def deadline(self) -> int:
        """The value of `waited` after which the current wait ends."""
        if self.waiting_for == WaitingFor.PREPARATION and self.saves_data:
            return self.timeout + _SAVING_S
        if self.waiting_for in (WaitingFor.CONFIRMATION, WaitingFor.PREPARATION, WaitingFor.COMMIT):
            return self.timeout + _TRANSFER_S
        if self.waiting_for == WaitingFor.ACTIVATION:  # the machine may need the timeout for each of its own steps
            return 4 * self.timeout + self.longest_silence + self.canary_time
        return min(self.timeout, _OBJECTS_FIRST_S) if self.restores_objects else self.timeout

    @property
    def longest_silence(self) -> int:
        """The seconds after which a machine that does not report is lost."""
        if self.batch_reboots:  # a new operating system may hang until its watchdog restarts the machine again
            return 2 * (_RESTART_S + self.timeout) + self.canary_time
        return self.timeout

    def deploys(self, target: ClusterTarget) -> bool:
        """Return whether this rollout is carrying out a target now, so that objects and Helm releases may change."""
        is_same = self.target is not None and self.target.sequence == target.sequence
        is_working = self.is_started and self.state in WORKING_STATES and bool(self.provisional_generation)
        has_first_turns = (self.state, self.round) == (RolloutState.UPDATING, 1) and not self.restores_objects
        awaits_images = bool(self.images) and has_first_turns
        return (
            is_same and is_working and not (awaits_images or self.unsaved or target.is_restored or target.keeps_objects)
        )

    def assigned(self, assignment: Assignment) -> list[str]:
        """Return the machines that have this assignment."""
        return [name for name in self.assignments if self.assignments[name] == assignment]

    def for_machine(self, name: str) -> Rollout:
        """Return the rollout with at most one assignment and no lists, so that its size does not grow with the cluster.

        A machine without an assignment gets that of another machine. Otherwise a paused rollout would look idle while
        that machine is still being changed.
        """
        names = [name] if name in self.assignments else list(self.assignments)[:1]
        assignments = {assigned: self.assignments[assigned] for assigned in names}
        return replace(
            self,
            assignments=assignments,
            upcoming=(),
            workloads={},
            images={},
            blocked_drains=(),
            tried_impacts=(),
            held_claims=self.held_claims[:1],
        )


@dataclass(frozen=True)
class MachineReport:
    """The state of one machine in a rollout.

    Attributes:
        attempt_id: Rollout.attempt_id of the attempt that the report is about.
        phase: How far the machine has come.
        reason: Why the machine has refused or failed, or what it waits for. In Phase.DONE, a warning.
        health_problem: Why the machine is not healthy. Workers leave it empty.
        needs_drain: Whether the machine's pods have to be evicted before the activation.
        impact: The effect of the activation on the machine's services, such as "restarts kubelet", or "".
        restarts_nothing: Whether the activation only replaces files, and none with settings of the host.
        needs_reboot: Whether the activation restarts the whole machine.
        is_optional: Whether the activation only brings the credentials of a withdrawn update.
        overwrites_way_back: Whether the activation overwrites the slot with the system of ClusterTarget.rollback_build.
        is_downloading: Whether the machine has recently received a new part of the update.
        loosened: What the API server may permit again after a rollback, or "".
    """

    attempt_id: str = ""
    phase: Phase = Phase.PREPARING
    reason: str = ""
    health_problem: str = ""
    needs_drain: bool = False
    impact: str = ""
    restarts_nothing: bool = False
    needs_reboot: bool = False
    is_optional: bool = False
    is_downloading: bool = False
    loosened: str = ""
    overwrites_way_back: bool = False

    @classmethod
    def parse(cls, fields: Json) -> MachineReport:
        """Return the report in an untrusted JSON object, with texts that are safe to print. Raise UnreadableRecord."""
        report = REPORT.convert(fields)
        unsafe = {name: value for name, value in vars(report).items() if type(value) is str and not _is_safe(value)}
        return replace(report, **{name: _printable(text) for name, text in unsafe.items()}) if unsafe else report


ROLLOUT = Reader(Rollout, "the rollout that a control plane has sent", CHECK_VERSIONS, required=("step", "target"))
REPORT = Reader(MachineReport, "a machine's update report", CHECK_VERSIONS, required=("attempt_id", "phase"))


def _is_safe(text: str) -> bool:
    return len(text) <= _MAX_TEXT and text.isprintable()


def _printable(text: str) -> Any:
    return "".join(character if character.isprintable() else " " for character in text[:_MAX_TEXT])
