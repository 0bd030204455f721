"""The programs that a control plane with version 0.5 starts on this node when it rolls the update back with the data.

In the middle of the update from 0.5.0, such a control plane may run the operator's command, or lead the rollback.
"""

from __future__ import annotations

import json
import sys

from . import calls, messages, serve
from .caller import Caller
from .directory import LocalVolume
from .dispatcher import Dispatcher
from .messages import Request


def with_arguments(verb: str, name: str, path: str, bound_at: int, **move: str) -> None:
    """Inspect, hold, replace or release a volume, and print the answer. `move` has the other fields of calls.Move."""
    kind = {"inspect": calls.Inspect, "hold": calls.Hold, "replace": calls.Move, "release": calls.Release}[verb]
    call = kind(LocalVolume(name, "", path, bound_at), **move)
    sys.stdout.buffer.write(messages.line(serve.carry_out(call, Caller(0))))


def with_channel(call: str) -> None:
    """Carry out the call with this name. The control plane sends only its fields."""
    Dispatcher(lambda line: Request(0, call, json.loads(line)), _answer).run()


def _answer(request: Request, caller: Caller) -> object:
    answer = serve.answer(request, caller)
    return {"lacks_restic": True} if answer == calls.Replaced(lacks_restic=True) else answer
