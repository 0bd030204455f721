"""Keep Helm from deleting a release's data. The functions raise HelmError, ApiError or OSError.

An upgrade skips the stored objects that have the annotation helm.sh/resource-policy (Helm v4.3, pkg/kube/client.go).
`helm uninstall` ignores that annotation, so the objects are first taken out of the release's manifest.
"""

from __future__ import annotations

from http import HTTPStatus

from nodebake.protocol.types import Json

from ...kube.client import MERGE, METADATA, Api, ApiError
from .. import data_objects
from ..data_objects import DataObjects
from ..inventory import title
from ..prune import release_of
from ..server_side_apply import ServerSideApply
from .last_revision import LastRevision
from .records import HelmError


def reasons(data: DataObjects, release: str) -> dict[str, str]:
    """Return title -> reason for the objects that stay if the release NAMESPACE/NAME is uninstalled."""
    owned = {title(item): item["metadata"] for item in data.objects.values() if release_of(item["metadata"]) == release}
    return {name: reason for name, metadata in owned.items() if (reason := data.reason_to_keep(name, metadata))}


def protect(api: Api, release: str, *, is_uninstalling: bool = False) -> None:
    """Prepare a release's data for the next run of Helm."""
    data = DataObjects(api)
    revision = LastRevision(api, release)
    for subject, doubt in data.doubts.items():
        if revision.mentions(subject):
            raise HelmError(doubt)
    if is_uninstalling:
        revision.leave_out(
            [name for name in map(title, data.objects.values()) if not data_objects.is_always_removed(name)]
        )
    owned = {uid for uid, item in data.objects.items() if release_of(item["metadata"]) == release}
    removable = {uid for uid in owned if data_objects.is_always_removed(title(data.objects[uid]))}
    client = ServerSideApply(api)
    for uid, item in data.objects.items():
        changes: Json = {}
        if uid in owned and uid not in removable and not is_uninstalling:
            changes["annotations"] = {"helm.sh/resource-policy": "keep"}
        references = item["metadata"].get("ownerReferences", ())
        if any(reference["uid"] in removable for reference in references):  # Helm cannot orphan single objects
            changes["ownerReferences"] = [reference for reference in references if reference["uid"] not in removable]
        if not changes:
            continue
        try:
            api.call("PATCH", client.path(item), {"metadata": changes}, kind=MERGE, accept=METADATA)
        except ApiError as error:
            # Any tenant can copy the release's annotations to an object that cannot be patched.
            is_relevant = "namespace" not in item["metadata"] or revision.mentions(title(item))
            if error.status != HTTPStatus.NOT_FOUND and is_relevant:
                raise HelmError(f"cannot protect {title(item)}: {error}") from error
