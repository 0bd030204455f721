"""The ConfigMap with the backup target's state and lease. With it, status never waits for the target."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field

from nodebake.protocol.typed_json import Reader
from nodebake.protocol.types import Json

from ..kube.client import MERGE, Api, get_object
from ..kube.resources import CONFIG_MAPS, command_to_delete

NAME = "nodebake-backup"
PATH = f"{CONFIG_MAPS}/{NAME}"


@dataclass(frozen=True)
class TargetStatus:
    """The cluster's facts about its backup target. Times are seconds since 1970, or 0.

    Attributes:
        repositories: Name -> ID, for each repository that version 0.4.0 has written to.
        holder: The machine that has had the lease last.
        token: Tells the holder's process from others on that machine.
        renewed: The time at which the holder was last at work, or 0 once the lease is free.
        wanted: The time at which a command last asked a scheduled run for the lease.
        writer: The last machine that could open the target.
        written: The time at which that machine last used the target.
        problem: Why the target cannot be used, or "".
        damage: The findings of the last checks at the attached target, or "".
        targets: Index.id -> the time of the last use, for the last targets. The attached one comes last.
        begun_again: The time at which the attached target was found empty, although the cluster had used another one.
        unsaved: Namespace -> why its objects are not saved as it wishes.
        mixed: Namespace -> why its claims were not copied at one instant the last time.
        untended: Namespace -> why its last maintenance has failed.
        moments: Namespace -> the time of its last whole restore point at the attached target.
        etcd_backup: The time of the newest backup of etcd at that target, from any machine.
    """

    repositories: dict[str, str] = field(default_factory=dict)
    holder: str = ""
    token: str = ""
    renewed: float = 0
    wanted: float = 0
    writer: str = ""
    written: float = 0
    problem: str = ""
    damage: str = ""
    targets: dict[str, float] = field(default_factory=dict)
    begun_again: float = 0
    unsaved: dict[str, str] = field(default_factory=dict)
    mixed: dict[str, str] = field(default_factory=dict)
    untended: dict[str, str] = field(default_factory=dict)
    moments: dict[str, float] = field(default_factory=dict)
    etcd_backup: float = 0

    @classmethod
    def parse(cls, config_map: Json) -> TargetStatus:
        """Return the status in a ConfigMap, which may be {}, or raise UnreadableRecord."""
        return _STATUS.parse_values(config_map.get("data", {}))

    @classmethod
    def read(cls, api: Api) -> TargetStatus:
        """Return the stored status."""
        return cls.parse(get_object(api, PATH))


_STATUS = Reader(
    TargetStatus,
    f"the ConfigMap {NAME}",
    f"Make sure that the backup target is attached, and run: {command_to_delete(NAME)}",
)


def update(api: Api, **fields: object) -> None:
    """Change fields of the status."""
    api.call("PATCH", PATH, {"data": encoded(fields)}, kind=MERGE)


def encoded(fields: Mapping[str, object]) -> dict[str, str]:
    """Return fields of the status as the data of its ConfigMap."""
    return {name: json.dumps(value) for name, value in fields.items()}
