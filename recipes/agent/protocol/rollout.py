"""The state of a rollout, and the report of each machine.

Machines with different versions of the agent exchange both as JSON, so unknown fields are ignored.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal, get_args

from .types import Json

PAUSED = "paused"  # Rollout.halt_reason after `nodebake update pause`
_MAX_TEXT = 500  # characters of each text in a report

Mode = Literal["prepare", "forward", "rollback"]
Assignment = Literal[
    "drain",  # wait until the coordinator has evicted the machine's pods
    "activate",  # install the prepared artifact, or the previous payload in a rollback
    "finalize",  # stop emulating the previous Kubernetes version
    "renew",  # renew the credentials of the kubelet and the pods
]
Phase = Literal[
    "preparing",
    "refused",  # the machine cannot install its artifact, and has changed nothing
    "ready",
    "activating",
    "emulating",  # a control plane runs the new Kubernetes version with the behaviour of the previous version
    "stale",  # the kubelet and the pods have credentials from the keys that are being replaced
    "done",
    "failed",  # the machine did not become healthy
    "skipped",  # the machine was installed or changed by hand after the rollout began
    "offline",  # the machine does not report
    "lost",  # the machine has not reported for longer than Rollout.timeout
]


def poll_interval(machines: int) -> float:
    """Return the seconds between two reports of a machine. A control plane gets at most 100 reports in a second."""
    return max(5, machines / 100)


@dataclass(frozen=True)
class Rollout:
    """The state of an update of the whole cluster. The coordinator writes it, and all machines follow it.

    Attributes:
        manifest: SHA-256 of the current round's manifest, in hex.
        generation: Number of the generation of the last round.
        started: When the current round began, in seconds since 1970.
        batch_percent: Percentage of the workers that activate the update at the same time.
        timeout: Seconds in which a machine has to become healthy.
        mode: Whether machines only prepare, activate the update, or roll back.
        rounds: Digests of the manifests of all rounds, including the current round.
        keys_begun: Keys.number of the last round that has begun.
        keys_finished: Keys.number of the last round that has finished.
        attempt: Increases with `resume` and `rollback`, after which machines that failed try again.
        assignments: Machine name -> what that machine has to do now.
        halt_reason: Why no further machine gets an assignment, or "".
        has_canary: Whether a first worker has had an assignment alone.
        is_finished: Whether all online machines were done once. The others get assignments when they come back.
        message: The progress, for operators.
        counts: Phase -> number of machines.
        leader: Name of the control plane that coordinates.
        sequence: Increases with each change.
    """

    manifest: str
    generation: int
    started: float
    batch_percent: int
    timeout: int
    mode: Mode = "prepare"
    rounds: Sequence[str] = ()
    keys_begun: int = 0
    keys_finished: int = 0
    attempt: int = 0
    assignments: Mapping[str, Assignment] = field(default_factory=dict)
    halt_reason: str = ""
    has_canary: bool = False
    is_finished: bool = False
    message: str = "the machines are downloading and checking the update"
    counts: Mapping[str, int] = field(default_factory=dict)
    leader: str = ""
    sequence: int = 0

    @classmethod
    def parse(cls, fields: Json) -> Rollout:
        """Return the rollout in a JSON object from a control plane."""
        return cls(**{name: value for name, value in fields.items() if name in cls.__dataclass_fields__})

    @property
    def attempt_id(self) -> str:
        """The ID of this attempt. Reports about other attempts are ignored."""
        return f"{self.started}/{self.attempt}"

    @property
    def round(self) -> int:
        """The number of the current round, from 1."""
        return self.rounds.index(self.manifest) + 1 if self.rounds else 1

    @property
    def summary(self) -> str:
        """The message, with the round if there are several."""
        has_rounds = len(self.rounds) > 1 and self.mode == "forward" and not self.is_finished
        return f"round {self.round} of {len(self.rounds)}: {self.message}" if has_rounds else self.message

    @property
    def is_running(self) -> bool:
        """True while machines have assignments, or will get some without an operator's command."""
        return bool(self.assignments) or not (self.mode == "prepare" or self.halt_reason or self.is_finished)

    def for_machine(self, name: str) -> Rollout:
        """Return the rollout with at most one assignment, so that its size does not grow with the cluster.

        A machine without an assignment gets that of another machine. Otherwise a paused rollout would look halted while
        that machine is still being changed.
        """
        names = [name] if name in self.assignments else list(self.assignments)[:1]
        return replace(self, assignments={assigned: self.assignments[assigned] for assigned in names})


@dataclass(frozen=True)
class MachineReport:
    """The state of one machine in a rollout.

    Attributes:
        attempt_id: Rollout.attempt_id of the attempt that the report is about.
        phase: How far the machine has come.
        reason: Why the machine has refused or failed, or what it waits for.
        health_problem: Why the machine is not healthy. Workers leave it empty.
        needs_drain: Whether the machine's pods have to be evicted before the activation.
        is_irreversible: Whether the machine may have stored data that its previous versions cannot read.
    """

    attempt_id: str = ""
    phase: Phase = "preparing"
    reason: str = ""
    health_problem: str = ""
    needs_drain: bool = False
    is_irreversible: bool = False

    @classmethod
    def parse(cls, fields: Json) -> MachineReport:
        """Return the report in an untrusted JSON object, with texts that are safe to print.

        Raises:
            ValueError: The phase is unknown.
            KeyError: A field is missing.
            TypeError: The JSON is not an object.
        """
        if fields["phase"] not in get_args(Phase):
            raise ValueError("the machine's update report has an unknown phase")
        return cls(
            attempt_id=_printable(fields["attempt_id"]),
            phase=fields["phase"],
            reason=_printable(fields["reason"]),
            health_problem=_printable(fields["health_problem"]),
            needs_drain=bool(fields["needs_drain"]),
            is_irreversible=bool(fields["is_irreversible"]),
        )


def _printable(value: object) -> str:
    return "".join(character if character.isprintable() else " " for character in str(value)[:_MAX_TEXT])
