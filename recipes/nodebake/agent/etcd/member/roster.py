"""The roster: the etcd members that the cluster file lists."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Annotated

from nodebake.protocol import paths
from nodebake.protocol.typed_json import APPLY_AGAIN, Key, Reader


@dataclass(frozen=True)
class Roster:
    """The machines of the cluster file, as one build knew them.

    Attributes:
        generation: Number of the build. Later builds have higher numbers.
        members: Name -> peer URL of each etcd member.
        kubelets: Name -> IP address of each machine with a kubelet.
        install_by: Time at which the build's installation media expire.
    """

    generation: int
    members: dict[str, str]
    kubelets: dict[str, str]
    install_by: Annotated[datetime, Key("installBy")]


_ROSTER = Reader(Roster, paths.ETCD_ROSTER, APPLY_AGAIN)


def read() -> Roster:
    """Return the roster in this machine's node files."""
    return _ROSTER.parse(Path(paths.ETCD_ROSTER).read_bytes())
