"""Read from the API server the objects from which a namespace's applications can be restored.

These are the Namespace, its objects that no controller creates again, the cluster-wide objects of its Helm releases,
the volumes of its claims, and the definitions of its custom resources.
"""

from __future__ import annotations

import json
import time
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from typing import Any, NamedTuple, cast
from urllib.parse import quote, urlencode

from nodebake.protocol.backups import claims
from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes import generated
from nodebake.protocol.kubernetes.workloads import controller_of, custom_owner
from nodebake.protocol.types import Json

from ..backup_store.bound_claims import RESULT
from ..backup_store.objects import Objects, State
from ..host.log import printable
from ..kube.client import METADATA_LIST, Api, get_object

_NAMESPACES = "/api/v1/namespaces"
_QUIET = "kube-node-lease"  # a namespace in which no tenant has objects
_VOLUMES = "/api/v1/persistentvolumes"
_DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
_DISCOVERY = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
_MANAGED_BY_HELM = "app.kubernetes.io/managed-by=Helm"
_RELEASE_NAMESPACE = "meta.helm.sh/release-namespace"
_LEADER = "control-plane.alpha.kubernetes.io/leader"  # makes a ConfigMap a lease
# Tenants choose the number and the size of their objects, and one object can have megabytes.
_PAGE = 10  # objects
_MEMORY = 100_000_000  # bytes for the objects of one namespace
_VALUE_BYTES = 100  # what Python needs for a parsed value, besides its text
_DEPTH = 200  # levels of an object; the API server accepts more than Python can write
MAX_OWNERS = 8  # between a pod and its custom resource. A tenant can write a cycle
_LIST_S = 120  # for the objects of one kind in one namespace
_RECENT_S = 10


class _Resource(NamedTuple):
    """A kind of object. `api_version` is GROUP/VERSION, or VERSION for the core group."""

    api_version: str
    kind: str
    plural: str
    is_namespaced: bool

    @property
    def name(self) -> str:
        """The name for kubectl, which is also that of a CustomResourceDefinition."""
        return f"{self.plural}.{self.api_version.rpartition('/')[0]}".removesuffix(".")

    def path(self, namespace: str = "") -> str:
        top = f"/apis/{self.api_version}" if "/" in self.api_version else f"/api/{self.api_version}"
        return f"{top}/namespaces/{namespace}/{self.plural}" if namespace else f"{top}/{self.plural}"


@dataclass
class _Collection:
    """The work on one namespace.

    Attributes:
        room: What remains of _MEMORY.
        owners: UID -> the UID of its owner, also for the objects that are not saved.
        pods: UID -> the names of its claims, for the lasting pods.
    """

    room: int
    items: list[Json] = field(default_factory=list)
    gaps: list[str] = field(default_factory=list)
    states: dict[str, State] = field(default_factory=dict)
    owners: dict[str, str] = field(default_factory=dict)
    pods: dict[str, list[str]] = field(default_factory=dict)

    def note_owner(self, item: Json) -> None:
        if owner := controller_of(item) or custom_owner(item):
            self.owners[item["metadata"]["uid"]] = owner["uid"]
            if (item["apiVersion"], item["kind"]) == ("v1", "Pod") and is_lasting(item):
                sources = [volume.get("persistentVolumeClaim") for volume in item["spec"].get("volumes", ())]
                self.pods[item["metadata"]["uid"]] = [source["claimName"] for source in sources if source]

    def states_with_pods(self) -> dict[str, State]:
        states = dict(self.states)
        for uid, names in self.pods.items():
            owner = uid
            for _ in range(MAX_OWNERS):
                owner = self.owners.get(owner, owner)
            if owner in states:
                states[owner] = replace(states[owner], has_pods=True, claims=sorted({*states[owner].claims, *names}))
        return states

    def add(self, item: Json) -> None:
        if _depth(item) > _DEPTH:
            raise AgentError(f"{item['metadata']['name']} has more than {_DEPTH} levels")
        saved = saved_form(item)
        self.room = self.room_after(json.dumps(saved))
        self.items.append(saved)
        if state := _state_of(item):
            self.room = self.room_after(json.dumps(vars(state)))
            self.states[item["metadata"]["uid"]] = state

    def room_after(self, text: str) -> int:
        """Return the room that parsing a JSON text would leave, or raise AgentError."""
        room = self.room - len(text) - _VALUE_BYTES * sum(map(text.count, ",{["))
        if room < 0:
            raise AgentError(f"the namespace's objects need more than {_MEMORY // 1_000_000} MB of memory")
        return room

    def of_kind(self, kind: str) -> list[Json]:
        return [item for item in self.items if (item["apiVersion"], item["kind"]) == ("v1", kind)]


