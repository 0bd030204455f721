"""The program `serve-volumes`, which carries out a control plane's calls on this node."""

from __future__ import annotations

from nodebake.protocol.typed_json import Reader

from ..host.system import System
from ..volumes import calls
from ..volumes.calls import Call
from ..volumes.messages import REQUEST, Request
from . import clone_finder, holds, relocation, replacement, set_aside_sender, target_to_volume, volume_to_target
from .caller import Caller
from .dispatcher import Dispatcher


def main() -> None:
    """Answer calls until the control plane is gone."""
    Dispatcher(REQUEST.parse, answer).run()


def answer(request: Request, caller: Caller) -> object:
    """Carry out the call in a request, and return its answer."""
    kinds = {kind.__name__: kind for kind in Call.__subclasses__()}
    if request.name not in kinds:
        raise REQUEST.error("this version of Nodebake does not know the call")
    return carry_out(Reader(kinds[request.name], REQUEST.name, REQUEST.remedy).convert(request.fields), caller)


def carry_out(call: Call[object], caller: Caller) -> object:
    """Carry out a call, and return its answer."""
    system = System()
    match call:
        case calls.Inspect(volume):
            return holds.inspect(system, volume)
        case calls.Hold(volume):
            holds.hold(system, volume)
        case calls.Release(volume):
            holds.release(system, volume)
        case calls.Move(volume, earlier, origin, label):
            return replacement.replace_data(system, volume, "", None, earlier=earlier, origin=origin, label=label)
        case calls.CloneHeld(volume):
            return replacement.set_clone_aside(system, volume)
        case calls.Vacate(volume):
            return relocation.vacate(system, volume)
        case calls.Measure(volume):
            return relocation.measure(system, volume)
        case calls.Digest(volume):
            return relocation.digest(system, caller, volume)
        case calls.Peek(volume, paths):
            return holds.peek(system, volume, paths)
        case calls.Fill():
            return target_to_volume.fill(system, caller, call)
        case calls.CopyVolumes():
            return volume_to_target.copy_all(system, caller, call)
        case calls.CopyAtBarrier(request):
            return volume_to_target.copy_all(system, caller, request, caller.vote)
        case calls.FindClones():
            return clone_finder.find_all(system, caller, call)
        case calls.ListSetAside(claim):
            return set_aside_sender.list_entries(system, claim)
        case calls.SendSetAside():
            set_aside_sender.send(system, caller, call)
    return calls.Done()
