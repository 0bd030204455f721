"""The two parts of a generation, between which a rollback chooses. No I/O.

Settings are the files that the LISTINGS name, and a rollback restores them. All other node files are the identity:
keys, accounts, members, denials and addresses. A rollback keeps the newest identity.

Nodebake's own Kubernetes objects are settings, unless they have the label PART_LABEL.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple

from .. import paths
from ..typed_json import Reader
from ..types import Json

LISTINGS = (paths.SETTINGS, paths.NODE_SETTINGS, paths.MACHINE_SETTINGS)
PART_LABEL = "nodebake.local/part"
IDENTITY = {PART_LABEL: "identity"}  # follows the newest generation without a plan
ACCESS = {PART_LABEL: "access"}  # the newest generation may restrict it, but only the target widens it
AUTHORITY_LABEL = "nodebake.local/authority"  # names the CA in an add-on's ConfigMap (ca.crt) or APIService (caBundle)
KUBELET_CA = {**IDENTITY, AUTHORITY_LABEL: "kubelet-serving"}
FRONT_PROXY_CA = {**IDENTITY, AUTHORITY_LABEL: "front-proxy"}
READER_LABEL = "nodebake.local/read-by"  # names the Deployment whose pods read that ConfigMap only when they start
# In the form of a placement policy, these texts stand for two lists in CEL expressions.
TAINTED_NODES = "@TAINTED_NODES@"
TAINT_KEYS = "@TAINT_KEYS@"


class PartDescription(NamedTuple):
    """The content of paths.SETTINGS_PART or paths.IDENTITY_PART.

    Attributes:
        needs: Path of a file that this part needs -> the key of the cluster file that creates the file.
        joined: Path -> the files of both parts whose concatenation it is, for a program that cannot include files.
        permits: Everything that the API server accepts or leaves unrecorded with these settings. Each entry is a text
            for the operator. Details that may be secret follow after a tab.
    """

    needs: Mapping[str, str] = MappingProxyType({})
    joined: Mapping[str, Sequence[str]] = MappingProxyType({})
    permits: Sequence[str] = ()

    def encode(self) -> bytes:
        """Serialize the description."""
        return json.dumps(self._asdict(), indent=1, default=dict).encode() + b"\n"

    @classmethod
    def parse(cls, text: str | None) -> PartDescription:
        """Parse the result of encode(). A missing file gives an empty description. Raise UnreadableRecord."""
        return cls() if text is None else DESCRIPTION.parse(text)

    def permitted_beyond(self, other: PartDescription) -> list[str]:
        """Return the texts of what these settings permit and the other settings do not, sorted."""
        return sorted({entry.partition("\t")[0] for entry in self.permits if entry not in other.permits})


DESCRIPTION = Reader(
    PartDescription,
    f"{paths.SETTINGS_PART} or {paths.IDENTITY_PART} of a generation",
    "To take the generation from the cluster, run on a control plane: sudo nodebake update rollback",
    required=("needs", "joined", "permits"),
)


def fill_placement(form: Json, taints: Mapping[str, Sequence[str]]) -> Json:
    """Return the placement policy for control planes with these taints: name -> "key=value:Effect" for each taint."""
    names = set()
    keys = set()
    for name in taints:
        for taint in taints[name]:
            if not taint.endswith(":PreferNoSchedule"):
                names.add(name)
                keys |= {"", taint.partition("=")[0]}  # an empty key tolerates every taint
    text = json.dumps(form)
    for blank, values in ((TAINTED_NODES, names), (TAINT_KEYS, keys)):
        text = text.replace(blank, json.dumps(sorted(values)).replace('"', r"\""))
    return dict(json.loads(text))