def namespaces(api: Api) -> list[Json]:
    """Return the Namespaces whose objects are saved. The remains of a deleted one must not become its newest copy."""
    return [item for item in api.items(_NAMESPACES) if not item["metadata"].get("deletionTimestamp")]


class Survey:
    """The answers about the whole cluster, which the collectors of a few seconds share, from any thread.

    Attributes:
        began: No answer is older than this time. A restore point that uses the answers must not claim a later one.
        used: The kinds for which each namespace must ask, because the cluster has such objects or has not answered.
    """

    def __init__(self) -> None:
        self.began = time.time()
        self.used: set[_Resource] = set()
        self._answers: dict[Hashable, Any] = {}

    def renewed(self) -> Survey:
        """Return this survey if it is at most ten seconds old, and otherwise a new one."""
        return self if 0 <= time.time() - self.began <= _RECENT_S else Survey()

    def answer[T](self, subject: Hashable, ask: Callable[[], T]) -> T:
        """Return the result of `ask`, or the earlier result for the same subject."""
        if subject not in self._answers:
            self._answers[subject] = ask()
        return cast(T, self._answers[subject])


class Collector:
    """Reads the objects of namespaces. For one thread."""

    def __init__(self, api: Api, survey: Survey | None = None) -> None:
        self._api = api
        self._survey = survey or Survey()
        self._silent: set[_Resource] = set()  # each request for these would wait for the timeout

    def collect(self, namespace: str) -> Objects:
        """Return a namespace's objects, sorted. A kind that cannot be read becomes a gap.

        Raises:
            ApiError: The namespace does not exist, or the API server serves no requests.
            OSError: The API server does not answer.
        """
        collection = _Collection(_MEMORY)
        collection.add(self._api.call("GET", f"{_NAMESPACES}/{namespace}"))
        resources, stale = self._survey.answer(_DISCOVERY, self._discover)
        collection.gaps += [f"the objects of {name} are missing: that API does not answer" for name in stale]
        for resource in resources:
            with self._noting_gap(collection, resource.name):
                self._add_all(collection, resource, namespace)
        with self._noting_gap(collection, "persistentvolumes"):
            self._add_volumes(collection, namespace)
        # The same object can be both a definition and a part of a release.
        unique = {_identity(item): item for item in collection.items}
        items = [unique[key] for key in sorted(unique)]
        return Objects(items, tuple(sorted(collection.gaps)), states=collection.states_with_pods())

    @contextmanager
    def _noting_gap(self, collection: _Collection, name: str) -> Iterator[None]:
        """Leave out all objects of a kind that fails, so that the other kinds have their room."""
        count = len(collection.items)
        room = collection.room
        try:
            yield
        except (AgentError, OSError, RecursionError) as error:
            self._api.call("GET", f"{_NAMESPACES}/default")  # raises if the fault is not that of one kind
            for item in collection.items[count:]:
                collection.states.pop(item["metadata"]["uid"], None)
            del collection.items[count:]
            collection.room = room
            collection.gaps.append(f"the {name} are missing: {printable(str(error), 200)}")

    def _add_all(self, collection: _Collection, resource: _Resource, namespace: str) -> None:
        if resource in self._silent:
            raise TimeoutError("timed out")
        count = len(collection.items)
        if not resource.is_namespaced:
            items = self._of_releases(resource, namespace)
        elif resource in self._survey.used or self._survey.answer(resource, partial(self._is_used, resource)):
            items = self._listed(collection, resource, namespace)
        else:
            return
        try:
            for item in items:
                collection.note_owner(item)
                if self._is_saved(item):
                    collection.add(item)
        except TimeoutError:
            self._silent.add(resource)
            self._api.call("GET", resource.path(_QUIET if resource.is_namespaced else ""), query={"limit": "1"})
            self._silent.remove(resource)  # only this namespace is slow
            raise
        has_items = len(collection.items) > count
        if has_items and (definition := get_object(self._api, f"{_DEFINITIONS}/{resource.name}")):
            collection.add(definition)

    def _is_used(self, resource: _Resource) -> bool:
        with suppress(AgentError, OSError):  # the cause may be an object of another namespace
            page = self._api.call("GET", resource.path(), query={"limit": "1"}, accept=METADATA_LIST)
            if not page["items"] and not page["metadata"].get("continue"):
                return False
        self._survey.used.add(resource)
        return True

    def _is_saved(self, item: Json) -> bool:
        if (item["apiVersion"], item["kind"]) != ("v1", "PersistentVolumeClaim"):
            return _is_needed(item)
        # A claim's data is copied even while a pod delays its deletion. Most claims need no request.
        if not claims.is_ephemeral(item, []):
            return True
        path = f"{_NAMESPACES}/{item['metadata']['namespace']}/pods/{claims.owning_pod(item)}"
        return not claims.is_ephemeral(item, filter(None, [get_object(self._api, path)]))

    def _listed(self, collection: _Collection, resource: _Resource, namespace: str) -> Iterator[Json]:
        deadline = time.monotonic() + _LIST_S
        query = {"limit": str(_PAGE)}
        while time.monotonic() < deadline:
            text = self._api.text(f"{resource.path(namespace)}?{urlencode(query)}")
            collection.room_after(text)
            page = json.loads(text)
            for item in page["items"] or ():
                yield {**item, "apiVersion": resource.api_version, "kind": resource.kind}
            query["continue"] = page["metadata"].get("continue")
            if not query["continue"]:
                return
        raise AgentError(f"listing them takes more than {_LIST_S} s")

    def _of_releases(self, resource: _Resource, namespace: str) -> Iterator[Json]:
        """Yield the cluster-wide objects that Helm has marked as those of a release in the namespace."""
        for name in self._survey.answer(resource, partial(self._release_objects, resource)).get(namespace, ()):
            if item := get_object(self._api, f"{resource.path()}/{quote(name, safe='')}"):
                yield item

    def _release_objects(self, resource: _Resource) -> dict[str, list[str]]:
        """Return namespace -> names."""
        names = defaultdict(list)
        for item in self._api.items(resource.path(), accept=METADATA_LIST, labelSelector=_MANAGED_BY_HELM):
            names[claims.annotations_of(item).get(_RELEASE_NAMESPACE, "")].append(item["metadata"]["name"])
        return names

    def _add_volumes(self, collection: _Collection, namespace: str) -> None:
        for claim in collection.of_kind("PersistentVolumeClaim"):
            name = claim["spec"].get("volumeName")
            volume = get_object(self._api, f"{_VOLUMES}/{quote(name, safe='')}") if name else {}
            if volume and volume["spec"].get("claimRef", {}).get("namespace") == namespace:
                collection.add(volume)

    def _discover(self) -> tuple[list[_Resource], list[str]]:
        """Return the resources that store objects, the core group first, and the API versions that do not answer."""
        resources: dict[str, _Resource] = {}
        stale = []
        lists = [self._api.call("GET", path, accept=_DISCOVERY)["items"] for path in ("/api", "/apis")]
        for group in chain(*lists):
            group_name = group["metadata"].get("name", "")
            if group_name.endswith("metrics.k8s.io"):  # these APIs store nothing, and are often down
                continue
            for version in group.get("versions") or ():  # the preferred version is the first
                api_version = f"{group_name}/{version['version']}".removeprefix("/")
                if version.get("freshness") == "Stale":
                    stale.append(api_version)
                    continue
                for resource in _stored_resources(api_version, version):
                    resources.setdefault(resource.name, resource)
        return list(resources.values()), stale


