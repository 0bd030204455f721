"""The roster: the members that the cluster file lists. etcd stores the newest roster that any machine has brought."""

from __future__ import annotations

import base64
import json
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from ...protocol import paths
from ..client import Etcd, EtcdError

_KEY = base64.b64encode(b"/nodebake/roster").decode()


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


def newest_members(etcd: Etcd, roster: Roster) -> dict[str, str]:
    """Store a roster in etcd unless a newer one is there. Return the newest one's members.

    Raises:
        EtcdError: etcd does not answer, or another machine has stored a roster at the same time.
    """
    revision = "0"
    for entry in etcd.call("kv/range", {"key": _KEY}).get("kvs", ()):
        generation, members = json.loads(base64.b64decode(entry["value"]))
        if generation >= roster.generation:
            return dict(members)
        revision = entry["mod_revision"]
    value = base64.b64encode(json.dumps([roster.generation, roster.members]).encode()).decode()
    unchanged = {"key": _KEY, "target": "MOD", "mod_revision": revision}
    transaction = {"compare": [unchanged], "success": [{"request_put": {"key": _KEY, "value": value}}]}
    if not etcd.call("kv/txn", transaction).get("succeeded"):
        raise EtcdError("cannot store the list of members in etcd: another machine has changed it at the same time")
    return roster.members
