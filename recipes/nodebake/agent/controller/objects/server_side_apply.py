"""Write Kubernetes objects with server-side apply, and annotate them with their revisions."""

from __future__ import annotations

import logging
from collections.abc import Callable
from urllib.parse import quote

from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ...kube.client import APPLY, METADATA, Api, get_object
from ..inventory import title

log = logging.getLogger(__name__)

REVISION = "nodebake.local/applied"  # annotation
MANAGER = "nodebake"


def _group_path(api_version: str) -> str:
    """Return the URL path of an API group and version, such as /apis/apps/v1 or /api/v1."""
    return f"/apis/{api_version}" if "/" in api_version else f"/api/{api_version}"


def revision_of(metadata: Json) -> str:
    """Return the revision that was applied to a stored object, or ""."""
    return str(metadata.get("annotations", {}).get(REVISION, ""))


def annotated(item: Json, revision: str) -> Json:
    """Return an object with the annotation that revision_of() reads."""
    annotations = {**(item["metadata"].get("annotations") or {}), REVISION: revision}
    return {**item, "metadata": {**item["metadata"], "annotations": annotations}}


def has_other_managers(metadata: Json) -> bool:
    """Return whether somebody else has set fields of a stored object, apart from its status."""
    entries = metadata.get("managedFields", ())
    return any(entry.get("manager") != MANAGER and entry.get("subresource") != "status" for entry in entries)


def has_same_content(metadata: Json, revision: str) -> bool:
    """Return whether a stored object was applied with the content of this revision, perhaps by an earlier plan."""
    return revision_of(metadata).rpartition(".")[2] == revision.rpartition(".")[2]


def is_intact(stored: Json, item: Json, revision: str) -> bool:
    """Return whether an earlier plan has applied the same content, and nobody has added, changed or removed a field."""
    metadata = stored.get("metadata", {})
    return has_same_content(metadata, revision) and not has_other_managers(metadata) and _includes(stored, item)


def _includes(stored: object, wanted: object) -> bool:
    if isinstance(stored, dict) and isinstance(wanted, dict):
        return all(_includes(stored.get(key), value) for key, value in wanted.items())
    if isinstance(stored, list) and isinstance(wanted, list):
        return len(stored) == len(wanted) and all(map(_includes, stored, wanted))
    return stored == wanted


class ServerSideApply:
    """A client for one round of writes. It caches API discovery, so it does not notice kinds that appear later.

    Attributes:
        api: A client with the permission to write the objects.
    """

    def __init__(self, api: Api) -> None:
        self.api = api
        self._resources: dict[str, dict[str, Json]] = {}  # API version -> kind -> APIResource

    def find(self, item: Json) -> Json:
        """Return the metadata of the stored object, or {} if the object or its kind does not exist."""
        if item["kind"] not in self._discover(item["apiVersion"]):
            return {}
        return dict(get_object(self.api, self.path(item), METADATA).get("metadata", {}))

    def patch(self, item: Json, manager: str = MANAGER, *, is_dry_run: bool = False, force: bool = True) -> Json:
        """Apply an object as it is, and return the result. Without `force`, somebody's change is a conflict."""
        options = {"fieldManager": manager, "force": str(force).lower()}
        if manager == MANAGER:  # Helm's manifests may have unknown fields
            options["fieldValidation"] = "Strict"
        if is_dry_run:
            options["dryRun"] = "All"
        return dict(self.api.call("PATCH", self.path(item), item, query=options, kind=APPLY))

    def apply_once(
        self, item: Json, revision: str, *, must_stay: bool = False, before: Callable[[Json], None] = lambda _: None
    ) -> Json:
        """Apply an object, unless it has this revision or needs no repair. Return the stored object's metadata.

        Args:
            item: The object.
            revision: From DesiredState.revision().
            must_stay: Raise AgentError while an earlier object with this name is being deleted.
            before: Gets the stored object, or {}, just before the write.
        """
        stored = get_object(self.api, self.path(item))
        metadata: Json = stored.get("metadata", {})
        if must_stay and "deletionTimestamp" in metadata:  # once it counts as applied, nothing would create it again
            raise AgentError("an earlier object with this name is still being deleted")
        if revision_of(metadata) == revision or is_intact(stored, item, revision):
            return metadata
        before(stored)
        return self.apply(item, revision)

    def apply(self, item: Json, revision: str) -> Json:
        """Apply an object, and take over fields that others have changed. Return the stored object's metadata."""
        log.debug("applying the Kubernetes object %s", title(item))
        return dict(self.patch(annotated(item, revision))["metadata"])

    def deletable_collection(self, api_version: str, kind: str) -> str:
        """Return the URL path that lists a kind in all namespaces, or "" if the kind cannot be listed and deleted."""
        resource = self._discover(api_version).get(kind)
        if resource is None or not {"list", "delete"} <= set(resource["verbs"]):
            return ""
        return f"{_group_path(api_version)}/{resource['name']}"

    def path(self, item: Json) -> str:
        """Return the URL path of an object."""
        namespace = self._namespace(item)
        scope = f"/namespaces/{namespace}" if namespace else ""
        resource = self._resource(item)["name"]
        return quote(f"{_group_path(item['apiVersion'])}{scope}/{resource}/{item['metadata']['name']}")

    def title(self, item: Json) -> str:
        """Return the title that a manifest's object has in the cluster."""
        return title({**item, "metadata": {"name": item["metadata"]["name"], "namespace": self._namespace(item)}})

    def _namespace(self, item: Json) -> str:
        return (item["metadata"].get("namespace") or "default") if self._resource(item)["namespaced"] else ""

    def _resource(self, item: Json) -> Json:
        resource = self._discover(item["apiVersion"]).get(item["kind"])
        if resource is None:
            raise AgentError(
                f"the API server has no kind {item['kind']} in {item['apiVersion']}",
                "Check that the kind's CustomResourceDefinition is installed: kubectl get crd",
            )
        return resource

    def _discover(self, api_version: str) -> dict[str, Json]:
        """Return kind -> APIResource for an API group and version, without subresources."""
        if api_version not in self._resources:
            resources = get_object(self.api, _group_path(api_version)).get("resources", ())
            self._resources[api_version] = {entry["kind"]: entry for entry in resources if "/" not in entry["name"]}
        return self._resources[api_version]
