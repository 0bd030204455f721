"""The dates by which a person must act, so that no certificate expires. No I/O."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from typing import NamedTuple

from .facts import Facts

TOPIC = "deadlines"  # the topic of facts with action -> time (ISO 8601)
UPDATE = "update the cluster"
ROTATE = "rotate the CAs"


class Deadline(NamedTuple):
    """The time when a certificate expires, and the action that prevents it: UPDATE, ROTATE or "replace ..."."""

    time: datetime
    action: str

    def __str__(self) -> str:
        return f"{self.action} before {self.time:%Y-%m-%d}"


def first(deadlines: Iterable[Deadline]) -> Deadline | None:
    """Return the earliest deadline. An update cannot help a certificate that expires together with its CA."""
    return min(deadlines, key=lambda deadline: (deadline.time, deadline.action == UPDATE), default=None)


def in_facts(facts: Facts) -> list[Deadline]:
    """Return the deadlines of a generation."""
    return [Deadline(datetime.fromisoformat(time), action) for action, time in facts.get(TOPIC, {}).items()]