def _stored_resources(api_version: str, version: Json) -> Iterator[_Resource]:
    for entry in version.get("resources") or ():
        if {"list", "create"} <= set(entry.get("verbs") or ()):
            kind = entry["responseKind"]["kind"]
            example = {"apiVersion": api_version, "kind": kind, "metadata": {"uid": "any"}}
            if not generated.is_made_by_cluster(example):
                yield _Resource(api_version, kind, entry["resource"], entry["scope"] == "Namespaced")


def _is_needed(item: Json) -> bool:
    metadata = item["metadata"]
    kind = (item["apiVersion"], item["kind"])
    owners = metadata.get("ownerReferences") or ()
    if any(owner.get("kind") == "Pod" for owner in owners):
        return False
    if metadata.get("deletionTimestamp") or _LEADER in claims.annotations_of(item):
        return False
    if kind == ("v1", "Secret"):  # its controller would generate a new password, which the restored data lacks
        return True
    return not (controller_of(item) or generated.is_made_by_cluster(item) or _has_finished(item))


def _has_finished(item: Json) -> bool:
    """Return True for a Pod or a Job that would run a second time after a restore."""
    if (item["apiVersion"], item["kind"]) == ("batch/v1", "Job"):
        conditions = item.get("status", {}).get("conditions") or ()
        return any(entry["type"] in ("Complete", "Failed") and entry["status"] == "True" for entry in conditions)
    return (item["apiVersion"], item["kind"]) == ("v1", "Pod") and not claims.is_active(item)


