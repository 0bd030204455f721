"""Make the cluster's objects equal to saved ones. Each write compares first, so it can be repeated.

The functions raise AgentError or OSError.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from http import HTTPStatus

from nodebake.protocol.backups.claims import annotations_of
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json
from nodebake.protocol.updates.approvals import BINDINGS

from ...backup.object_collector import saved_form
from ...controller.inventory import title
from ...controller.objects import object_record
from ...controller.objects.object_record import ObjectRecord
from ...controller.objects.server_side_apply import ServerSideApply, revision_of
from ...kube.client import MERGE, METADATA, Api, ApiError, get_object, try_call
from .kinds import CLAIM, RUNS_ONCE, kind_of

_MANAGER = "nodebake-restore"
_RELAXED = "nodebake.local/relaxed-webhooks"  # annotation: the webhooks that still have to get the policy Fail back
# The kinds that are deleted and created again if an immutable field differs -> what happens to their dependents.
# A StatefulSet may own claims.
_RECREATED = {
    **dict.fromkeys(("Secret", "ConfigMap", "Service", "StatefulSet.apps", *map(str.strip, BINDINGS)), "Orphan"),
    **dict.fromkeys(("Deployment.apps", "DaemonSet.apps"), "Background"),
}


def find(client: ServerSideApply, item: Json) -> Json:
    """Return the cluster's object with this name, or {} if the object or its kind does not exist."""
    return get_object(client.api, client.path(item)) if client.find(item) else {}


def difference(live: Json, saved: Json) -> Json:
    """Return the merge patch (RFC 7386) that undoes the changes since an object was saved. It is {} without any."""
    return _patch(_content(saved_form(live)), _content(saved))


def fields_of(patch: Json, path: str = "") -> Iterator[str]:
    """Yield the paths of the fields that a merge patch changes."""
    for key, value in patch.items():
        if isinstance(value, dict) and value:
            yield from fields_of(value, f"{path}.{key}")
        else:
            yield f"{path}.{key}"


def put(client: ServerSideApply, saved: Json) -> None:
    """Create an object, or change it back. Either way, it gets the field managers that it had."""
    api = client.api
    path = client.path(saved)
    live = get_object(api, path)
    if "uid" not in saved["metadata"]:  # it comes from a release's manifest
        client.patch(saved, "helm")
        return None
    if not live:
        live = api.call("POST", path.rpartition("/")[0], _new(saved), query={"fieldManager": _MANAGER})
    elif "deletionTimestamp" in live["metadata"]:
        raise AgentError("an earlier object with this name is still being deleted")
    elif kind_of(saved) not in (*RUNS_ONCE, CLAIM) and (patch := difference(live, saved)):
        try:
            live = api.call("PATCH", path, patch, query={"fieldManager": _MANAGER}, kind=MERGE)
        except ApiError as error:
            if error.status != HTTPStatus.UNPROCESSABLE_ENTITY or kind_of(saved) not in _RECREATED:
                raise
            _make_room(api, path, live, saved)
            return put(client, saved)
    # A write takes the changed fields away from their managers, so this needs a request of its own.
    if any(entry.get("manager") == _MANAGER for entry in live["metadata"].get("managedFields", ())):
        managers = saved["metadata"].get("managedFields") or [{}]  # the API server ignores an empty list
        api.call("PATCH", path, {"metadata": {"managedFields": managers}}, kind=MERGE, accept=METADATA)
    return None


def put_status(client: ServerSideApply, saved: Json, status: Json) -> None:
    """Write the status of a custom resource. An operator may skip a generation that it seems to have seen."""
    patch = {
        "status": status | ({"observedGeneration": 0} if isinstance(status.get("observedGeneration"), int) else {})
    }
    try:
        client.api.call("PATCH", f"{client.path(saved)}/status", patch, kind=MERGE)
    except ApiError as error:
        if error.status != HTTPStatus.NOT_FOUND:  # the definition has no subresource
            raise
        client.api.call("PATCH", client.path(saved), patch, kind=MERGE)


