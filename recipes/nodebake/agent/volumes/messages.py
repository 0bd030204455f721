"""The lines of JSON between a control plane and a node's volume service. No data of a volume travels in them.

`kubectl exec` can lose the end of a stream, and a node may never learn that its reader is gone. So both sides send
heartbeats, and the service waits after its answers until its input ends. A control plane's heartbeat is a newline.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import Any

from nodebake.protocol.typed_json import CHECK_VERSIONS, Reader, fields_of
from nodebake.protocol.types import Json

BEAT_S = 1.0
SILENCE_S = 180.0  # without a heartbeat, after which each side gives up


@dataclass(frozen=True)
class Request:
    """A line of the control plane.

    Attributes:
        call: A number that tells this call from the others that are running.
        name: The name of a class in calls.py, or "" for a line about the running call with this number.
        fields: The fields of that class.
        verdict: The answer to the running call's last vote, or None to cancel that call.
    """

    call: int
    name: str = ""
    fields: Json = field(default_factory=dict, repr=False)
    verdict: bool | None = None


@dataclass(frozen=True)
class Response:
    """A line of the node. It is a heartbeat unless it has a result or an error.

    Attributes:
        call: Request.call.
        work: Changes while the call makes progress.
        note: Describes the current step for the operator.
        result: The fields of the answer.
        error: Why the call has failed.
        votes: Counts the times that the call has come to the barrier. See backup/instant.py.
        vote: The last vote.
    """

    call: int = 0
    work: int = 0
    note: str = ""
    result: Json | None = None
    error: str = ""
    votes: int = 0
    vote: bool = False

    @property
    def is_final(self) -> bool:
        """True if the call has ended."""
        return self.result is not None or bool(self.error)


REQUEST = Reader(Request, "the control plane's request", CHECK_VERSIONS)
RESPONSE = Reader(Response, "the node's answer", CHECK_VERSIONS)


def fields(record: object) -> Json:
    """Return a call or an answer as parsed JSON."""
    return dict(json.loads(line(record)))


def line(record: object) -> bytes:
    """Return a record as one line, with the keys that a Reader expects."""
    return json.dumps(record, default=_by_key).encode() + b"\n"


def _by_key(record: Any) -> Json:
    return {key: getattr(record, item.name) for key, item in fields_of(record.__class__).items()}
