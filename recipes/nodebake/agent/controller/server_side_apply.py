"""Write Kubernetes objects with server-side apply, and annotate them with their revisions."""

from __future__ import annotations

import logging
from urllib.parse import quote

from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ..kube.client import APPLY, METADATA, Api, get_object

log = logging.getLogger(__name__)

_REVISION = "nodebake.local/applied"  # annotation
_OPTIONS = {"fieldManager": "nodebake", "force": "true", "fieldValidation": "Strict"}


def _group_path(api_version: str) -> str:
    """Return the URL path of an API group and version, such as /apis/apps/v1 or /api/v1."""
    return f"/apis/{api_version}" if "/" in api_version else f"/api/{api_version}"


def revision_of(metadata: Json) -> str:
    """Return the revision that was applied to a stored object, or ""."""
    return str(metadata.get("annotations", {}).get(_REVISION, ""))


def has_other_managers(metadata: Json) -> bool:
    """Return whether somebody else has set fields of a stored object, apart from its status."""
    entries = metadata.get("managedFields", ())
    return any(entry.get("manager") != "nodebake" and entry.get("subresource") != "status" for entry in entries)


def _is_intact(stored: Json, item: Json, revision: str) -> bool:
    """Return whether an earlier plan has applied the same content, and nobody has added, changed or removed a field."""
    metadata = stored.get("metadata", {})
    has_same_content = revision_of(metadata).rpartition(".")[2] == revision.rpartition(".")[2]
    return has_same_content and not has_other_managers(metadata) and _includes(stored, item)


def _includes(stored: object, wanted: object) -> bool:
    if isinstance(stored, dict) and isinstance(wanted, dict):
        return all(_includes(stored.get(key), value) for key, value in wanted.items())
    if isinstance(stored, list) and isinstance(wanted, list):
        return len(stored) == len(wanted) and all(map(_includes, stored, wanted))
    return stored == wanted


class ServerSideApply:
    """A client for one round of writes. It caches API discovery, so it does not notice kinds that appear later.

    Args:
        api: A client with the permission to write the objects.
    """

    def __init__(self, api: Api) -> None:
        self._api = api
        self._resources: dict[str, dict[str, Json]] = {}  # API version -> kind -> APIResource

    def find(self, item: Json) -> Json:
        """Return the metadata of the stored object, or {} if the object or its kind does not exist."""
        if item["kind"] not in self._discover(item["apiVersion"]):
            return {}
        return dict(get_object(self._api, self.path(item), METADATA).get("metadata", {}))

    def dry_run(self, item: Json, *, force: bool) -> None:
        """Raise ApiError if apply() would fail. Without `force`, also if it would overwrite somebody's change."""
        options = _OPTIONS | {"dryRun": "All", "force": str(force).lower()}
        self._api.call("PATCH", self.path(item), item, query=options, kind=APPLY)

    def apply_once(self, item: Json, revision: str, *, must_stay: bool = False) -> Json:
        """Apply an object, unless it has this revision or needs no repair. Return the stored object's metadata.

        Args:
            item: The object.
            revision: From DesiredState.revision().
            must_stay: Raise AgentError while an earlier object with this name is being deleted.
        """
        stored = get_object(self._api, self.path(item))
        metadata: Json = stored.get("metadata", {})
        if must_stay and "deletionTimestamp" in metadata:  # once it counts as applied, nothing would create it again
            raise AgentError("an earlier object with this name is still being deleted")
        if revision_of(metadata) == revision or _is_intact(stored, item, revision):
            return metadata
        return self.apply(item, revision)

    def apply(self, item: Json, revision: str) -> Json:
        """Apply an object, and take over fields that others have changed. Return the stored object's metadata."""
        path = self.path(item)
        annotations = {**(item["metadata"].get("annotations") or {}), _REVISION: revision}
        annotated = {**item, "metadata": {**item["metadata"], "annotations": annotations}}
        log.debug("applying the Kubernetes object %s", path)
        metadata: Json = self._api.call("PATCH", path, annotated, query=_OPTIONS, kind=APPLY)["metadata"]
        return metadata

    def deletable_collection(self, api_version: str, kind: str) -> str:
        """Return the URL path that lists a kind in all namespaces, or "" if the kind cannot be listed and deleted."""
        resource = self._discover(api_version).get(kind)
        if resource is None or not {"list", "delete"} <= set(resource["verbs"]):
            return ""
        return f"{_group_path(api_version)}/{resource['name']}"

    def path(self, item: Json) -> str:
        """Return the URL path of an object."""
        api_version = item["apiVersion"]
        metadata = item["metadata"]
        resource = self._discover(api_version).get(item["kind"])
        if resource is None:
            raise AgentError(
                f"the API server has no kind {item['kind']} in {api_version}",
                "Check that the kind's CustomResourceDefinition is installed: kubectl get crd",
            )
        namespace = f"/namespaces/{metadata.get('namespace') or 'default'}" if resource["namespaced"] else ""
        return quote(f"{_group_path(api_version)}{namespace}/{resource['name']}/{metadata['name']}")

    def _discover(self, api_version: str) -> dict[str, Json]:
        """Return kind -> APIResource for an API group and version, without subresources."""
        if api_version not in self._resources:
            resources = get_object(self._api, _group_path(api_version)).get("resources", ())
            self._resources[api_version] = {entry["kind"]: entry for entry in resources if "/" not in entry["name"]}
        return self._resources[api_version]
