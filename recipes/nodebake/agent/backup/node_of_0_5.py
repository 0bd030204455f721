"""Carry out a call on a node that still runs version 0.5, which has one program for each call.

Such nodes exist in the middle of the update from 0.5.0, which may be paused for days, or rolled back with the data.
"""

from __future__ import annotations

import json
import subprocess
import threading
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from typing import IO, cast

from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ..host.log import printable
from ..kube.client import Api
from ..volumes import calls, messages
from ..volumes.calls import Call
from ..volumes.directory import LocalVolume
from . import node_launcher
from .call_channel import QUICK_S, STALL_S, Channel, UnknownProgram

# These programs read the call's fields, and answer as the volume service does. The others have only arguments.
_WITH_CHANNEL: dict[type, str] = {
    calls.CopyVolumes: "copy-volumes",
    calls.Fill: "fill-volume",
    calls.FindClones: "find-clones",
    calls.SendSetAside: "send-set-aside-data",
}


def call(
    api: Api,
    node_name: str,
    request: Call[object],
    check: Callable[[], int],
    stop: threading.Event | None,
    *,
    is_restore: bool,
) -> Json:
    """Return the fields of the node's answer. See node_client.call()."""
    if isinstance(request, calls.CopyAtBarrier):
        raise UnknownProgram(node_name)
    launcher = node_launcher.prepare(api, node_name, _words(request), stop, is_restore=is_restore)
    try:
        if type(request) not in _WITH_CHANNEL:
            return _printed_answer(launcher.command, node_name, QUICK_S if request.is_quick else STALL_S)
        fields = messages.fields(request)
        for task in fields.get("tasks", ()):
            task["memo"] = "changing" if task["was_inconsistent"] else ""
        with closing(Channel(launcher.command, node_name)) as channel:
            return channel.exchange(0, fields, check)
    finally:
        launcher.delete(api)


def _words(request: Call[object]) -> list[str]:
    match request:
        case calls.Inspect(volume):
            return ["inspect-volume", *_arguments(volume)]
        case calls.Hold(volume):
            return ["hold-volume", *_arguments(volume)]
        case calls.Release(volume):
            return ["release-volume", *_arguments(volume)]
        case calls.Move(volume, earlier, origin, label):
            options = [f"--earlier={earlier}", f"--origin={origin}", f"--label={label}"]
            return ["replace-volume", *options, *_arguments(volume)]
        case calls.ListSetAside(claim):
            return ["list-set-aside", "--", claim]
    if type(request) not in _WITH_CHANNEL:
        raise AgentError("the node still runs Nodebake 0.5", "Finish its update first")
    return [_WITH_CHANNEL[type(request)]]


def _arguments(volume: LocalVolume) -> list[str]:
    return ["--", volume.name, volume.path, str(volume.bound_at)]


def _printed_answer(command: Sequence[str], node_name: str, seconds: float) -> Json:
    pipe = subprocess.PIPE  # they are read only at the end, so a compromised node cannot send more than a pipe holds
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe) as process:
        try:
            process.wait(seconds)
        except subprocess.TimeoutExpired:
            process.kill()
            raise AgentError(f"{node_name} has not answered", "Check the disks of its volumes") from None
        with suppress(ValueError, TypeError):  # kubectl's exit code can be 0 after a broken connection
            return dict(json.load(cast(IO[bytes], process.stdout)))
        lines = cast(IO[bytes], process.stderr).read().decode(errors="replace").splitlines()
    reasons = [line.partition(": ")[2] for line in lines if line.startswith("cannot ")] or lines[-1:]
    raise AgentError(f"on {node_name}: {printable(' '.join(reasons) or 'the connection has ended', 500)}")
