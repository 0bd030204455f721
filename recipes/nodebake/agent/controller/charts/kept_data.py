"""Keep Helm from deleting a release's data. The functions raise HelmError, ApiError or OSError.

Helm skips objects with the annotation helm.sh/resource-policy. An upgrade or rollback looks for the annotation on the
live object (Helm 4, pkg/kube/client.go), and `helm uninstall` in the stored manifest (pkg/action/resource_policy.go).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from http import HTTPStatus

from nodebake.protocol.types import Json

from ...kube.client import MERGE, METADATA, Api, ApiError
from ..data_objects import DataObjects, describe_kept, holds_data
from ..inventory import title
from ..server_side_apply import ServerSideApply
from .records import HelmError
from .stored_release import HOOK, RESOURCE_POLICY, Operation, StoredRelease, annotations_of, titles_of

Renderer = Callable[[], list[Json]]


def reasons(data: DataObjects, objects: Iterable[Json]) -> dict[str, str]:
    """Return title -> reason for the objects that Helm must not delete. The plan and protect() both use this list."""
    titles = titles_of(objects)
    listed = {title(item): item["metadata"] for item in data.objects.values() if title(item) in titles}
    return {name: reason for name, metadata in listed.items() if (reason := data.reason_to_keep(name, metadata))}


def protect(api: Api, release: StoredRelease, operation: Operation, rollback: Renderer | None = None) -> set[str]:
    """Prepare a release's data for the next run of Helm. Return the titles that the caller has to disown.

    Args:
        rollback: Renders the chart to which a rollback returns. Without it, an unknown owner of data stops Helm.
    """
    data = DataObjects(api)
    doubted = _doubted(api, data, release, rollback)
    kept = reasons(data, release.objects.values())
    if kept and operation == "delete":
        release.mark_as_kept(kept)
    unprotected = release.titles - kept.keys() - doubted
    removable = {uid for uid, item in data.objects.items() if title(item) in unprotected}
    client = ServerSideApply(api)
    for item in data.objects.values():
        changes: Json = {}
        if title(item) in kept and operation != "delete":
            changes["annotations"] = {RESOURCE_POLICY: "keep"}
        references = item["metadata"].get("ownerReferences", ())
        if any(reference["uid"] in removable for reference in references):  # Helm cannot orphan single objects
            changes["ownerReferences"] = [reference for reference in references if reference["uid"] not in removable]
        if not changes:
            continue
        try:
            api.call("PATCH", client.path(item), {"metadata": changes}, kind=MERGE, accept=METADATA)
        except ApiError as error:
            # Any tenant can name the release's ClusterRole as the owner of an object that cannot be patched.
            is_relevant = "namespace" not in item["metadata"] or title(item) in release.titles
            if error.status != HTTPStatus.NOT_FOUND and is_relevant:
                raise HelmError(f"cannot protect {title(item)}: {error}") from error
    for name, reason in reasons(data, release.hooks(operation)).items():
        if not holds_data(name):  # the build has asked about hooks that are data themselves
            raise HelmError(f"Helm would delete data with the hook {describe_kept(name, reason)} --cascade=orphan")
    return doubted


def _doubted(api: Api, data: DataObjects, release: StoredRelease, rollback: Renderer | None) -> set[str]:
    """Return the titles of the objects that a rollback would delete, although they may be unknown owners of data."""

    def doubt(item: Json) -> str:
        return data.doubt_about(item["kind"], item["metadata"]["namespace"])

    doubted = list(filter(doubt, release.objects.values()))
    if not doubted:
        return set()
    if rollback is None:
        raise HelmError(doubt(doubted[0]))
    remaining = set()  # if these were disowned too, an administrator's `helm rollback` would delete them
    for item in rollback():
        if HOOK not in annotations_of(item):
            remaining.add(title(item))
        elif "upgrade" in str(annotations_of(item)[HOOK]).lower() and doubt(item) and ServerSideApply(api).find(item):
            hook = describe_kept(title(item), doubt(item))
            raise HelmError(f"Helm may delete data with the hook {hook} --cascade=orphan")
    return {title(item) for item in doubted} - remaining