def is_custom(item: Json) -> bool:
    """Return whether an object is a custom resource, except those of Kubernetes' own projects."""
    group: str = item["apiVersion"].rpartition("/")[0]
    return "." in group and not group.endswith(".k8s.io")


def is_lasting(pod: Json) -> bool:
    """Return whether a pod is meant to keep running."""
    is_deleted = "deletionTimestamp" in pod["metadata"]
    return pod["spec"].get("restartPolicy") == "Always" and claims.is_active(pod) and not is_deleted


def _state_of(item: Json) -> State | None:
    if (item["apiVersion"], item["kind"]) == ("v1", "Service"):
        return State(allocated=item["spec"])
    if is_custom(item):
        return State(item["status"] if isinstance(item.get("status"), dict) else {})
    return None


def saved_form(item: Json) -> Json:
    """Drop the generated fields, except those that say which claim had which data, and who owned or managed what."""
    saved = generated.without_generated(item)
    kept = {key: item["metadata"][key] for key in ("uid", "ownerReferences") if key in item["metadata"]}
    # Without its field managers, the next upgrade would not remove the fields that a chart or a manifest has dropped.
    entries = [entry for entry in item["metadata"].get("managedFields", ()) if entry.get("subresource") != "status"]
    if entries:
        kept["managedFields"] = [{key: value for key, value in entry.items() if key != "time"} for entry in entries]
    saved = {**saved, "metadata": saved["metadata"] | kept}
    if (item["apiVersion"], item["kind"]) == ("v1", "PersistentVolumeClaim"):
        saved["spec"] = item["spec"]
    if RESULT in (annotations := saved["metadata"].get("annotations", {})):  # each run changes it
        saved["metadata"]["annotations"] = {key: value for key, value in annotations.items() if key != RESULT}
    return saved


def _depth(item: Json) -> int:
    depth = 0
    level: list[object] = [item]
    while containers := [value for value in level if isinstance(value, dict | list)]:
        level = list(chain.from_iterable(value.values() if isinstance(value, dict) else value for value in containers))
        depth += 1
    return depth


def _identity(item: Json) -> tuple[str, str, str]:
    return item["apiVersion"], item["kind"], item["metadata"]["name"]
