"""Keep Helm from deleting a release's data and keys. The functions raise HelmError, ApiError or OSError.

Helm skips objects with the annotation helm.sh/resource-policy. An upgrade or rollback looks for the annotation on the
live object (Helm 4, pkg/kube/client.go), and `helm uninstall` in the stored manifest (pkg/action/resource_policy.go).
"""

from __future__ import annotations

import base64
import json
from collections.abc import Collection, Iterable
from http import HTTPStatus

from nodebake.protocol.types import Json

from ...kube.client import MERGE, METADATA, Api, ApiError, get_object
from ..inventory import title
from ..objects import object_record
from ..objects.data_objects import DataObjects, describe_obstacle, holds_data
from ..objects.server_side_apply import ServerSideApply
from .records import HelmError
from .stored_release import HOOK, RESOURCE_POLICY, Operation, StoredRelease, annotations_of, titles_of


class KeyLossError(HelmError):
    """A chart would replace the key to existing data."""


def reasons(data: DataObjects, objects: Iterable[Json]) -> dict[str, str]:
    """Return title -> reason for the objects that Helm must not delete."""
    titles = titles_of(objects)
    listed = {title(item): item["metadata"] for item in data.objects.values() if title(item) in titles}
    return {name: reason for name, metadata in listed.items() if (reason := data.reason_to_keep(name, metadata))}


def kept(api: Api, data: DataObjects, release: StoredRelease, operation: Operation) -> dict[str, str]:
    """Return reasons() for a release's objects, with its keys, and the objects that the cluster file has too."""
    # Without a claim, an upgrade may drop a Secret, because the undo record has a copy.
    candidates = release.objects if operation == "delete" or release.claims else {}
    keys = {name: reason for name in candidates if (reason := release.reason_to_keep_key(name))}
    moved = dict.fromkeys(release.titles.intersection(object_record.get(api).wanted), "it is in the cluster file")
    return reasons(data, release.objects.values()) | keys | moved


def check_keys(api: Api, release: StoredRelease, rendered: Collection[Json]) -> None:
    """Raise HelmError if a rendered chart would overwrite what may be the key to one of the release's claims.

    A chart may change only those keys of a Secret that its deployed revision has. The other keys have stayed after a
    rollback or an uninstallation, or a failed revision has generated them.
    """
    operation = "upgrade" if release.deployed else "install"
    for item in rendered:
        name = title(item)
        if not name.startswith("Secret "):
            continue
        if operation not in str(annotations_of(item).get(HOOK, operation)):
            continue
        live = get_object(api, ServerSideApply(api).path(item)).get("data", {})
        texts = item.get("stringData") or {}
        wanted = (item.get("data") or {}) | {key: base64.b64encode(str(texts[key]).encode()).decode() for key in texts}
        protected = live.keys() - release.deployed_keys(name)
        changed = sorted(key for key in protected & wanted.keys() if live[key] != wanted[key])
        if changed and (claims := release.claims_with(rendered)):
            metadata = item["metadata"]
            removal = json.dumps({"data": dict.fromkeys(changed)})
            raise KeyLossError(
                f"the chart would overwrite {', '.join(changed)} in {name}, which may be the key to {claims[0]}",
                "Let the chart use this Secret as an existing one, or give it the value in a file that Git ignores."
                " If no data needs that value:"
                f" kubectl -n {metadata['namespace']} patch secret {metadata['name']} -p '{removal}'",
            )


def protect(api: Api, release: StoredRelease, operation: Operation) -> None:
    """Prepare a release's data for the next run of Helm. An unknown owner of data stops all runs but a rollback."""
    data = DataObjects(api)
    for item in release.objects.values():
        if operation != "rollback" and (doubt := data.doubt_about(item["kind"], item["metadata"]["namespace"])):
            raise HelmError(doubt)
    staying = kept(api, data, release, operation)
    if staying and operation == "delete":
        release.mark_as_kept(staying)
    unprotected = release.titles - staying.keys()
    removable = {uid for uid, item in data.objects.items() if title(item) in unprotected}
    client = ServerSideApply(api)
    without_data = staying.keys() - map(title, data.objects.values())
    others = [item for item in release.objects.values() if titles_of([item]) & without_data]
    for item in (*data.objects.values(), *others):
        changes: Json = {}
        if titles_of([item]) & staying.keys() and operation != "delete":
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
            raise HelmError(f"Helm would delete data with the hook {describe_obstacle(name, reason)} --cascade=orphan")
