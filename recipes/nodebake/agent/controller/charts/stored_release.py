"""Read the objects of a release as Helm finds them: in the stored manifests, not by their annotations.

`helm rollback` and `helm uninstall` read the last revision. `helm upgrade` reads the last deployed revision, or the
last revision if none is deployed (Helm 4, pkg/action). Helm parses a manifest with kubectl's library, and identifies an
object by API group, kind, namespace and name (pkg/kube/resource.go).
"""

from __future__ import annotations

import base64
import json
import zlib
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from typing import Literal
from urllib.parse import quote

from nodebake.protocol.kubernetes import kubeyaml
from nodebake.protocol.types import Json

from ...kube.client import MERGE, METADATA, METADATA_LIST, Api, get_object
from ..inventory import title
from ..inventory_configmap import pack, unpack
from ..objects.data_objects import EXTENSIONS, RBAC, api_group
from ..objects.object_record import possible_titles
from .records import HelmError, ReleaseRecords, has_succeeded

RESOURCE_POLICY = "helm.sh/resource-policy"  # annotation
HOOK = "helm.sh/hook"  # annotation
Operation = Literal["upgrade", "rollback", "delete"]  # as in the names of hook events
_MALFORMED = (ValueError, LookupError, TypeError, AttributeError, RecursionError, zlib.error)


class StoredRelease:
    """The trusted revisions of the release NAMESPACE/NAME that Helm's next run may read.

    Attributes:
        title: NAMESPACE/NAME.
        objects: Title -> object, for all that Helm may delete. Each object has a namespace, even if its kind has none.
        titles: The titles that these objects can have in the cluster.
        used: These titles, and those of the hooks.
        permissions: The roles and bindings among the objects, preferably in their deployed form.
        extensions: The webhooks, admission policies and APIServices among the objects.
        last: The objects of the last revision.
        deployed: The objects of the last deployed revision.
        settled: The titles of that revision's objects and hooks.

    Raises:
        AgentError: The API server refuses a request, or a record cannot be parsed.
        OSError: The API server does not answer.
    """

    def __init__(self, api: Api, release: str) -> None:
        self._records = ReleaseRecords(api, *release.split("/"))
        revisions = self._records.trusted()
        deployed = [revision for revision in revisions if revision["labels"]["status"] == "deployed"]
        secrets = dict.fromkeys(revision["name"] for revision in deployed[-1:] + revisions[-1:])
        self._revisions = [Revision.read(self._records, secret) for secret in secrets]
        self.objects = {title(item): item for revision in self._revisions for item in revision.objects}
        self.title = release
        self.titles = titles_of(self.objects.values())
        self.used = {name for revision in self._revisions for name in revision.titles}
        self.extensions = [item for name, item in self.objects.items() if api_group(name) in EXTENSIONS]
        self.last = self._revisions[-1].objects if revisions else []
        self.deployed = self._revisions[0].objects if deployed else []
        self.settled = self._revisions[0].titles if deployed else set()
        granted = self.objects | {title(item): item for item in self.deployed}
        self.permissions = [item for name, item in granted.items() if api_group(name) == RBAC]
        self._failed = [revision["name"] for revision in revisions if not has_succeeded(revision)]

    def untracked(self) -> list[Json]:
        """Return what Helm may never delete: the objects and Jobs of failed runs, and hooks that are permissions.

        Other hooks may still be in use, such as a Secret that only the first installation renders.
        """
        objects = [item for revision in self._revisions for item in revision.permission_hooks]
        for revision in self._failed_revisions:
            objects += revision.objects + revision.permission_hooks
        return objects + self.failed_hooks()

    def failed_hooks(self) -> list[Json]:
        """Return the Jobs and pods among the hooks of failed runs. They may still run, or occupy a hook's name."""
        hooks = [item for revision in self._failed_revisions for _, item in revision.hooks]
        return [item for item in hooks if title(item).startswith(("Job.batch ", "Pod "))]

    @cached_property
    def _failed_revisions(self) -> list[Revision]:
        revisions = []
        for secret in self._failed:
            with suppress(HelmError):  # Helm does not read this record, so the record must not stop the release
                revisions.append(Revision.read(self._records, secret))
        return revisions

    def hooks(self, operation: Operation) -> list[Json]:
        """Return the hooks of an operation. Helm deletes each hook before it creates it."""
        events = {f"pre-{operation}", f"post-{operation}"}
        hooks = [item for revision in self._revisions for event, item in revision.hooks if event in events]
        return list({title(item): item for item in hooks}.values())

    def deployed_keys(self, name: str) -> set[str]:
        """Return the keys that the Secret with this title has in the last deployed revision, also as a hook."""
        if name not in self.settled:
            return set()
        revision = self._revisions[0]
        items = [*revision.objects, *(item for _, item in revision.hooks)]
        return {key for item in items if title(item) == name for key in keys_of(item)}

    def mark_as_kept(self, titles: Collection[str]) -> None:
        """Annotate the objects with these titles in the last revision's manifest, for `helm uninstall`."""
        last = self._revisions[-1]
        for item in last.objects:
            if any(name in titles for name in possible_titles(item)):
                item["metadata"]["annotations"] = {**annotations_of(item), RESOURCE_POLICY: "keep"}
        manifest = kubeyaml.dump(last.objects)  # Helm would not look into a List
        patch = {"stringData": {"release": pack(json.dumps(last.content | {"manifest": manifest}).encode())}}
        self._records.api.call("PATCH", last.path, patch, kind=MERGE, accept=METADATA)

    @cached_property
    def claims(self) -> list[str]:
        """The titles of the claims whose data may need the release's keys."""
        failed = [item for revision in self._failed_revisions for item in revision.objects]
        return self.claims_with([*self.objects.values(), *failed])

    def claims_with(self, objects: Collection[Json]) -> list[str]:
        """Return the titles of all claims in the namespaces of the release and of these objects.

        The data that a key protects may be in the claim of an operator, or in the database of another release.
        """
        claims = []
        for namespace in sorted({self._records.namespace, *(item["metadata"]["namespace"] for item in objects)}):
            path = f"/api/v1/namespaces/{namespace}/persistentvolumeclaims"
            items = self._records.api.items(path, accept=METADATA_LIST)
            claims += [f"PersistentVolumeClaim {namespace}/{item['metadata']['name']}" for item in items]
        return claims

    def is_among_values(self, encoded: str) -> bool:
        """Return whether a Secret's value (base64) is a copy from the release's values, and therefore not generated."""
        contents = [revision.content for revision in self._revisions]
        values = [(content.get("config"), content["chart"].get("values")) for content in contents]
        return json.dumps(base64.b64decode(encoded).decode(errors="replace"))[1:-1] in json.dumps(values)

    def reason_to_keep_key(self, name: str) -> str:
        """Return why the release's object with this title may have the key to data, or "".

        Without a claim, the data may still be in another namespace, or outside the cluster.
        """
        if not name.startswith("Secret "):
            return ""
        if self.claims:
            return f"it may have the key to {self.claims[0]}"
        namespace, _, secret = name.removeprefix("Secret ").partition("/")
        live = get_object(self._records.api, quote(f"/api/v1/namespaces/{namespace}/secrets/{secret}"))
        is_generated = not all(map(self.is_among_values, live.get("data", {}).values()))
        return "it may have a generated key" if is_generated and live["type"] == "Opaque" else ""


