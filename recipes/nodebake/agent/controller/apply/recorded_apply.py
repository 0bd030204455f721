"""Apply the objects whose revision has changed, and keep the record of applied objects up to date."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ...kube.client import Api
from ..charts.state import Missing
from ..deployment import Plan
from ..inventory import DesiredState, title
from ..objects import credential_objects, definitions, object_record
from ..objects.checkpoint import Checkpoint
from ..objects.object_record import AppliedObject, ObjectRecord
from ..objects.server_side_apply import ServerSideApply, has_same_content, revision_of

ADDON_LABEL = "nodebake.local/addon"  # marks the objects of add-ons in the artifact


def is_recorded(desired: DesiredState, name: str) -> bool:
    """Return whether an object is the operator's or an add-on's. Only such objects can leave the cluster file."""
    return name in desired.digests or ADDON_LABEL in (desired.objects[name]["metadata"].get("labels") or {})


class RecordedApply:
    """A client for one round of writes. Its methods raise AgentError or OSError.

    The record is written once, by save(). If the round ends before, the objects' annotations prevent a second write.

    Args:
        api: A client with the permission to write the objects and the record.
        desired: The objects of the target.
        plan: The plan that has this target.
        checkpoint: Returns the checkpoint that gets an undo record for each object that changes.
    """

    def __init__(
        self, api: Api, desired: DesiredState, plan: Plan, checkpoint: Callable[[], Checkpoint | None] = lambda: None
    ) -> None:
        self._api = api
        self._desired = replace(desired, sequence=plan.target.sequence)
        self._plan = plan
        self._checkpoint = checkpoint
        self._client = ServerSideApply(api)
        self._record = object_record.get(api)
        self._changes: dict[str, AppliedObject | None] = {}  # None removes an entry

    def is_due(self, name: str) -> bool:
        """Return whether the object with this title has to be compared with its revision, and applied if it differs."""
        item = self._desired.objects[name]
        revision = self._desired.revision(name)
        return not any(self._is_applied(stored, revision) for stored in object_record.possible_titles(item))

    def replaces_definition(self, name: str) -> bool:
        """Return whether apply() would overwrite a live CustomResourceDefinition."""
        item = self._desired.objects[name]
        if not (definitions.is_definition(item) and self.is_due(name)):
            return False
        metadata = self._client.find(item)
        return bool(metadata) and revision_of(metadata) != self._desired.revision(name)

    def apply(self, name: str) -> None:
        """Apply the object with this title, unless its revision was applied before."""
        if not self.is_due(name):
            return
        item = self._desired.objects[name]
        revision = self._desired.revision(name)
        if self._is_deleted_namespace(name):
            missing = Missing(item["metadata"]["name"])
            raise AgentError(f"{missing.problem}. Pause the update, and run: {missing.restore_command}")
        if self.replaces_definition(name):
            definitions.prepare(self._api, item, self._plan.approved)
        is_listed = is_recorded(self._desired, name)
        metadata = self._client.apply_once(item, revision, must_stay=is_listed, before=partial(self._save_undo, name))
        if definitions.is_definition(item):
            definitions.take_from_helm(self._api, metadata)
        if is_listed:
            entry = AppliedObject(self._client.path(item), metadata["uid"], revision)
            self._changes[title({**item, "metadata": metadata})] = entry
        else:
            # The operator may have replaced this object of Nodebake before.
            self._changes |= dict.fromkeys(object_record.possible_titles(item))

    def save(self, *, is_complete: bool) -> None:
        """Record the applied objects. After a complete round, mark the entries that the target lacks as removed."""
        object_record.modify(self._api, partial(self._with_changes, is_complete=is_complete))

    def _is_deleted_namespace(self, name: str) -> bool:
        """Return whether an object would create a namespace again, and thereby let its application start empty."""
        item = self._desired.objects[name]
        is_known = name.startswith("Namespace ") and item["metadata"]["name"] in self._record.namespaces
        return is_known and name in self._desired.digests and not self._client.find(item)

    def _save_undo(self, name: str, live: Json) -> None:
        """Save an object before it is written. A rollback undoes no repair of Nodebake's objects, and no credential."""
        stored = self._client.title(self._desired.objects[name])
        if name not in self._desired.digests:
            entry = self._record.entries.get(stored)
            is_missing = not live and entry is not None and stored not in self._record.removed
            is_same = has_same_content(live.get("metadata", {}), self._desired.revision(name))
            if is_missing or is_same or (live and name in credential_objects.maintained(self._desired)):
                return
        if checkpoint := self._checkpoint():
            base = checkpoint.base() if stored in self._record.removed else None
            is_leftover = base is not None and stored not in base.entries  # a rollback has to remove it again
            checkpoint.save_object(stored, {} if is_leftover else live)

    def _is_applied(self, name: str, revision: str) -> bool:
        entry = self._changes.get(name, self._record.entries.get(name))
        if entry is None:
            return False
        if name in self._record.removed and not name.startswith("Job.batch "):
            # The object returns to the artifact. An administrator may have deleted it, because it was removed.
            self._changes[name] = entry._replace(revision="")
            return False
        return entry.revision == revision

    def _with_changes(self, record: ObjectRecord, *, is_complete: bool) -> ObjectRecord:
        entries = {name: entry for name, entry in {**record.entries, **self._changes}.items() if entry is not None}
        if not is_complete:
            return ObjectRecord(entries, [name for name in record.removed if name in entries])
        return ObjectRecord(entries, object_record.missing_from(self._desired.objects.values(), entries))
