"""The roster: the etcd members that the cluster file lists."""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from nodebake.protocol import paths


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
    install_by: datetime


def read() -> Roster:
    """Return the roster in this machine's node files."""
    fields = json.loads(Path(paths.ETCD_ROSTER).read_text())
    return Roster(install_by=datetime.fromisoformat(fields.pop("installBy")), **fields)
