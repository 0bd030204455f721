"""The programs that a control plane with version 0.5 starts on this node when it rolls the update back with the data.

In the middle of the update from 0.5.0, such a control plane may run the operator's command, or lead the rollback.
"""

from __future__ import annotations

import json
import sys

from ..volumes import calls, messages
from ..volumes.directory import LocalVolume
from ..volumes.messages import Request
from . import main
from .caller import Caller
from .dispatcher import Dispatcher


def inspect(name: str, path: str, bound_at: int) -> None:
    _print_answer(calls.Inspect(LocalVolume(name, "", path, bound_at)))


def hold(name: str, path: str, bound_at: int) -> None:
    _print_answer(calls.Hold(LocalVolume(name, "", path, bound_at)))


def replace(name: str, path: str, bound_at: int, earlier: str, origin: str, label: str) -> None:
    _print_answer(calls.Move(LocalVolume(name, "", path, bound_at), earlier, origin, label))


def release(name: str, path: str, bound_at: int) -> None:
    _print_answer(calls.Release(LocalVolume(name, "", path, bound_at)))


def find_clones() -> None:
    _serve(calls.FindClones)


def fill() -> None:
    _serve(calls.Fill)


def _print_answer(call: calls.Call[object]) -> None:
    sys.stdout.buffer.write(messages.line(main.carry_out(call, Caller(0))))


def _serve(kind: type) -> None:
    """Carry out one call, of which the control plane sends only the fields."""
    Dispatcher(lambda line: Request(0, kind.__name__, json.loads(line)), _answer).run()


def _answer(request: Request, caller: Caller) -> object:
    answer = main.answer(request, caller)
    return {"lacks_restic": True} if answer == calls.Replaced(lacks_restic=True) else answer
