"""Find the objects that Helm leaves behind, and record them as pending removals.

Helm deletes only objects of the one revision that it replaces, and only if the run succeeds. So it forgets hooks, and
what failed runs have created. A tenant's label, annotation or finalizer also makes Helm skip an object.
The functions raise AgentError or OSError.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace

from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json
from nodebake.protocol.updates.approvals import BINDINGS, RELEASE

from ...kube.client import APPLY, METADATA, Api, get_object
from .. import prune
from ..inventory import title
from ..objects import data_objects, object_record
from ..objects.object_record import AppliedObject, ObjectRecord
from ..objects.server_side_apply import ServerSideApply
from .stored_release import HOOK, RESOURCE_POLICY, StoredRelease, annotations_of, titles_of

log = logging.getLogger(__name__)


def find(api: Api, release: StoredRelease, objects: Iterable[Json], used: Collection[str]) -> dict[str, AppliedObject]:
    """Return title -> entry for those of a release's objects that exist, except data, keys and those in `used`."""
    applied = {name for name, entry in object_record.get(api).entries.items() if not entry.revision.startswith(RELEASE)}
    client = ServerSideApply(api)
    leftovers = {}
    for listed_name, item in {title(item): item for item in objects}.items():
        if listed_name in used or RESOURCE_POLICY in annotations_of(item):
            continue
        try:
            path = client.path(item)
            metadata = api.call("GET", path, accept=METADATA)["metadata"]
        except (AgentError, TimeoutError) as error:  # usually, the object is gone
            log.debug("cannot follow up on %s: %s", listed_name, error)
            continue
        name = title({**item, "metadata": metadata})
        if name in applied or name in used or data_objects.holds_data(name) or release.reason_to_keep_key(name):
            continue
        # An old revision may list an object that someone else has created since.
        needs_no_proof = name in release.titles or HOOK in annotations_of(item) or data_objects.is_always_removed(name)
        entry = AppliedObject(path, metadata["uid"], f"{RELEASE}{release.title}")
        owner = prune.release_of(metadata)
        if owner == release.title or (needs_no_proof and not prune.is_in_release(api, name, owner)):
            leftovers[name] = entry
    return leftovers


def record(api: Api, release: StoredRelease, objects: Iterable[Json], used: Collection[str]) -> None:
    """Make the result of find() pending removals, and take back those that the release uses again."""
    leftovers = find(api, release, objects, used)
    own = f"{RELEASE}{release.title}"

    def update(stored: ObjectRecord) -> ObjectRecord:
        earlier = {name: entry for name, entry in stored.entries.items() if entry.revision.startswith(RELEASE)}
        keys = [name for name, entry in earlier.items() if entry.revision == own and release.reason_to_keep_key(name)]
        stored = stored.without({name: earlier[name] for name in earlier.keys() & {*used, *leftovers, *keys}})
        new = {name: entry for name, entry in leftovers.items() if name not in stored.entries}
        return replace(stored, entries={**stored.entries, **new}, removed=[*stored.removed, *new])

    object_record.modify(api, update)


def collect(api: Api, before: StoredRelease) -> None:
    """Record the leftovers after a run of Helm. Delete the Roles and RoleBindings that Helm has skipped."""
    after = StoredRelease(api, before.title)
    record(api, before, [*before.objects.values(), *before.untracked()], after.used)
    for name, entry in find(api, before, before.deployed, after.used).items():
        if data_objects.api_group(name) == data_objects.RBAC and "/namespaces/" in entry.path:
            try:
                prune.request_deletion(api, name, entry)
            except (AgentError, TimeoutError) as error:
                log.debug("cannot follow up on %s: %s", name, error)


def clear_the_way(api: Api, release: StoredRelease, approved: Mapping[str, str]) -> None:
    """Delete the extensions and failed hooks that a rollback's plan has named, because they may block Helm."""
    for name, entry in find(api, release, release.extensions + release.failed_hooks(), ()).items():
        if approved.get(name) == entry.uid:
            with suppress(AgentError, TimeoutError):  # usually, the object is gone
                prune.request_deletion(api, name, entry)


def revoke(api: Api, before: StoredRelease, rendered: Collection[Json]) -> None:
    """Take away the permissions that a failed upgrade should have taken away. Any tenant can make an upgrade fail."""
    wanted = {title(item): item for item in rendered}
    dropped = find(api, before, before.permissions, titles_of(rendered))
    for item in before.permissions:
        try:
            for name in titles_of([item]) & dropped.keys():
                prune.request_deletion(api, name, dropped[name])
            if title(item) in wanted:
                _narrow(api, item, wanted[title(item)])
        except (AgentError, TimeoutError) as error:
            log.warning("cannot revoke %s: %s", title(item), error)


def _narrow(api: Api, old: Json, new: Json) -> None:
    """Apply a role or binding that loses entries. Under another name than Helm's, `helm rollback` would conflict."""
    key = "subjects" if title(new).startswith(BINDINGS) else "rules"
    # The role of a binding is immutable, so a binding with another role can only lose its subjects.
    entries = (new.get(key) or []) if new.get("roleRef") == old.get("roleRef") else []
    if all(entry in entries for entry in old.get(key) or ()):
        return
    path = ServerSideApply(api).path(old)
    if live := get_object(api, path, METADATA):
        metadata = {field: live["metadata"].get(field) for field in ("name", "labels", "annotations")}
        options = {"fieldManager": "helm", "force": "true"}
        api.call("PATCH", path, {**old, "metadata": metadata, key: entries}, query=options, kind=APPLY)
