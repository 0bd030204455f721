"""Return objects to their undo records. The plan and the controller use the same steps.

The functions raise AgentError or OSError.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes.workloads import condition
from nodebake.protocol.types import Json
from nodebake.protocol.updates.approvals import RECREATED

from ..kube.client import MERGE, METADATA, Api, get_object, is_unavailable
from . import inventory_configmap, prune
from .deployment import Plan
from .objects import data_objects, object_record, owned_fields
from .objects.checkpoint import Base, Checkpoint, Kind
from .objects.object_record import AppliedObject, ObjectRecord
from .objects.server_side_apply import MANAGER, ServerSideApply, revision_of


@dataclass(frozen=True, slots=True)
class Step:
    """The return of one object.

    Attributes:
        title: The title of the stored object.
        path: Its URL path.
        item: The object to apply.
        live: The stored object, or {}.
        manager: The field manager that applies it.
    """

    title: str
    path: str
    item: Json
    live: Json
    manager: str

    @classmethod
    def back_to(cls, client: ServerSideApply, saved: Json, manager: str = MANAGER) -> Step:
        """Return the step that restores a saved object."""
        path = client.path(saved)
        live = get_object(client.api, path)
        manager = manager if live else MANAGER  # Helm would later erase the fields that its chart does not have
        return cls(client.title(saved), path, owned_fields.to_restore(saved, live, manager), live, manager)

    def make_room(self, api: Api, approved: Mapping[str, str]) -> bool:
        """Delete the object if the plan has named it as one with an immutable field. Return whether it was deleted."""
        metadata = self.live.get("metadata", {})
        is_recreated = bool(metadata) and approved.get(f"{RECREATED}{self.title}") == metadata["uid"]
        if is_recreated:
            if reason := data_objects.DataObjects(api).reason_to_keep(self.title, metadata):
                raise AgentError(f"cannot recreate {self.title}: {reason}")
            prune.request_deletion(api, self.title, AppliedObject(self.path, metadata["uid"], ""))
            metadata = get_object(api, self.path, METADATA).get("metadata", {})
        elif keys := self.stale_keys:
            api.call("PATCH", self.path, {"data": dict.fromkeys(keys)}, kind=MERGE, accept=METADATA)
        if "deletionTimestamp" in metadata:
            raise AgentError(f"{self.title} is still being deleted")
        return is_recreated

    @property
    def stale_keys(self) -> list[str]:
        """The keys that a Secret has to lose before it is applied."""
        return owned_fields.stale_keys(self.live, self.item, self.manager)


def restore(client: ServerSideApply, saved: Json, approved: Mapping[str, str], manager: str = MANAGER) -> Json:
    """Restore a saved object, and return its stored metadata."""
    step = Step.back_to(client, saved, manager)
    if step.make_room(client.api, approved):
        step = Step.back_to(client, saved, manager)
    stored = client.patch(step.item, step.manager)
    if manager == MANAGER and owned_fields.has_helm(stored) and not owned_fields.has_helm(saved):
        client.patch(owned_fields.identity(saved), "helm")  # a release has adopted it, so drop the chart's fields
    return dict(stored["metadata"])


def returning(records: Mapping[str, Json]) -> dict[str, Json]:
    """Return title -> saved object for the undo records that are applied, in that order.

    Webhooks and policies come first, because they may block all other objects, and then Namespaces, whose labels may
    refuse pods. A Job that had ended does not run again.
    """

    def has_ended(item: Json) -> bool:
        return bool(condition(item, "Complete") or condition(item, "Failed"))

    def rank(name: str) -> tuple[bool, bool, bool, str]:
        is_extension = data_objects.api_group(name) in data_objects.EXTENSIONS
        return not is_extension, not name.startswith("Namespace "), "spec" in records[name], name

    names = [name for name, item in records.items() if item and not (name.startswith("Job.batch ") and has_ended(item))]
    return {name: records[name] for name in sorted(names, key=rank)}


def record_after(record: ObjectRecord, base: Base, records: Mapping[str, Json]) -> ObjectRecord:
    """Return the record of applied objects after a rollback, in which the added objects are pending removals. No I/O.

    An object that existed before an update adopted it stays in the cluster, and leaves the record.
    """
    entries = base.entries | {
        name: entry for name, entry in record.entries.items() if name in base.entries or not records.get(name)
    }

    def is_added(name: str) -> bool:
        if name not in base.entries or records.get(name) == {}:
            return True
        # An earlier round has found that the object was missing at the checkpoint, and has deleted its undo record.
        old = base.entries[name]
        is_changed = entries[name].uid != old.uid and entries[name].revision != old.revision and not old.is_own
        return is_changed and name in record.removed and name not in records

    return ObjectRecord(entries, list(filter(is_added, entries)))


def run(
    api: Api,
    plan: Plan,
    read_plan: Callable[[], Plan],
    is_due: Callable[[str], bool],
    on_refusal: Callable[[str, Json, Exception], str],
    obstacle: str = "",
) -> None:
    """Restore the objects, and then make the checkpoint's inventory the deployed one. This can be repeated.

    Args:
        api: A client that may do everything.
        read_plan: Returns the present plan. The function stops if that is another plan.
        is_due: Gets a title. Returns False while a refused object has to wait.
        on_refusal: Gets the title, the object and the error. Returns the reason for the record.
        obstacle: Why all objects have to wait, or "". The record then lists them as refused for this reason.
    """
    checkpoint = Checkpoint(api, plan.target.build)
    base = checkpoint.base()
    if base is None:
        raise AgentError(f"the undo records of generation {plan.target.build.number} are gone")
    records = checkpoint.read(Kind.OBJECT)
    for name, entry in object_record.get(api).entries.items():
        if data_objects.api_group(name) in data_objects.EXTENSIONS and plan.approved.get(name) == entry.uid:
            with suppress(AgentError):  # the regular removal follows, and reports its error
                prune.request_deletion(api, name, entry)
    client = ServerSideApply(api)
    restored = {}
    refused = {}
    waiting = {name for name in returning(records) if obstacle or not is_due(name)}
    due = {name: saved for name, saved in returning(records).items() if name not in waiting}
    object_record.modify(api, partial(_without_revisions, titles=due))
    for name, saved in due.items():
        if read_plan() != plan:
            return
        try:
            metadata = restore(client, saved, plan.approved)
            restored[name] = AppliedObject(client.path(saved), metadata["uid"], revision_of(metadata))
        except Exception as error:  # no error of one object may delay the others
            if is_unavailable(error):
                api.ready()  # raises if the API server is the cause, so that no object is blamed
            refused[name] = on_refusal(name, saved, error)

    def update(stored: ObjectRecord) -> ObjectRecord:
        after = record_after(stored, base, records)
        return replace(after, entries={name: restored.get(name, entry) for name, entry in after.entries.items()})

    if read_plan() != plan:
        return
    object_record.modify(api, update)
    for name in records.keys() - waiting - refused.keys():
        try:
            checkpoint.forget(Kind.OBJECT, name)
        except (AgentError, TimeoutError) as error:  # a chart's webhook may refuse that until Helm has run
            refused[name] = on_refusal(name, records[name] or inventory_configmap.REFERENCE, error)
    while record := inventory_configmap.get(api):
        if record.deployed and record.sequence > plan.target.sequence:
            return
        # Nodebake's identity objects may depend on the deployed inventory, and a restored object may have an old CA.
        applied = record.applied and record.has_deployed(plan.target) and not restored
        remaining = {name: obstacle or record.refused.get(name, "") for name in waiting} | refused
        result = replace(record, deployed=base.inventory, sequence=plan.target.sequence)
        if inventory_configmap.put(api, replace(result, applied=applied, refused=remaining)):
            return


def _without_revisions(record: ObjectRecord, titles: Collection[str]) -> ObjectRecord:
    """Let the next update check these objects. After an interrupted rollback, it would take them for applied."""
    unknown = {name: entry._replace(revision="") for name, entry in record.entries.items() if name in titles}
    return replace(record, entries={**record.entries, **unknown})
