"""Apply the objects whose revision has changed, and keep the record of applied objects up to date."""

from __future__ import annotations

from ..kube.client import Api
from . import object_record
from .inventory import DesiredState, title
from .object_record import AppliedObject, ObjectRecord
from .server_side_apply import ServerSideApply

ADDON_LABEL = "nodebake.local/addon"  # marks the objects of add-ons in the artifact


def _is_recorded(desired: DesiredState, name: str) -> bool:
    return name in desired.digests or ADDON_LABEL in (desired.objects[name]["metadata"].get("labels") or {})


class RecordedApply:
    """A client for one round of writes. Its methods raise AgentError or OSError.

    The record is written once, by save(). If the round ends before, the objects' annotations prevent a second write.

    Args:
        api: A client with the permission to write the objects and the record.
        desired: The content of the artifact.
    """

    def __init__(self, api: Api, desired: DesiredState) -> None:
        self._api = api
        self._desired = desired
        self._client = ServerSideApply(api)
        self._record = object_record.get(api)
        self._changes: dict[str, AppliedObject | None] = {}  # None removes an entry

    def apply(self, name: str) -> None:
        """Apply the artifact's object with this title, unless its revision was applied before."""
        item = self._desired.objects[name]
        revision = self._desired.revision(name)
        titles = object_record.possible_titles(item)
        if not _is_recorded(self._desired, name):
            self._client.apply_once(item, revision)
            self._changes |= dict.fromkeys(titles)  # the operator may have replaced this object of Nodebake before
            return
        if any(self._is_applied(stored_title, revision) for stored_title in titles):
            return
        metadata = self._client.apply_once(item, revision, must_stay=True)
        entry = AppliedObject(self._client.path(item), metadata["uid"], revision)
        self._changes[title({**item, "metadata": metadata})] = entry

    def save(self) -> None:
        """Record the applied objects, and mark the entries that the artifact does not have as removed."""
        object_record.modify(self._api, self._with_changes)

    def _is_applied(self, name: str, revision: str) -> bool:
        entry = self._changes.get(name, self._record.entries.get(name))
        if entry is None:
            return False
        if name in self._record.removed and not name.startswith("Job.batch "):
            # The object returns to the artifact. An administrator may have deleted it, because it was removed.
            self._changes[name] = entry._replace(revision="")
            return False
        return entry.revision == revision

    def _with_changes(self, record: ObjectRecord) -> ObjectRecord:
        entries = {name: entry for name, entry in {**record.entries, **self._changes}.items() if entry is not None}
        generation = self._desired.inventory.generation
        if generation < record.generation:  # an older artifact lacks the new objects, and must not remove them
            return ObjectRecord(record.generation, entries, [name for name in record.removed if name in entries])
        return ObjectRecord(generation, entries, object_record.missing_from(self._desired.objects.values(), entries))
