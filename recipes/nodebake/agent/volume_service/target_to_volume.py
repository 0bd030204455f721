"""Fill a volume with a copy from the backup target, or with an archive that the control plane sends."""

from __future__ import annotations

from pathlib import Path

from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ..host.system import System
from ..volumes import tar_stream, tunnel
from ..volumes.calls import Fill, Replaced
from . import replacement, sandboxed_restic
from .caller import Caller

_MAX_NAMES = 1000  # of those that were left out


def fill(system: System, caller: Caller, request: Fill) -> Replaced:
    """Replace the data, and report where the old data is."""
    if request.snapshot:
        try:
            sandboxed_restic.program(system)
        except AgentError:  # the node was installed from an ISO that had no backup target
            return Replaced(lacks_restic=True)

    def write(new: Path) -> list[str]:
        with caller.interruptible():  # a swap that has begun is finished
            if request.snapshot:
                return _restore(system, caller, request, new)
            with tunnel.connect(system, request.access.tunnel) as connection:
                connection.settimeout(None)
                with connection.makefile("rb") as stream:
                    return tar_stream.unpack(stream, request.end_mark.encode(), new)

    return replacement.replace_data(system, request.volume, request.subdirectory, write, label=request.label)


def _restore(system: System, caller: Caller, request: Fill, new: Path) -> list[str]:
    """Restore an untrusted snapshot, and return the names of what was left out."""
    left_out: list[str] = []

    def observe(message: Json) -> None:
        if message["message_type"] == "status":
            tar_stream.require_room(new, 0)
            done, total = (message.get(key, 0) / 1e6 for key in ("bytes_restored", "total_bytes"))
            files = f"{message.get('files_restored', 0)} of {message.get('total_files', 0)} files"
            caller.report(f"{request.claim}: {done:.0f} of {total:.0f} MB, {files}")
        elif not message["error"].get("message", "").startswith("xattr."):
            raise AgentError(f"restic cannot restore {sandboxed_restic.error_text(message)}")
        elif len(left_out) < _MAX_NAMES:
            left_out.append(f"{sandboxed_restic.name_of(message)} (an attribute)")

    new.mkdir(exist_ok=True)
    arguments = ["restore", "--no-lock", "--sparse", f"--target={sandboxed_restic.RESTORED}"]
    arguments += [f"--include-xattr={prefix}*" for prefix in tar_stream.ATTRIBUTES]
    sandboxed_restic.run(system, request.access, [*arguments, request.snapshot], observe, directory=new)
    tar_stream.require_room(new, 0)
    return left_out + tar_stream.disarm(new)
