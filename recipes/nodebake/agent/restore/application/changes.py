"""Compare a restore point's objects with the cluster, and decide what happens to each. This only reads.

A tenant can write the namespace's objects, its own Helm records, and Helm's marks on objects. So nothing outside the
namespace is written unless a record that only administrators can write lists it. The exception is a missing definition
of the namespace's custom resources, which the collector has chosen.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import cached_property

from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ...backup import namespace_restores
from ...backup.object_collector import Collector
from ...controller import prune
from ...controller.charts import managed_releases, saved_releases
from ...controller.charts.saved_releases import SavedRelease
from ...controller.charts.stored_release import annotations_of, titles_of
from ...controller.inventory import title
from ...controller.objects import object_record
from ...controller.objects.data_objects import RBAC, DataObjects, api_group
from ...controller.objects.server_side_apply import ServerSideApply, revision_of
from ...host.log import abbreviate
from ...kube.client import Api
from . import kinds, services, writer
from .access import Evidence, grant_of
from .kinds import Stage, kind_of
from .restore_points import Saved

_NEVER_CHANGED = (kinds.DEFINITION, "PersistentVolume", *kinds.RUNS_ONCE)
_STATEFUL = (kinds.CLAIM, *kinds.WORKLOADS)


class Changes:
    """The plan for all objects except the claims and Helm's records.

    Args:
        api: A client with all permissions.
        saved: The restore point.
        newest: The namespace's newest restore point.
        without: The values of --without.
        keeps_data: The claims keep their newest data, on which a Job may have finished.

    Attributes:
        items: The objects that the restore makes equal to the restore point's.
        created: The titles of those that are missing.
        changed: Title -> the fields that differ, for those that exist.
        doubtful: The objects that may bring back revoked access.
        removed: The workloads that a newer revision of a restored release has added. They would run on the old data.
        newer: The titles of the other objects that the restore point lacks. They stay.
        notes: Lines about the objects that are left alone.
        obstacles: Lines about the missing objects that this restore must not create, unless --without names them.

    Raises:
        AgentError: The restore cannot work.
        OSError: The API server does not answer.
    """

    def __init__(self, api: Api, saved: Saved, newest: Saved, without: Collection[str], *, keeps_data: bool) -> None:
        self.items: list[Json] = []
        self.created: list[str] = []
        self.changed: dict[str, list[str]] = {}
        self.doubtful: list[Json] = []
        self.removed: list[Json] = []
        self.newer: list[str] = []
        self.notes: list[str] = []
        self.obstacles: list[str] = []
        self._client = ServerSideApply(api)
        self._saved = saved
        self._namespace = saved.point.namespace
        self._record = object_record.get(api)
        self._managed = managed_releases.get(api)
        self._owners = {name: release for release in self._trusted() for name in titles_of(release.objects)}
        namespace = self._client.find(saved.items[f"Namespace {self._namespace}"])
        was_deleted = namespace.get("uid") != newest.items[f"Namespace {self._namespace}"]["metadata"]["uid"]
        evidence = self._evidence(newest, was_deleted=was_deleted)
        for item in (*saved.items.values(), *self._elsewhere()):
            if kind_of(item) == kinds.CLAIM and item["metadata"]["namespace"] == self._namespace:
                continue
            if kinds.option_for(item) in without:
                self.notes.append(f"left out, as you have asked: {title(item)}")
            elif kinds.must_not_run_again(item) or (keeps_data and kind_of(item) == "Job.batch"):
                self.notes.append(f"not run again: {title(item)}")
            elif kinds.is_finished_request(item, saved.state_of(item)) and not saved.claims_of(item):
                self.notes.append(f"left out, because its operator would carry out the request again: {title(item)}")
            elif not saved_releases.is_record(item) and not kinds.is_helper(item):
                self._add(item, evidence)
        if namespace:
            self._find_newer(without)

    def of_stage(self, stage: Stage) -> list[Json]:
        """Return the items that are written at a stage. Kubernetes deletes a token whose account is missing."""
        items = [item for item in self.items if kinds.stage_of(item) == stage]
        return sorted(items, key=lambda item: kind_of(item) != "ServiceAccount")

    def lines(self) -> Iterator[str]:
        """Yield the text of the plan, which has no secret values."""
        outside = [name for name in self.created if not name.partition(" ")[2].startswith(f"{self._namespace}/")]
        if inside := [name for name in self.created if name not in outside]:
            yield f"created: {abbreviate(inside)}"
        yield from (f"created: {name}" for name in outside)
        yield from (f"runs again: {name}" for name in inside if name.startswith("Job.batch "))
        yield from (f"changed back: {name}: {abbreviate(fields)}" for name, fields in self.changed.items())
        yield from (f"deleted, because only a newer revision has it: {title(item)}" for item in self.removed)
        if self.newer:
            yield f"newer than the restore point, and kept: {abbreviate(self.newer)}"
        yield from self.notes
        for item in self.doubtful:
            yield f"BROUGHT BACK: {title(item)}. To leave it out, add: --without {kinds.option_for(item)}"

    def _add(self, item: Json, evidence: Evidence) -> None:
        name = title(item)
        live = writer.find(self._client, item)
        if "deletionTimestamp" in live.get("metadata", {}):
            live = {}
        if live and kind_of(item) in _NEVER_CHANGED:
            if kind_of(item) in kinds.RUNS_ONCE:  # holding a claim ends its pods, so this one may have to be created
                self.items.append(item)
            return
        if not self._may_write(item, live):
            return
        if live and kind_of(item) == "StatefulSet.apps":
            item = self._keeping_claims(item, live)
        if kinds.has_webhooks(item):
            item = writer.able_to_block(item)
        if not live:
            self.created.append(name)
        elif fields := list(writer.fields_of(writer.difference(live, item))):
            self.changed[name] = fields
        if allocated := self._saved.state_of(item).allocated:
            item, losses = services.with_allocations(item, allocated, self._holders, is_new=not live)
            self.notes += losses
        self.items.append(item)
        if evidence.is_doubtful(item, live):
            self.doubtful.append(item)

    def _may_write(self, item: Json, live: Json) -> bool:
        name = title(item)
        entry = self._record.entries.get(name)
        if live and entry and entry.is_own:
            return False  # an add-on's object follows the machines' version
        owner = prune.release_of(live["metadata"]) if live else ""
        if owner and not owner.startswith(f"{self._namespace}/") and prune.is_in_release(self._client.api, name, owner):
            self.notes.append(f"left alone, because it belongs to the Helm release {owner}: {name}")
            return False
        if item["metadata"].get("namespace") == self._namespace or name == f"Namespace {self._namespace}":
            return True
        if kind_of(item) == kinds.DEFINITION and (name in self._owners or self._is_used(item)):
            return True
        if name not in self._owners:
            if not live and kind_of(item) != "PersistentVolume":  # data.py reports a volume that is needed
                self._refuse(item, "no release that Nodebake manages lists it, so create it yourself")
            return False
        if not live and kind_of(item) in _STATEFUL:  # in another namespace, it would start without its data
            self._refuse(item, f"first run `{namespace_restores.command(item['metadata']['namespace'])}`")
            return False
        if live and owner != f"{self._namespace}/{self._owners[name].name}":
            self.notes.append(f"left alone, because it no longer belongs to the release: {name}")
            return False
        return True

    def _refuse(self, item: Json, remedy: str) -> None:
        self.obstacles.append(f"{title(item)}: {remedy}. To leave it out, add: --without {kinds.option_for(item)}")

    def _is_used(self, definition: Json) -> bool:
        spec = definition["spec"]
        return f"{spec['names']['kind']}.{spec['group']}" in map(kind_of, self._saved.items.values())

    def _keeping_claims(self, item: Json, live: Json) -> Json:
        policy = item["spec"].get("persistentVolumeClaimRetentionPolicy", {})
        replicas = live["spec"]["replicas"]
        if policy.get("whenScaled") != "Delete" or replicas <= item["spec"]["replicas"]:
            return item
        self.notes.append(f"keeps its {replicas} replicas, because it would delete claims: {title(item)}")
        return {**item, "spec": {**item["spec"], "replicas": replicas}}

    def _elsewhere(self) -> Iterator[Json]:
        """Yield the releases' missing objects in other namespaces. The restore point has only their manifests."""
        for release in self._trusted():
            for item in release.objects:
                if item["metadata"]["namespace"] == self._namespace or self._client.find(item):
                    continue
                with suppress(AgentError):  # its kind is gone, which writing the object reports
                    if self._client.title(item) != title(item):  # it is cluster-wide
                        continue
                yield _as_helm_writes(item, self._namespace, release.name)

    def _find_newer(self, without: Collection[str]) -> None:
        releases = {f"{self._namespace}/{release.name}": titles_of(release.objects) for release in self._saved.releases}
        for item in Collector(self._client.api).collect(self._namespace).items:
            name = title(item)
            if name in self._saved.items or saved_releases.is_record(item) or kind_of(item) == "PersistentVolume":
                continue
            listed = releases.get(prune.release_of(item["metadata"]))
            is_workload = kind_of(item) in kinds.WORKLOADS and kinds.option_for(item) not in without
            if listed and name not in listed and is_workload and not self._data.reason_to_keep(name, item["metadata"]):
                self.removed.append(item)
            else:
                self.newer.append(name)

    @cached_property
    def _holders(self) -> dict[str, str]:
        return services.holders(self._client.api)

    @cached_property
    def _data(self) -> DataObjects:
        return DataObjects(self._client.api)

    def _trusted(self) -> list[SavedRelease]:
        return [release for release in self._saved.releases if release.is_trusted]

    def _evidence(self, newest: Saved, *, was_deleted: bool) -> Evidence:
        revisions = {name: revision_of(item["metadata"]) for name, item in self._saved.items.items()}
        managed = {name for name, revision in revisions.items() if revision}
        wanted = {name for name in self._record.wanted if self._record.entries[name].revision == revisions.get(name)}
        for release in self._trusted():
            outcome = self._managed.releases.get(f"{self._namespace}/{release.name}")
            if outcome:
                managed |= titles_of(release.objects)
            if outcome and release.digest and outcome.digest == release.digest:
                wanted |= titles_of(item for item in release.objects if not self._was_edited(item))
        return Evidence(managed, wanted, kinds.needed_by(self._saved.items.values()), newest.items, was_deleted)

    def _was_edited(self, listed: Json) -> bool:
        """Return whether the restore point has a role or a binding in another form than the release's manifest."""
        saved = [self._saved.items[name] for name in titles_of([listed]) if name in self._saved.items]
        return api_group(title(listed)) == RBAC and any(grant_of(item) != grant_of(listed) for item in saved)


def _as_helm_writes(item: Json, namespace: str, release: str) -> Json:
    labels = {**(item["metadata"].get("labels") or {}), "app.kubernetes.io/managed-by": "Helm"}
    marks = {"meta.helm.sh/release-name": release, "meta.helm.sh/release-namespace": namespace}
    return {**item, "metadata": {**item["metadata"], "labels": labels, "annotations": annotations_of(item) | marks}}
