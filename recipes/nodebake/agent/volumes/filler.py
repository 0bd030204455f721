"""The program `fill-volume`, which fetches new data for a volume on its node. delivery.py runs it."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from pathlib import Path

from nodebake.protocol.errors import AgentError
from nodebake.protocol.typed_json import Reader
from nodebake.protocol.types import Json

from ..host.system import System
from . import confined, entrance, on_node, tree
from .channel import Link
from .confined import Access
from .directory import LocalVolume

LACKS_RESTIC = {"lacks_restic": True}  # the result if nothing was done
_MAX_NAMES = 1000  # of those that were left out


@dataclass(frozen=True)
class Request:
    """The replacement of a volume's data with a snapshot, or with a tar archive that the control plane sends.

    Attributes:
        claim: NAMESPACE/CLAIM of the data.
        volume: The volume.
        subdirectory: The part of the volume that the data replaces, or "".
        access: The repository. For an archive, only the entrance is set.
        snapshot: The ID of the snapshot, or "".
        end_mark: The text that follows the archive, or "".
        label: See on_node.replace().
    """

    claim: str
    volume: LocalVolume
    subdirectory: str
    access: Access
    snapshot: str = ""
    end_mark: str = ""
    label: str = ""


def main() -> None:
    """Replace the data, and report where the old data is."""
    Link.serve(Reader(Request, "the control plane's request", "Update all machines"), partial(_replace, System()))


def _replace(system: System, link: Link, request: Request) -> Json:
    if request.snapshot:
        try:
            confined.program(system)
        except AgentError:  # the node was installed from an ISO that had no backup target
            return LACKS_RESTIC

    def fill(new: Path) -> list[str]:
        with link.interruptible():  # a swap that has begun is finished
            if request.snapshot:
                return _restore(system, link, request, new)
            with entrance.connect(system, request.access.entrance) as connection:
                connection.settimeout(None)
                with connection.makefile("rb") as stream:
                    return tree.unpack(stream, request.end_mark.encode(), new)

    return on_node.replace_data(system, request.volume, request.subdirectory, fill, label=request.label)


def _restore(system: System, link: Link, request: Request, new: Path) -> list[str]:
    """Restore an untrusted snapshot, and return the names of what was left out."""
    left_out: list[str] = []

    def observe(message: Json) -> None:
        if message["message_type"] == "status":
            tree.require_room(new, 0)
            done, total = (message.get(key, 0) / 1e6 for key in ("bytes_restored", "total_bytes"))
            files = f"{message.get('files_restored', 0)} of {message.get('total_files', 0)} files"
            link.report(f"{request.claim}: {done:.0f} of {total:.0f} MB, {files}")
        elif not message["error"].get("message", "").startswith("xattr."):
            raise AgentError(f"restic cannot restore {confined.error_text(message)}")
        elif len(left_out) < _MAX_NAMES:
            left_out.append(f"{confined.name_of(message)} (an attribute)")

    new.mkdir(exist_ok=True)
    arguments = ["restore", "--no-lock", "--sparse", f"--target={confined.RESTORED}"]
    arguments += [f"--include-xattr={prefix}*" for prefix in tree.ATTRIBUTES]
    confined.run(system, request.access, [*arguments, request.snapshot], observe, directory=new)
    tree.require_room(new, 0)
    return left_out + tree.disarm(new)
