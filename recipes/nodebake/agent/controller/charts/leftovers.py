"""Find the objects that Helm should have deleted. A tenant's label, annotation or finalizer makes Helm skip one."""

from __future__ import annotations

import logging
from dataclasses import replace

from nodebake.protocol.consent import RELEASE
from nodebake.protocol.errors import AgentError

from ...kube.client import METADATA, Api
from .. import data_objects, object_record, prune
from ..inventory import title
from ..object_record import AppliedObject, ObjectRecord
from ..server_side_apply import ServerSideApply
from .stored_release import RESOURCE_POLICY, StoredRelease

log = logging.getLogger(__name__)


def collect(api: Api, release: str, before: StoredRelease) -> None:
    """Record the leftovers of a run of Helm as pending removals. Delete those that grant permissions in a namespace."""
    after = StoredRelease(api, release)
    applied = object_record.get(api).entries
    client = ServerSideApply(api)
    leftovers = {}
    for listed_name, item in before.objects.items():
        if listed_name in after.titles or RESOURCE_POLICY in (item["metadata"].get("annotations") or {}):
            continue
        try:
            path = client.path(item)
            metadata = api.call("GET", path, accept=METADATA)["metadata"]
            name = title({**item, "metadata": metadata})
            entry = AppliedObject(path, metadata["uid"], f"{RELEASE}{release}")
            if name in applied or name in after.titles or prune.reason_to_forget(api, name, entry, metadata):
                continue
            leftovers[name] = entry
            if data_objects.api_group(name) == data_objects.RBAC and "namespace" in metadata:
                prune.request_deletion(api, name, entry)
        except AgentError as error:  # usually, the object is gone
            log.debug("cannot follow up on %s: %s", listed_name, error)

    def add(record: ObjectRecord) -> ObjectRecord:
        new = {name: entry for name, entry in leftovers.items() if name not in record.entries}
        return replace(record, entries={**record.entries, **new}, removed=[*record.removed, *new])

    object_record.modify(api, add)
