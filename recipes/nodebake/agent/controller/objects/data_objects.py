"""Find the Kubernetes objects whose deletion would lose data, also through the garbage collector.

Tenants write owner references. So no part of a reference is sent to the API server: this module lists each kind that
references name, and finds the owners by their UIDs. Many references then cause no more requests than one.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from nodebake.protocol.types import Json

from ...kube.client import METADATA_LIST, Api, ApiError
from ..inventory import title
from .server_side_apply import MANAGER, ServerSideApply

RBAC = "rbac.authorization.k8s.io"
EXTENSIONS = ("admissionregistration.k8s.io", "apiregistration.k8s.io")  # API groups
_KNOWN_WRITERS = (MANAGER, "helm", "kube-controller-manager")  # field managers
_DATA_KINDS = (
    "CustomResourceDefinition.apiextensions.k8s.io",
    "Namespace",
    "PersistentVolume",
    "PersistentVolumeClaim",
    "VolumeSnapshot.snapshot.storage.k8s.io",
    "VolumeSnapshotContent.snapshot.storage.k8s.io",
)


def holds_data(name: str) -> bool:
    """Return whether data or a machine's membership would be lost with the object that has this title."""
    return name.partition(" ")[0] in (*_DATA_KINDS, "Node")


def api_group(name: str) -> str:
    """Return the API group in an object's title."""
    return name.partition(" ")[0].partition(".")[2]


def is_always_removed(name: str) -> bool:
    """Return whether an object is removed even if it owns data. Its dependents are orphaned.

    Otherwise a tenant could keep a permission, or a webhook or APIService that blocks everybody without its pods.
    """
    return api_group(name) in (RBAC, *EXTENSIONS)


def _is_filled(secret: Json) -> bool:
    """Return whether the Secret with this metadata has values that are in no manifest, except an account's token."""
    entries = [entry for entry in secret.get("managedFields", ()) if entry.get("manager") not in _KNOWN_WRITERS]
    return any({"f:data", "f:stringData"} & entry.get("fieldsV1", {}).keys() for entry in entries)


def describe_obstacle(name: str, reason: str) -> str:
    """Return an object's title, the reason why the object is in the way, and the command that deletes it.

    Do not use this for an object that is merely kept. Another application may use a kept namespace, definition or
    claim, and an operator would take the command for a harmless cleanup.
    """
    kind, _, location = name.partition(" ")
    namespace, _, object_name = location.rpartition("/")
    options = [f"--namespace={namespace}"] if namespace else []
    return f"{name}: {reason}. To delete it: {shlex.join(['kubectl', 'delete', *options, kind.lower(), object_name])}"


class DataObjects:
    """The result of one search.

    Args:
        api: A client that may list all objects.

    Attributes:
        objects: UID -> apiVersion, kind and metadata of the objects that hold data, and of all their owners.

    Raises:
        ApiError: The API server refuses to list its API groups.
        OSError: The API server does not answer.
    """

    def __init__(self, api: Api) -> None:
        self.objects: dict[str, Json] = {}
        self._doubts: dict[str, str] = {}  # by namespace or kind. The key "" stands for all objects
        self._api = api
        self._client = ServerSideApply(api)
        self._versions = {"": ["v1"]}
        for group in api.call("GET", "/apis")["groups"]:
            self._versions[group["name"]] = [version["groupVersion"] for version in group["versions"]]
        self._listed: dict[str, dict[str, Json]] = {}  # by path
        self._errors: dict[str, Exception] = {}  # by API version or by the path of a list
        self._reasons: dict[str, str] = {}  # by UID
        for qualified_kind in _DATA_KINDS:
            kind, _, group = qualified_kind.partition(".")
            self.objects |= self._list(group, kind, "")
        dependents = list(self.objects.values())
        while dependents:
            dependents += list(self._add_owners(dependents.pop()))

    def reason_to_keep(self, name: str, metadata: Json) -> str:
        """Return why the stored object with this title must not be deleted, or ""."""
        if holds_data(name):
            return "it may hold data"
        if is_always_removed(name):
            return ""
        kind = name.partition(" ")[0].partition(".")[0]
        if kind == "Secret" and _is_filled(metadata):
            for claim in map(title, self.objects.values()):
                if claim.startswith(f"PersistentVolumeClaim {metadata['namespace']}/"):
                    return f"another program has written to it, so it may have the key to {claim}"
        return self._reasons.get(metadata["uid"]) or self.doubt_about(kind, metadata.get("namespace", ""))

    def doubt_about(self, kind: str, namespace: str) -> str:
        """Return why such an object may be an unknown owner of data, or ""."""
        return next((self._doubts[subject] for subject in ("", namespace, kind) if subject in self._doubts), "")

    def _add_owners(self, dependent: Json) -> Iterator[Json]:
        """Add the owners of an object, and yield those that were not known."""
        namespace = dependent["metadata"].get("namespace", "")
        for reference in dependent["metadata"].get("ownerReferences", ()):
            group = reference["apiVersion"].rpartition("/")[0]
            uid = reference["uid"]
            # A pod's own claim is temporary, and must not keep the pod's Deployment.
            if uid in self.objects or (group, reference["kind"]) == ("", "Pod"):
                continue
            owner = self._list(group, reference["kind"], namespace).get(uid)
            if owner and owner["metadata"].get("namespace", "") in ("", namespace):
                self.objects[uid] = owner
                self._reasons[uid] = self._reasons.get(dependent["metadata"]["uid"], f"it owns {title(dependent)}")
                yield owner

    def _list(self, group: str, kind: str, namespace: str) -> dict[str, Json]:
        """Return UID -> object for a kind. If that fails, the namespace that needs the list is in doubt."""
        for version in self._versions.get(group, ()):
            path = ""
            try:
                if version not in self._errors:
                    path = self._client.deletable_collection(version, kind)
                if path and path not in self._listed and path not in self._errors:
                    items = self._api.items(path, accept=METADATA_LIST)
                    identity = {"apiVersion": version, "kind": kind}
                    self._listed[path] = {item["metadata"]["uid"]: {**item, **identity} for item in items}
            except (ApiError, TimeoutError) as error:
                self._errors[path or version] = error
            if path in self._listed:
                return self._listed[path]
            if failure := self._errors.get(path or version):
                doubt = f"cannot find the owners of data in {version}: {failure}"
                # Without a path, the kind is only a tenant's word.
                self._doubts |= dict.fromkeys((namespace, kind) if path else (namespace,), doubt)
        return {}
