"""Read the objects of a release as Helm finds them: in the stored manifests, not by their annotations.

`helm rollback` and `helm uninstall` read the last revision. `helm upgrade` reads the last deployed revision, or the
last revision if none is deployed (Helm 4, pkg/action). Helm parses a manifest with kubectl's library, and identifies an
object by API group, kind, namespace and name (pkg/kube/resource.go).
"""

from __future__ import annotations

import base64
import json
import zlib
from collections.abc import Collection, Iterator
from typing import Literal

from nodebake.protocol import kubeyaml
from nodebake.protocol.types import Json

from ...kube.client import MERGE, METADATA, Api
from ..inventory import title
from ..inventory_configmap import pack, unpack
from ..object_record import possible_titles
from .records import HelmError, ReleaseRecords

RESOURCE_POLICY = "helm.sh/resource-policy"  # annotation
Operation = Literal["upgrade", "rollback", "delete"]  # as in the names of hook events


class StoredRelease:
    """The trusted revisions of the release NAMESPACE/NAME that Helm's next run may read.

    Attributes:
        objects: Title -> object, for all that Helm may delete. Each object has a namespace, even if its kind has none.
        titles: The titles that these objects can have in the cluster.

    Raises:
        AgentError: The API server refuses a request, or a record cannot be parsed.
        OSError: The API server does not answer.
    """

    def __init__(self, api: Api, release: str) -> None:
        self._records = ReleaseRecords(api, *release.split("/"))
        revisions = self._records.trusted()
        deployed = [revision for revision in revisions if revision["labels"]["status"] == "deployed"]
        secrets = dict.fromkeys(revision["name"] for revision in deployed[-1:] + revisions[-1:])
        self._revisions = [_Revision(self._records, secret) for secret in secrets]
        self.objects = {title(item): item for revision in self._revisions for item in revision.objects}
        self.titles = {name for item in self.objects.values() for name in possible_titles(item)}

    def hooks(self, operation: Operation) -> list[Json]:
        """Return the hooks of an operation. Helm deletes each hook before it creates it."""
        events = {f"pre-{operation}", f"post-{operation}"}
        hooks = [item for revision in self._revisions for event, item in revision.hooks if event in events]
        return list({title(item): item for item in hooks}.values())

    def mark_as_kept(self, titles: Collection[str]) -> None:
        """Annotate the objects with these titles in the last revision's manifest, for `helm uninstall`."""
        last = self._revisions[-1]
        for item in last.objects:
            if any(name in titles for name in possible_titles(item)):
                annotations = item["metadata"].get("annotations") or {}
                item["metadata"]["annotations"] = {**annotations, RESOURCE_POLICY: "keep"}
        content = {**last.content, "manifest": kubeyaml.dump(last.objects)}  # Helm would not look into a List
        patch = {"stringData": {"release": pack(json.dumps(content).encode())}}
        self._records.api.call("PATCH", last.path, patch, kind=MERGE, accept=METADATA)


class _Revision:
    """The content of one record (Helm 4, pkg/storage/driver/util.go), with its objects and (event, hook) pairs."""

    def __init__(self, records: ReleaseRecords, secret: str) -> None:
        self.path = f"{records.path}/{secret}"
        stored = records.api.call("GET", self.path)
        try:
            self.content: Json = json.loads(unpack(base64.b64decode(stored["data"]["release"]).decode()))
            self.objects = list(_named_objects(self.content, records.namespace))
            self.hooks = [
                (event, item)
                for hook in self.content.get("hooks") or ()
                for item in _named_objects(hook, records.namespace)
                for event in hook.get("events", ())
            ]
        except (kubeyaml.Malformed, ValueError, LookupError, TypeError, AttributeError, zlib.error):
            raise HelmError(  # the parser's message may quote a secret value
                f"cannot parse its record {secret}, so Helm might delete data",
                f"Delete the record, which keeps its objects: kubectl -n {records.namespace} delete secret {secret}",
            ) from None


def _named_objects(record: Json, default_namespace: str) -> Iterator[Json]:
    for _, item in kubeyaml.parse(record.get("manifest", "")).objects:
        metadata = item.get("metadata") or {}
        if item["apiVersion"] and item["kind"] and metadata.get("name"):
            yield {**item, "metadata": {**metadata, "namespace": metadata.get("namespace") or default_namespace}}
