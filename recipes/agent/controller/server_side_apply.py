"""Write Kubernetes objects with server-side apply, and annotate them with the artifact that they came from."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from urllib.parse import quote

from ..kube.client import APPLY, METADATA, Api, ApiError
from ..protocol.errors import AgentError
from ..protocol.types import Json
from .inventory import Inventory

log = logging.getLogger(__name__)

ORIGIN = "nodebake.local/applied"  # annotation: GENERATION-DIGEST of the artifact that an object came from
ADDON_LABEL = "nodebake.local/addon"  # marks the objects of add-ons
# Annotation: the UID of the add-on's object itself. A copy of the object gets the annotation, but another UID.
ADDON_UID = "nodebake.local/addon-uid"
_OPTIONS = {"fieldManager": "nodebake", "force": "true", "fieldValidation": "Strict"}


def group_path(api_version: str) -> str:
    """Return the URL path of an API group and version, such as /apis/apps/v1 or /api/v1."""
    return f"/apis/{api_version}" if "/" in api_version else f"/api/{api_version}"


class ServerSideApply:
    """A client for one round of writes. It caches API discovery, so it does not notice kinds that appear later.

    Args:
        api: A client with the permission to write the objects.
        inventory: The inventory of the artifact that the objects come from.
    """

    def __init__(self, api: Api, inventory: Inventory) -> None:
        self._api = api
        self._origin = f"{inventory.generation}-{inventory.digest[:12]}"
        self._resources: dict[str, dict[str, Json]] = {}  # API version -> kind -> APIResource

    def apply_once(self, item: Json) -> None:
        """Apply an object, unless its annotation says that this artifact's version was applied already."""
        metadata: Json = {}
        try:
            metadata = self._api.call("GET", self._path(item), accept=METADATA)["metadata"]
        except ApiError as error:
            if error.status != 404:
                raise
        if metadata.get("annotations", {}).get(ORIGIN) == self._origin:
            return
        annotations = {ORIGIN: self._origin}
        if ADDON_LABEL in (item["metadata"].get("labels") or {}):
            if "deletionTimestamp" in metadata:  # once it counts as applied, nothing would create the object again
                raise AgentError("the object of the add-on's earlier installation is still being deleted")
            metadata = metadata or self._patch(item, {})  # an object has no UID before its creation
            annotations[ADDON_UID] = metadata["uid"]
        self._patch(item, annotations)

    def apply(self, item: Json) -> None:
        """Apply an object that belongs to no add-on, whatever its annotation says."""
        self._patch(item, {ORIGIN: self._origin})

    def _patch(self, item: Json, annotations: Mapping[str, str]) -> Json:
        """Apply an object with additional annotations, and take over fields that others have changed.

        Returns:
            The metadata of the stored object.
        """
        path = self._path(item)
        annotations = {**(item["metadata"].get("annotations") or {}), **annotations}
        annotated = {**item, "metadata": {**item["metadata"], "annotations": annotations}}
        log.debug("applying the Kubernetes object %s", path)
        metadata: Json = self._api.call("PATCH", path, annotated, query=_OPTIONS, kind=APPLY)["metadata"]
        return metadata

    def _path(self, item: Json) -> str:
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
        return quote(f"{group_path(api_version)}{namespace}/{resource['name']}/{metadata['name']}")

    def _discover(self, api_version: str) -> dict[str, Json]:
        """Return kind -> APIResource for an API group and version, without subresources."""
        if api_version not in self._resources:
            try:
                resources = self._api.call("GET", group_path(api_version))["resources"]
            except ApiError as error:
                if error.status != 404:
                    raise
                resources = []
            self._resources[api_version] = {entry["kind"]: entry for entry in resources if "/" not in entry["name"]}
        return self._resources[api_version]
