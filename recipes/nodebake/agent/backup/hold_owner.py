"""Record on a PersistentVolume which restore holds it. Only that restore, or the operator, may release the volume."""

from __future__ import annotations

import json
from contextlib import suppress
from enum import StrEnum
from typing import NamedTuple

from nodebake.protocol.backups import claims
from nodebake.protocol.typed_json import Reader, UnreadableRecord
from nodebake.protocol.types import Json

from ..host.log import printable
from ..kube.client import MERGE, Api
from ..kube.resources import VOLUMES

COMMAND = "nodebake.local/finish-restore-with"  # a volume is held while it has this annotation
HOLD = "nodebake.local/held-by"


class Owner(StrEnum):
    """The kinds of restores."""

    CLAIM = "claim"
    NAMESPACE = "namespace"
    MACHINE = "machine"
    SITE = "site"
    ROLLBACK = "rollback"


class Hold(NamedTuple):
    """The restore that holds a volume, and the command that finishes that restore. Status shows the command."""

    owner: Owner
    command: str


_HOLD = Reader(Hold, f"the volume's annotation {HOLD}", "The next restore replaces the annotation")
# Version 0.5.0 stores only the command. These are its words after `kubectl nodebake` or `sudo nodebake`.
_COMMANDS_OF_0_5: dict[tuple[str, ...], Owner] = {
    ("restore", "namespace"): Owner.NAMESPACE,
    ("restore", "site"): Owner.SITE,
    ("update", "rollback"): Owner.ROLLBACK,
}


def read(volume: Json) -> Hold | None:
    """Return the hold of a PersistentVolume, or None if no restore has begun."""
    annotations = claims.annotations_of(volume)
    if not (command := annotations.get(COMMAND)):
        return None
    owner = _COMMANDS_OF_0_5.get(tuple(command.split()[2:4]), Owner.CLAIM)
    with suppress(UnreadableRecord):
        stored = _HOLD.parse(annotations.get(HOLD, ""))
        if stored.command == command:  # after a rollback, version 0.5.0 may have ended that hold and begun another
            owner = stored.owner
    return Hold(owner, printable(command, 1000))


def write(api: Api, volume: Json, hold: Hold | None) -> None:
    """Record the hold of a PersistentVolume. None removes the record."""
    annotations = {COMMAND: hold.command, HOLD: json.dumps(hold._asdict())} if hold else dict.fromkeys((COMMAND, HOLD))
    api.call("PATCH", f"{VOLUMES}/{volume['metadata']['name']}", {"metadata": {"annotations": annotations}}, kind=MERGE)
