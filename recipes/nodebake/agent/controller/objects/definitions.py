"""Guard the replacement of CustomResourceDefinitions, whether the controller or Helm applies them.

The plan shows the result of loss(). prepare() compares again, because the cluster may have changed since, and because
some charts can only be rendered during the update. The functions raise AgentError or OSError.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from http import HTTPStatus
from typing import NamedTuple
from urllib.parse import quote

from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes.workloads import condition
from nodebake.protocol.types import Json
from nodebake.protocol.updates.approvals import LOSS

from ...kube.client import APPLY, MERGE, METADATA, METADATA_LIST, Api, ApiError, get_object
from ..inventory import title
from . import definition_losses

TITLE = "CustomResourceDefinition.apiextensions.k8s.io "  # begins the title of a definition
_SPREAD_S = 5  # until all API servers use a changed definition; kube-apiserver assumes the same time
_ESTABLISHED_S = 20


class Loss(NamedTuple):
    """The fields and stored versions (`parts`) that the live definition with this name and UID would lose."""

    name: str
    uid: str
    parts: list[str]

    def describe(self, limit: int) -> str:
        """Return the first `limit` parts, and the number of the others."""
        rest = f" and {len(self.parts) - limit} more" if len(self.parts) > limit else ""
        return ", ".join(self.parts[:limit]) + rest


def is_definition(item: Json) -> bool:
    """Return whether an object is a CustomResourceDefinition."""
    return title(item).startswith(TITLE)


def loss(api: Api, wanted: Json) -> Loss | None:
    """Compare a definition with the live one. Return None if nothing would be lost."""
    name = wanted["metadata"]["name"]
    live = get_object(api, _path(name))
    parts = definition_losses.between(live, wanted) if live else []
    return Loss(name, live["metadata"]["uid"], parts) if parts else None


def prepare(api: Api, wanted: Json, approved: Mapping[str, str], heartbeat: Callable[[], None] = lambda: None) -> None:
    """Return only if a definition may be applied now.

    Args:
        approved: Rollout.consent.
        heartbeat: Called between the steps of long work.
    """
    if expected := loss(api, wanted):
        if approved.get(f"{LOSS}{expected.name}") != expected.uid:
            raise AgentError(
                f"{expected.name} would lose {expected.describe(1)}",
                "To decide, run `nodebake update abort`, then `nodebake update reapply`",
            )
        _retire_versions(api, wanted, heartbeat)


def take_from_helm(api: Api, metadata: Json) -> None:
    """Remove the parts of an applied definition's spec that only Helm has set, such as a conversion webhook."""
    for entry in metadata.get("managedFields", ()):
        fields = entry.get("fieldsV1", {})
        if (entry.get("manager"), entry.get("operation")) == ("helm", "Apply") and "f:spec" in fields:
            kept = {"name": metadata["name"]}
            for section in ("labels", "annotations"):  # an annotation may keep Helm from deleting the definition
                owned = fields.get("f:metadata", {}).get(f"f:{section}", {})
                kept[section] = {key: value for key, value in metadata.get(section, {}).items() if f"f:{key}" in owned}
            item = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": kept}
            api.call("PATCH", _path(metadata["name"]), item, query={"fieldManager": "helm"}, kind=APPLY)


def wait_until_established(api: Api, names: Iterable[str]) -> None:
    """Wait until the API server serves these definitions, except those that an administrator has deleted."""
    deadline = time.monotonic() + _ESTABLISHED_S
    for name in names:
        while (live := get_object(api, _path(name))) and not condition(live, "Established"):
            if time.monotonic() > deadline:
                raise AgentError(f"the definition {name} is not established", f"Run: kubectl describe crd {name}")
            time.sleep(0.5)


def _retire_versions(api: Api, wanted: Json, heartbeat: Callable[[], None]) -> None:
    """Move all objects out of the stored versions that `wanted` lacks. Otherwise nobody could read or delete them.

    The steps are those of "Upgrade existing objects to a new stored version" in the Kubernetes documentation.
    """
    path = _path(wanted["metadata"]["name"])
    live = api.call("GET", path)
    old = definition_losses.versions(live)
    new = definition_losses.versions(wanted)
    storage = definition_losses.migration_version(live, wanted)
    if not storage or set(live["status"]["storedVersions"]) <= new.keys():
        return
    group = f"/apis/{live['spec']['group']}"
    plural = live["spec"]["names"]["plural"]
    if definition_losses.has_webhook(live) and storage not in old:  # the running webhook cannot know that version
        objects = api.items(f"{group}/{definition_losses.storage_version(live)}/{plural}", accept=METADATA_LIST)
        if any(objects):
            problem = f"the webhook of {live['metadata']['name']} cannot convert the objects to {storage}"
            raise AgentError(problem, "First update to a definition that has both versions, or delete the objects")
    versions = {name: version | {"storage": False} for name, version in old.items()}
    # Without a webhook, the old schema of that version would drop fields that the new schema keeps.
    schemas = new | old if definition_losses.has_webhook(live) else new
    versions[storage] = schemas[storage] | {"storage": True, "served": True}
    metadata = {"resourceVersion": live["metadata"]["resourceVersion"]}  # another control plane may be ahead
    patch = {"metadata": metadata, "spec": {"versions": list(versions.values())}}
    api.call("PATCH", path, patch, query={"fieldManager": "nodebake"}, kind=MERGE)
    time.sleep(_SPREAD_S)
    _rewrite_objects(api, f"{group}/{storage}", plural, heartbeat)
    api.call("PATCH", f"{path}/status", {"status": {"storedVersions": [storage]}}, kind=MERGE)


def _rewrite_objects(api: Api, root: str, plural: str, heartbeat: Callable[[], None]) -> None:
    for item in list(api.items(f"{root}/{plural}", accept=METADATA_LIST)):
        heartbeat()
        metadata = item["metadata"]
        namespace = f"/namespaces/{metadata['namespace']}" if "namespace" in metadata else ""
        path = f"{root}{namespace}/{plural}/{metadata['name']}"
        try:
            api.call("PATCH", path, {"metadata": {}}, kind=MERGE, accept=METADATA)
        except ApiError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise


def _path(name: str) -> str:
    return f"/apis/apiextensions.k8s.io/v1/customresourcedefinitions/{quote(name, safe='')}"
