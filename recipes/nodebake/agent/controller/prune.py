"""Delete objects that the record of applied objects lists as removed. The functions raise AgentError or OSError."""

from __future__ import annotations

import logging

from nodebake.protocol.types import Json
from nodebake.protocol.updates.approvals import RELEASE

from ..kube.client import MERGE, METADATA, Api, get_object
from .charts import managed_releases
from .charts.stored_release import StoredRelease
from .objects import data_objects
from .objects.data_objects import DataObjects
from .objects.object_record import AppliedObject

log = logging.getLogger(__name__)

WEBHOOKS = ("MutatingWebhookConfiguration.", "ValidatingWebhookConfiguration.")


def find(api: Api, entry: AppliedObject) -> Json:
    """Return the metadata of the object at an entry's path, or {}. The object may have another UID."""
    return dict(get_object(api, entry.path, METADATA).get("metadata", {}))


def release_of(metadata: Json) -> str:
    """Return NAMESPACE/NAME of the Helm release that an object's annotations name, or ""."""
    annotations = metadata.get("annotations", {})
    name = annotations.get("meta.helm.sh/release-name")
    return f"{annotations.get('meta.helm.sh/release-namespace', '')}/{name}" if name else ""


def reason_to_forget(api: Api, name: str, entry: AppliedObject, metadata: Json) -> str:
    """Return why Nodebake will never delete a stored object, or ""."""
    if data_objects.holds_data(name):
        return "it may hold data"
    if metadata["uid"] != entry.uid:
        return "someone else has recreated it"
    release = release_of(metadata)
    if not release and entry.revision.startswith(RELEASE):  # Helm does not annotate hooks
        release = entry.revision.removeprefix(RELEASE)
    needs_proof = data_objects.is_always_removed(name) or entry.revision.startswith(RELEASE)
    if release and (not needs_proof or is_in_release(api, name, release)):
        return "it belongs to a Helm release now"  # Helm would not create a deleted object again
    return ""


def is_in_release(api: Api, name: str, release: str) -> bool:
    """Return whether the trusted records of the managed release NAMESPACE/NAME list an object."""
    return release in managed_releases.get(api).releases and name in StoredRelease(api, release).used


def delete(api: Api, name: str, entry: AppliedObject, data: DataObjects) -> str:
    """Delete an object unless it has to be kept. Return why the object still exists, or ""."""
    metadata = find(api, entry)
    if not metadata:
        return ""
    if reason := reason_to_forget(api, name, entry, metadata) or data.reason_to_keep(name, metadata):
        return reason
    request_deletion(api, name, entry)
    if "deletionTimestamp" not in metadata:
        log.info("deleted %s, as listed in the confirmed plan", name)
    return "its deletion is still in progress" if find(api, entry) else ""


def request_deletion(api: Api, name: str, entry: AppliedObject) -> None:
    """Ask the API server to delete an object, without any check."""
    policy = "Orphan" if data_objects.is_always_removed(name) else "Background"  # a Job would leave its pods
    api.call("DELETE", entry.path, {"preconditions": {"uid": entry.uid}, "propagationPolicy": policy})
    if data_objects.api_group(name) == data_objects.RBAC:  # a finalizer must not prolong a permission
        fields = dict.fromkeys(("subjects", "rules", "aggregationRule"))
        api.call("PATCH", entry.path, {"metadata": {"uid": entry.uid}, **fields}, kind=MERGE)
    elif name.startswith(WEBHOOKS):  # it would refuse requests until the garbage collector has run
        api.call("PATCH", entry.path, {"metadata": {"uid": entry.uid}, "webhooks": None}, kind=MERGE)