def unable_to_block(client: ServerSideApply, saved: Json) -> Json:
    """Return a configuration whose webhooks let requests pass while they are down, unless they block already."""
    names = sorted(_blocking(saved) - _blocking(find(client, saved)))
    return _with_policy(saved, names, "Ignore", {**annotations_of(saved), _RELAXED: " ".join(names)})


def able_to_block(saved: Json) -> Json:
    """Undo unable_to_block(). A backup may have saved the configuration before a restore had finished."""
    annotations = dict(annotations_of(saved))
    return _with_policy(saved, annotations.pop(_RELAXED, "").split(), "Fail", annotations)


def with_present_authorities(client: ServerSideApply, saved: Json) -> Json:
    """Return a configuration with the CAs that its webhooks have now. Their operator may have just renewed them."""
    live = {hook["name"]: hook["clientConfig"] for hook in find(client, saved).get("webhooks", ())}
    hooks = []
    for hook in saved["webhooks"]:
        bundle = live.get(hook["name"], {}).get("caBundle")
        hooks.append(hook | {"clientConfig": hook["clientConfig"] | {"caBundle": bundle}} if bundle else hook)
    return {**saved, "webhooks": hooks}


def reconnect(client: ServerSideApply, items: Iterable[Json]) -> None:
    """Give the new UIDs of these saved objects to their dependents, and to the record of applied objects."""
    pairs = [(item, metadata) for item in items if (metadata := client.find(item))]
    uids = {item["metadata"].get("uid"): metadata["uid"] for item, metadata in pairs}
    for item, metadata in pairs:
        present = metadata.get("ownerReferences", [])
        # An owner that was not saved is left out, or else the garbage collector would delete its dependent.
        saved = [owner for owner in item["metadata"].get("ownerReferences", ()) if owner["uid"] in uids]
        if saved and not present:
            owners = [{**owner, "uid": uids[owner["uid"]]} for owner in saved]
            patch = {"metadata": {"ownerReferences": owners}}
            client.api.call("PATCH", client.path(item), patch, kind=MERGE, accept=METADATA)
    stored = {title(item): metadata for item, metadata in pairs}
    object_record.modify(client.api, lambda record: _with_stored(record, stored))


def _blocking(configuration: Json) -> set[str]:
    return {hook["name"] for hook in configuration.get("webhooks", ()) if hook["failurePolicy"] == "Fail"}


def _with_policy(item: Json, names: list[str], policy: str, annotations: Json) -> Json:
    hooks = [hook | {"failurePolicy": policy} if hook["name"] in names else hook for hook in item["webhooks"]]
    return {**item, "metadata": item["metadata"] | {"annotations": annotations}, "webhooks": hooks} if names else item


def _with_stored(record: ObjectRecord, stored: Mapping[str, Json]) -> ObjectRecord:
    """With an earlier revision in the record, the next update applies the cluster file's object again."""
    entries = dict(record.entries)
    for name in entries.keys() & stored.keys():
        if revision := revision_of(stored[name]):
            entries[name] = entries[name]._replace(uid=stored[name]["uid"], revision=revision)
    return replace(record, entries=entries)


def _make_room(api: Api, path: str, live: Json, saved: Json) -> None:
    """Delete an object, but only if the API server would accept the saved one. It checks the name last."""
    try_call(api, "POST", f"{path.rpartition('/')[0]}?dryRun=All", _new(saved))
    options = {"preconditions": {"uid": live["metadata"]["uid"]}, "propagationPolicy": _RECREATED[kind_of(saved)]}
    api.call("DELETE", path, options)


def _new(saved: Json) -> Json:
    unusable = ("uid", "ownerReferences", "managedFields")
    return {**saved, "metadata": {key: value for key, value in saved["metadata"].items() if key not in unusable}}


def _content(item: Json) -> Json:
    return {**item, "metadata": {key: item["metadata"].get(key) or {} for key in ("labels", "annotations")}}


def _patch(old: Json, new: Json) -> Json:
    patch: Json = {}
    for key in old | new:
        if isinstance(old.get(key), dict) and isinstance(new.get(key), dict):
            if inner := _patch(old[key], new[key]):
                patch[key] = inner
        elif old.get(key) != new.get(key):
            patch[key] = new.get(key)
    return patch
