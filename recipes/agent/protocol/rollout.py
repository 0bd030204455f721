"""Rollout and reports. Machines with different versions of the agent exchange them, so unknown fields are ignored."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, get_args

from .types import Json

RUNTIME = Path("/run/nodebake-update")
SEEN = RUNTIME / "orders.json"  # the last orders that this machine has received, for `nodebake update`
PAUSED = "paused"

Turn = Literal["drain", "switch", "finish", "renew"]
Phase = Literal[
    "preparing",
    "refused",  # it cannot install its artifact, and has changed nothing
    "ready",
    "switching",
    "emulating",  # a control plane that runs the new Kubernetes with the behaviour of the old one
    "stale",  # a node whose kubelet and pods have credentials from the keys that are being replaced
    "done",
    "failed",  # it did not become healthy
    "skipped",  # it was installed or changed by hand after the update began
    "off",  # it does not report
    "lost",  # the same, for longer than Rollout.timeout
]


def poll_interval(machines: int) -> float:
    """Return the seconds between two reports of a machine. A control plane gets at most 100 reports in a second."""
    return max(5, machines / 100)


@dataclass(frozen=True)
class Rollout:
    """The orders for all machines.

    manifest, serial: digest and serial of the manifest
    started: when this round began, in seconds since 1970
    wave: percent of the workers that switch at the same time
    timeout: seconds in which a machine has to become healthy
    rounds: digests of the manifests of all rounds, this one included
    keys, keys_done: Keys.number of the last round that has begun, and of the last one that has ended
    attempt: increases with `continue` and `back`, after which machines that failed try again
    halt: why no further machine gets its turn, or ""
    is_tried: whether one worker has had its turn alone
    is_finished: all machines that are on were done once. Others still get their turn when they come back.
    counts: phase -> number of machines
    sequence: increases with each change
    """

    manifest: str
    serial: int
    started: float
    wave: int
    timeout: int
    mode: Literal["prepare", "forward", "back"] = "prepare"
    rounds: Sequence[str] = ()
    keys: int = 0
    keys_done: int = 0
    attempt: int = 0
    turns: Mapping[str, Turn] = field(default_factory=dict)
    halt: str = ""
    is_tried: bool = False
    is_finished: bool = False
    message: str = "the machines are fetching and checking their artifacts"
    counts: Mapping[str, int] = field(default_factory=dict)
    leader: str = ""
    sequence: int = 0

    @classmethod
    def parse(cls, fields: Json) -> Rollout:
        return cls(**{name: value for name, value in fields.items() if name in cls.__dataclass_fields__})

    @property
    def ticket(self) -> str:
        """The name of this attempt. A report about another attempt says nothing about this one."""
        return f"{self.started}/{self.attempt}"

    @property
    def round(self) -> int:
        """The number of this round, from 1."""
        return self.rounds.index(self.manifest) + 1 if self.rounds else 1

    @property
    def summary(self) -> str:
        """The message, with the round if there are several."""
        has_rounds = len(self.rounds) > 1 and self.mode == "forward" and not self.is_finished
        return f"round {self.round} of {len(self.rounds)}: {self.message}" if has_rounds else self.message

    @property
    def is_running(self) -> bool:
        return bool(self.turns) or not (self.mode == "prepare" or self.halt or self.is_finished)


@dataclass(frozen=True)
class MachineReport:
    """The state of one machine.

    reason: why it has refused or failed, or what it waits for
    problem: why it is not healthy; workers do not report this
    is_final: it has made a change that cannot be undone
    """

    ticket: str = ""
    phase: Phase = "preparing"
    reason: str = ""
    problem: str = ""
    needs_drain: bool = False
    is_final: bool = False

    @classmethod
    def parse(cls, fields: Json) -> MachineReport:
        """Return an untrusted report with texts that are safe to print. Raises ValueError, KeyError or TypeError."""
        if fields["phase"] not in get_args(Phase):
            raise ValueError
        ticket, reason, problem = (_printable(str(fields[name])) for name in ("ticket", "reason", "problem"))
        return cls(ticket, fields["phase"], reason, problem, bool(fields["needs_drain"]), bool(fields["is_final"]))


def _printable(text: str) -> str:
    return "".join(character if character.isprintable() else " " for character in text[:500])
