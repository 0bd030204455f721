"""Record the restores of namespaces that have begun, so that status reports them and a repetition finishes them.

The ConfigMap kube-system/nodebake-restores has one key for each such namespace. Only control planes may write it.
All functions raise AgentError or OSError.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field

from nodebake.protocol.typed_json import Reader

from ..kube.client import MERGE, Api, get_object, try_call
from ..kube.resources import CONFIG_MAPS, command_to_delete

_NAME = "nodebake-restores"
_PATH = f"{CONFIG_MAPS}/{_NAME}"


@dataclass(frozen=True)
class Progress:
    """The confirmed choices of one restore, and how far it has come.

    Attributes:
        target: Index.id of the backup target that has the restore point.
        run: RestorePoint.run.
        keeps_data: The operator has given --keep-data.
        without: The values of --without.
        taken: NAMESPACE/CLAIM -> the name of the deleted claim's data that is moving into that claim.
        filled: NAMESPACE/CLAIM -> UID, for the claims that have their data. Their pods may have written since.
        has_data: All claims have their data.
        stale: The titles of the replaced Secrets and ConfigMaps whose pods still have to restart.
        kept: The filled claims that have kept their newest data.
        statuses: The titles of the custom resources that still have to get their saved status.
    """

    target: str
    run: int
    keeps_data: bool = False
    without: list[str] = field(default_factory=list)
    taken: dict[str, str] = field(default_factory=dict)
    filled: dict[str, str] = field(default_factory=dict)
    has_data: bool = False
    stale: list[str] = field(default_factory=list)
    kept: list[str] = field(default_factory=list)
    statuses: list[str] = field(default_factory=list)


_PROGRESS = Reader(
    Progress,
    f"the ConfigMap {_NAME}",
    f"To forget the unfinished restores of namespaces, run: {command_to_delete(_NAME)}",
)


def command(namespace: str) -> str:
    """Return the command that restores a namespace, or finishes its restore."""
    return f"kubectl nodebake restore namespace {namespace}"


def read(api: Api) -> dict[str, Progress]:
    """Return namespace -> progress, for the unfinished restores."""
    return {namespace: _PROGRESS.parse(text) for namespace, text in get_object(api, _PATH).get("data", {}).items()}


def write(api: Api, namespace: str, progress: Progress | None) -> None:
    """Store the progress of a restore. None ends the restore."""
    try_call(api, "POST", CONFIG_MAPS, {"metadata": {"name": _NAME}})
    api.call("PATCH", _PATH, {"data": {namespace: json.dumps(asdict(progress)) if progress else None}}, kind=MERGE)
