"""List this node's set-aside data for a control plane, and send it there for the claim on another disk or node."""

from __future__ import annotations

from contextlib import closing

from nodebake.protocol.errors import AgentError

from ..host.log import printable
from ..host.system import System
from ..volumes import calls, set_aside, tar_stream, tunnel
from ..volumes.program import Program
from ..volumes.set_aside import Entry
from ..volumes.set_aside_list import Listing
from . import relocation, set_aside_expiry
from .caller import Caller


def list_entries(system: System, claim: str) -> Listing:
    """Return the listing of the set-aside data that belongs to NAMESPACE/CLAIM."""
    return Listing.of([entry for entry in set_aside_expiry.entries(system) if entry.claim == claim])


def send(system: System, caller: Caller, request: calls.SendSetAside) -> None:
    """Send set-aside data, or the data of a held volume, as a tar archive."""
    entry = Entry(request.path, request.name)
    is_held = request.name == calls.HELD
    if not entry.claim or not (is_held or entry in set_aside.scan(system)):
        raise AgentError(f"{printable(request.name)} no longer exists")
    with (
        caller.interruptible(),
        relocation.held_data(system, entry.volume) if is_held else set_aside.taken(system, entry) as data,
        tunnel.connect(system, request.tunnel) as connection,
        closing(Program(tar_stream.pack_command(data))) as tar,
    ):
        connection.settimeout(None)
        while chunk := tar.output.read(tar_stream.CHUNK_BYTES):
            connection.sendall(chunk)
        if tar.wait():
            raise AgentError(f"tar could not read all of {data}")
        connection.sendall(request.end_mark.encode())
