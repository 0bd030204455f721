"""Save a release before an update changes it, and prepare the records with which `helm rollback` returns to it.

The undo record has a copy of Helm's deployed record, because upgrades prune old revisions and `helm uninstall` deletes
them. It also has the release's live Secrets and Namespaces: Helm restores neither hooks nor values that were changed by
hand. The functions raise AgentError or OSError.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cached_property
from http import HTTPStatus
from typing import NamedTuple

from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes import kubeyaml
from nodebake.protocol.kubernetes.helm_records import REVISION_LABEL
from nodebake.protocol.types import Json
from nodebake.protocol.updates.approvals import RECREATED

from ...kube.client import MERGE, METADATA, STRATEGIC_MERGE, Api, get_object, try_call
from .. import object_rollback, prune
from ..inventory import title as title_of
from ..inventory_configmap import pack
from ..object_rollback import Step
from ..objects import object_record
from ..objects.checkpoint import Checkpoint, Kind, undo_reader
from ..objects.data_objects import DataObjects, holds_data
from ..objects.owned_fields import identity
from ..objects.server_side_apply import ServerSideApply
from . import releases
from .managed_releases import ManagedReleases, Outcome
from .records import ReleaseRecords, is_adopted, is_manual
from .stored_release import RESOURCE_POLICY, Revision, StoredRelease, annotations_of, keys_of, titles_of

_MANAGER = "helm"
_MAX_MANAGER = 128  # characters in the name of a field manager


class _SavedRelease(NamedTuple):
    """The undo record of a release.

    Attributes:
        release: Revision.packed of the deployed revision.
        is_manual: Whether an administrator has written that revision.
        earlier: The UIDs of all revisions.
        digest: The release's digest in ManagedReleases, or None if an update has adopted the release.
        objects: The live Secrets and Namespaces of the release.
        authorities: URL path of a webhook configuration -> its CA bundles.
    """

    release: str
    is_manual: bool
    earlier: list[str]
    digest: str | None
    objects: list[Json]
    authorities: dict[str, dict[str, str]]


_SAVED_RELEASE = undo_reader(_SavedRelease)


def save(checkpoint: Checkpoint, managed: ManagedReleases, title: str) -> None:
    """Save the release NAMESPACE/NAME, unless it has an undo record, or a rollback has to uninstall it.

    Also save the objects that have left the cluster file, and are annotated for this release.
    """
    api = checkpoint.api
    base = checkpoint.base()
    for name in object_record.get(api).removed:
        live = get_object(api, base.entries[name].path) if base and name in base.entries else {}
        if live and prune.release_of(live["metadata"]) == title:
            checkpoint.save_object(name, live)
    is_added = title in managed.releases and not (base and title in releases.digests(base.inventory.document))
    records = ReleaseRecords(api, *title.split("/"))
    revisions = records.trusted()
    deployed = [revision for revision in revisions if revision["labels"]["status"] == "deployed"]
    if not deployed or (is_added and not is_adopted(deployed[-1])) or checkpoint.has(Kind.RELEASE, title):
        return
    revision = Revision.read(records, deployed[-1]["name"])
    client = ServerSideApply(api)
    items = [*revision.objects, *(item for _, item in revision.hooks)]
    paths = {client.path(item) for item in items if title_of(item).startswith(("Secret ", "Namespace "))}
    webhooks = [client.path(item) for item in revision.objects if title_of(item).startswith(prune.WEBHOOKS)]
    saved = _SavedRelease(
        release=revision.packed,
        is_manual=is_manual(deployed[-1]),
        earlier=[metadata["uid"] for metadata in revisions],
        digest=managed.releases[title].digest if title in managed.releases and not is_added else None,
        objects=[live for path in sorted(paths) if (live := get_object(api, path))],
        authorities={path: _authorities(get_object(api, path)) for path in webhooks},
    )
    checkpoint.save(Kind.RELEASE, title, saved._asdict())


class ReleaseRollback:
    """The way from the live release NAMESPACE/NAME back to its undo record. Only prepared() changes the cluster.

    Attributes:
        records: The release's records.
        stored: The release before the rollback.
        saved: The revision to which the release returns.
        outcome: The release's entry in ManagedReleases at the checkpoint, or None if an update has adopted the release.
    """

    def __init__(self, api: Api, title: str, undo: Json) -> None:
        self.records = ReleaseRecords(api, *title.split("/"))
        self.stored = StoredRelease(api, title)
        remedy = "To roll back without the release, delete its undo record"
        self._undo = _SAVED_RELEASE.at(f"the undo record of the Helm release {title}", remedy).convert(undo)
        self.saved = Revision(self.records.namespace, "in the checkpoint", self._undo.release)
        self.outcome = None if self._undo.digest is None else Outcome(self._undo.digest)
        self._api = api
        self._client = ServerSideApply(api)
        self._saved_objects: dict[str, Json] = {title_of(item): item for item in self._undo.objects}

    @cached_property
    def manifest(self) -> list[Step]:
        """The objects that Helm applies. Existing definitions, Namespaces, claims and volumes are left out."""
        ownership = {
            "labels": {"app.kubernetes.io/managed-by": "Helm"},
            "annotations": {
                "meta.helm.sh/release-name": self.records.name,
                "meta.helm.sh/release-namespace": self.records.namespace,
            },
        }
        steps = []
        for item in self.saved.objects:
            path = self._client.path(item)
            name = self._client.title(item)
            live = get_object(self._api, path, METADATA if holds_data(name) else "application/json")
            if not (live and holds_data(name)):
                owned = {key: (item["metadata"].get(key) or {}) | values for key, values in ownership.items()}
                wanted = self._with_saved_values(name, item) | {"metadata": item["metadata"] | owned}
                steps.append(Step(name, path, wanted, live, _MANAGER))
        return steps

    @cached_property
    def beside_helm(self) -> list[Step]:
        """The Namespaces, the Secrets that are hooks, and the deleted Secrets, which are restored before Helm runs."""
        return [Step.back_to(self._client, item, _MANAGER) for item in self._saved_beside_helm]

    @cached_property
    def added_keys(self) -> dict[str, dict[str, str]]:
        """Title -> key -> value (base64), for the new keys of the saved Secrets that may be generated."""
        added = {}
        for name, saved in self._saved_objects.items():
            live = get_object(self._api, self._client.path(saved)).get("data", {})
            new = live.keys() - saved.get("data", {}).keys()
            if keys := {key: live[key] for key in sorted(new) if not self.stored.is_among_values(live[key])}:
                added[name] = keys
        return added

    @cached_property
    def added(self) -> dict[str, tuple[Json, str]]:
        """Title -> object, and the reason to keep it or "", for the live objects that only later revisions have."""
        items: dict[str, Json] = {}
        for metadata in self.records.trusted():
            if metadata["uid"] not in self._undo.earlier:
                items |= {title_of(item): item for item in Revision.read(self.records, metadata["name"]).objects}
        staying = self.saved.titles.union(object_record.get(self._api).wanted)
        data = DataObjects(self._api)
        added = {}
        for item in items.values():
            live = self._client.find(item) if titles_of([item]).isdisjoint(staying) else {}
            if prune.release_of(live) == self.stored.title:
                name = self._client.title(item)
                reason = self.stored.reason_to_keep_key(name) or data.reason_to_keep(name, live)
                is_annotated = RESOURCE_POLICY in annotations_of(item) | live["annotations"]
                added[name] = item, reason or (f"it has the annotation {RESOURCE_POLICY}" if is_annotated else "")
        return added

    @contextmanager
    def prepared(self, approved: Mapping[str, str]) -> Iterator[int]:
        """Restore what Helm does not, and yield the revision for `helm rollback`.

        Helm deletes only the objects of its last record (Helm 4, pkg/action/rollback.go). So the saved copy is followed
        by a record that also names the added objects. Both records exist only while Helm runs.
        """
        objects = [self._hand_over_keys(step, approved) for step in self.manifest]
        removed = [identity(item) for item, reason in self.added.values() if not reason]  # whole objects might not fit
        namespace = f"/api/v1/namespaces/{self.records.namespace}"
        if not get_object(self._api, namespace, METADATA):
            self._api.call("POST", "/api/v1/namespaces", {"metadata": {"name": self.records.namespace}})
        for item in self._saved_beside_helm:
            object_rollback.restore(self._client, item, approved, _MANAGER)
        version = max((int(metadata["labels"]["version"]) for metadata in self.records.trusted()), default=0) + 1
        result = version + 2
        try:
            # The new revision inherits the labels of the copy, which therefore names that revision as Nodebake's.
            self._write(version, result, {"manifest": kubeyaml.dump(objects)})
            chart = {"metadata": self.saved.content["chart"]["metadata"]}
            self._write(version + 1, version + 1, {"manifest": kubeyaml.dump(objects + removed), "chart": chart})
            self.records.protect()
            for step in self.manifest:
                step.make_room(self._api, approved)
            yield version
            self._restore_authorities()
            if self._undo.is_manual:
                patch = {"metadata": {"labels": {REVISION_LABEL: str(version)}}}
                self._api.call("PATCH", self._path(result), patch, kind=MERGE, accept=METADATA)
        finally:
            for number in (version + 1, version):
                with suppress(AgentError, OSError):  # a superseded record blocks nothing
                    try_call(self._api, "DELETE", self._path(number), tolerated=(HTTPStatus.NOT_FOUND,))

    @cached_property
    def _saved_beside_helm(self) -> list[Json]:
        existing = {step.title for step in self.manifest if step.live}
        return [
            item | {"data": item.get("data", {}) | self.added_keys[name]} if name in self.added_keys else item
            for name, item in object_rollback.returning(self._saved_objects).items()
            if name not in existing
        ]

    def _with_saved_values(self, name: str, item: Json) -> Json:
        """Return a manifest's object. A Secret gets the values that it really had, and keeps generated keys."""
        saved = self._saved_objects.get(name, {})
        if saved.get("kind") != "Secret":
            return item
        data = {key: value for key, value in saved.get("data", {}).items() if key in keys_of(item)}
        data |= self.added_keys.get(name, {})
        rest = {key: value for key, value in item.items() if key not in ("data", "stringData")}
        return rest | {"data": data} if data else rest

    def _hand_over_keys(self, step: Step, approved: Mapping[str, str]) -> Json:
        """Return a step's object for Helm, after each generated key has got a field manager of its own.

        If such a key were in Helm's manifest, the next upgrade would remove it, or replace it without a check.
        """
        saved = self._saved_objects.get(step.title, {})
        if saved.get("kind") != "Secret" or f"{RECREATED}{step.title}" in approved:
            return step.item
        data = dict(step.item.get("data", {}))
        for key in data.keys() - saved.get("data", {}).keys():
            manager = f"nodebake-key-{key}"[:_MAX_MANAGER]
            self._client.patch(identity(step.item) | {"data": {key: data.pop(key)}}, manager)
        return step.item | {"data": data} if "data" in step.item else step.item

    def _restore_authorities(self) -> None:
        """Give each webhook without a caBundle its saved one. Many charts set it in a hook that no rollback runs."""
        for path, saved in self._undo.authorities.items():
            missing = [name for name, bundle in _authorities(get_object(self._api, path)).items() if not bundle]
            hooks = [{"name": name, "clientConfig": {"caBundle": saved[name]}} for name in missing if saved.get(name)]
            if hooks:
                self._api.call("PATCH", path, {"webhooks": hooks}, kind=STRATEGIC_MERGE, accept=METADATA)

    def _path(self, version: int) -> str:
        return f"{self.records.path}/sh.helm.release.v1.{self.records.name}.v{version}"

    def _write(self, version: int, own_revision: int, fields: Json) -> None:
        """Store a superseded copy of the saved record (Helm 4, pkg/storage/driver/secrets.go)."""
        status = {"status": "superseded"}
        content = self.saved.content | fields | {"version": version, "info": self.saved.content["info"] | status}
        labels = {
            "owner": "helm",
            "name": self.records.name,
            "version": str(version),
            REVISION_LABEL: str(own_revision),
        }
        secret = {
            "metadata": {"name": self._path(version).rpartition("/")[2], "labels": labels | status},
            "type": "helm.sh/release.v1",
            "data": {"release": base64.b64encode(pack(json.dumps(content).encode()).encode()).decode()},
        }
        self._api.call("POST", self.records.path, secret, accept=METADATA)


def _authorities(configuration: Json) -> dict[str, str]:
    """Return the name of each webhook -> its caBundle, or ""."""
    return {hook["name"]: hook["clientConfig"].get("caBundle", "") for hook in configuration.get("webhooks") or ()}
