"""Read the objects of a release as Helm finds them: in the stored manifests, not by their annotations.

`helm rollback` and `helm uninstall` read the last revision. `helm upgrade` reads the last deployed revision, or the
last revision if none is deployed (Helm 4, pkg/action). Helm parses a manifest with kubectl's library, and identifies an
object by API group, kind, namespace and name (pkg/kube/resource.go).
"""

from __future__ import annotations

import base64
import json
import zlib
from collections.abc import Collection

from nodebake.protocol import kubeyaml
from nodebake.protocol.types import Json

from ...kube.client import MERGE, METADATA, Api
from ..inventory import title
from ..inventory_configmap import pack, unpack
from ..object_record import possible_titles
from .records import HelmError, ReleaseRecords

RESOURCE_POLICY = "helm.sh/resource-policy"  # annotation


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

    def hooks(self, operation: str) -> list[str]:
        """Return kind and name of the last revision's hooks for the operation "upgrade" or "delete"."""
        hooks = self._revisions[-1].content.get("hooks", ()) if self._revisions else ()
        events = {f"pre-{operation}", f"post-{operation}"}
        return [f"{hook['kind']} {hook['name']}" for hook in hooks if events.intersection(hook["events"])]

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
    """The content of one record (Helm 4, pkg/storage/driver/util.go), and the named objects of its manifest."""

    def __init__(self, records: ReleaseRecords, secret: str) -> None:
        self.path = f"{records.path}/{secret}"
        self.objects: list[Json] = []
        stored = records.api.call("GET", self.path)
        try:
            self.content: Json = json.loads(unpack(base64.b64decode(stored["data"]["release"]).decode()))
            for _, item in kubeyaml.parse(self.content.get("manifest", "")).objects:
                metadata = item.get("metadata") or {}
                if item["apiVersion"] and item["kind"] and metadata.get("name"):
                    namespace = metadata.get("namespace") or records.namespace
                    self.objects.append({**item, "metadata": {**metadata, "namespace": namespace}})
        except (kubeyaml.Malformed, ValueError, LookupError, TypeError, AttributeError, zlib.error):
            raise HelmError(  # the parser's message may quote a secret value
                f"cannot parse its record {secret}, so Helm might delete data",
                f"Delete the record, which keeps its objects: kubectl -n {records.namespace} delete secret {secret}",
            ) from None