class Revision:
    """The content of one record (Helm 4, pkg/storage/driver/util.go), with its objects and (event, hook) pairs."""

    def __init__(self, namespace: str, secret: str, packed: str) -> None:
        self.path = f"/api/v1/namespaces/{namespace}/secrets/{secret}"
        self.packed = packed
        try:
            self.content: Json = json.loads(unpack(packed))
            self.objects = list(named_objects(self.content.get("manifest", ""), namespace))
            self.hooks = [
                (event, item)
                for hook in self.content.get("hooks") or ()
                for item in named_objects(hook.get("manifest", ""), namespace)
                for event in hook.get("events", ())
            ]
            self.titles = titles_of(self.objects) | titles_of(item for _, item in self.hooks)
        except (kubeyaml.Malformed, *_MALFORMED):
            raise HelmError(  # the parser's message may quote a secret value
                f"cannot parse its record {secret}, so Helm might delete data",
                f"Delete the record, which keeps its objects: kubectl -n {namespace} delete secret {secret}",
            ) from None
        self.permission_hooks = [item for _, item in self.hooks if api_group(title(item)) == RBAC]

    @classmethod
    def read(cls, records: ReleaseRecords, secret: str) -> Revision:
        """Return the content of the Secret with this name."""
        return cls(records.namespace, secret, _read_packed(records, secret))


def read_chart(records: ReleaseRecords, secret: str) -> dict[str, str]:
    """Return chart_of() for the record with this name."""
    return chart_of(_read_packed(records, secret))


def chart_of(packed: str) -> dict[str, str]:
    """Return "chart", "chart_version" and "app_version" from the content of a record. Unknown values are ""."""
    fields = {"chart": "name", "chart_version": "version", "app_version": "appVersion"}
    try:
        metadata = json.loads(unpack(packed))["chart"]["metadata"]
        return {key: str(metadata.get(name, "")) for key, name in fields.items()}
    except _MALFORMED:
        return dict.fromkeys(fields, "")


def _read_packed(records: ReleaseRecords, secret: str) -> str:
    data = records.api.call("GET", f"{records.path}/{secret}").get("data", {})
    return base64.b64decode(data.get("release", "")).decode(errors="replace")


def titles_of(objects: Iterable[Json]) -> set[str]:
    """Return the titles that a manifest's objects can have in the cluster."""
    return {name for item in objects for name in possible_titles(item)}


def keys_of(secret: Json) -> set[str]:
    """Return the keys of a manifest's Secret."""
    return {*(secret.get("data") or ()), *(secret.get("stringData") or ())}


def annotations_of(item: Json) -> Json:
    """Return the annotations of a manifest's object."""
    return item["metadata"].get("annotations") or {}


def named_objects(manifest: str, default_namespace: str) -> Iterator[Json]:
    """Yield the objects of a manifest, each with a namespace. Raise kubeyaml.Malformed if Helm would fail."""
    for _, item in kubeyaml.parse(manifest).objects:
        metadata = item.get("metadata") or {}
        if item["apiVersion"] and item["kind"] and metadata.get("name"):
            yield {**item, "metadata": {**metadata, "namespace": metadata.get("namespace") or default_namespace}}
