"""Create the Pods of the cluster file again after a drain has evicted them. They have no controller that would.

A Pod is saved before its eviction, because a control plane may lack its manifest, for example after a rollback. The
copy is a Secret like an undo record (controller/objects/checkpoint.py): only administrators can write it, and the
next leader finds it.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Collection
from http import HTTPStatus

from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes.helm_records import REVISION_LABEL
from nodebake.protocol.typed_json import Reader
from nodebake.protocol.types import Json

from ...controller.inventory import title
from ...controller.inventory_configmap import pack, unpack_record
from ...controller.objects import object_record, owned_fields
from ...controller.objects.object_record import AppliedObject, ObjectRecord
from ...controller.objects.server_side_apply import MANAGER, ServerSideApply, revision_of
from ...host.log import short_reason
from ...host.system import System
from ...kube import masters
from ...kube.backoff import RetryLoop
from ...kube.client import Api, get_object, try_call

log = logging.getLogger(__name__)

_SECRETS = "/api/v1/namespaces/kube-node-lease/secrets"
_LABELS = {REVISION_LABEL: "0", "nodebake.local/evicted": "pod"}
_POLL_S = 2.0
_COPY = Reader(Json, "the copy of an evicted Pod", "Delete its Secret nodebake-evicted-* in kube-node-lease")


def entry_of(record: ObjectRecord, metadata: Json) -> AppliedObject | None:
    """Return the record's entry for a pod, or None if Nodebake has not applied this very pod."""
    entry = record.entries.get(_title(metadata))
    return entry if entry and entry.uid == metadata["uid"] and revision_of(metadata) else None


class EvictedPods:
    """The saved Pods, as one leader sees them. A Pod that cannot be created again stops no rollout.

    Attributes:
        missing: Title and reason of each Pod that the last restore() could not create.
    """

    def __init__(self, system: System) -> None:
        self.missing: list[str] = []
        self._system = system
        self._checked: set[str] = set()  # UIDs of the pods that save() has dealt with
        self._has_copies = True  # an earlier leader may have left some
        self._due = 0.0  # monotonic time of the next attempt
        self._busy_nodes: Collection[str] = ()
        self._retry = RetryLoop("create the evicted Pods of the cluster file again", maximum=60)

    def save(self, metadata: Json) -> str:
        """Save a pod if it is one of the cluster file. Return why that has failed, or ""."""
        if not revision_of(metadata) or "deletionTimestamp" in metadata or metadata["uid"] in self._checked:
            return ""
        try:
            with masters.connect(self._system) as api:
                entry = entry_of(object_record.get(api), metadata)
                pod = get_object(api, entry.path) if entry else {}
                if pod and pod["metadata"]["uid"] == metadata["uid"]:
                    self._has_copies = True
                    secret = {"generateName": "nodebake-evicted-", "labels": _LABELS}
                    api.call("POST", _SECRETS, {"metadata": secret, "data": {"pod": pack(json.dumps(pod).encode())}})
        except (AgentError, OSError) as error:
            return f"cannot save the {_title(metadata)} before its eviction: {short_reason(error)}"
        self._checked.add(metadata["uid"])
        return ""

    def restore(self, busy_nodes: Collection[str], removals: Collection[str]) -> None:
        """Create the saved Pods that are gone. Call this in each step, also after the rollout has ended.

        Args:
            busy_nodes: The Nodes whose turn has begun, and is not over.
            removals: The titles of the objects that the rollout is going to remove.
        """
        if not self._has_copies or (time.monotonic() < self._due and busy_nodes == self._busy_nodes):
            return
        self._busy_nodes = busy_nodes
        try:
            with masters.connect(self._system) as api:
                self._restore_all(api, removals)
        except (AgentError, OSError) as error:
            self._due = time.monotonic() + self._retry.failed(error)
        else:
            self._retry.succeeded()
            self._due = time.monotonic() + _POLL_S

    def _restore_all(self, api: Api, removals: Collection[str]) -> None:
        selector = ",".join(f"{key}={value}" for key, value in _LABELS.items())
        secrets = list(api.items(_SECRETS, labelSelector=selector))
        self._has_copies = bool(secrets)
        self.missing = []
        for secret in secrets:
            name = secret["metadata"]["name"]
            try:
                pod = _COPY.parse(unpack_record(secret.get("data", {}).get("pod", ""), _COPY))
                name = title(pod)
                # The copy of a removed Pod stays, because a rollback may withdraw the removal.
                if name not in removals and self._settle(api, pod):
                    path = f"{_SECRETS}/{secret['metadata']['name']}"
                    try_call(api, "DELETE", path, tolerated=(HTTPStatus.NOT_FOUND,))
                    self._checked.discard(pod["metadata"]["uid"])
            except AgentError as error:
                self.missing.append(f"{name} ({short_reason(error)})")
        if self.missing:
            raise AgentError(self.missing[0])

    def _settle(self, api: Api, pod: Json) -> bool:
        """Create a Pod if that is due. Return whether its copy is no longer needed, or raise AgentError."""
        entry = entry_of(object_record.get(api), pod["metadata"])
        if entry is None:  # an update has removed the Pod, or has created its successor
            return True
        is_node_busy = pod["spec"]["nodeName"] in self._busy_nodes
        manifest = _manifest(pod)
        live = get_object(api, entry.path).get("metadata", {})
        if live.get("uid") == entry.uid:
            if is_node_busy or "deletionTimestamp" not in live:
                return not is_node_busy
            raise AgentError("it is still terminating")
        if not live:
            if is_node_busy and "nodeName" in manifest["spec"]:  # it would start there at once, despite the cordon
                return False
            live = ServerSideApply(api).patch(manifest)["metadata"]
            log.info("created the %s again, which a drain has evicted", title(pod))
        if revision_of(live) == revision_of(pod["metadata"]):
            object_record.modify(api, lambda record: _with_uid(record, pod["metadata"], live["uid"]))
        return True


def _manifest(pod: Json) -> Json:
    """Return what Nodebake has applied, with later edits of the spec, and without what Kubernetes has added."""
    spec = owned_fields.to_restore(pod, {}, MANAGER)["spec"]
    spec = {key: value for key, value in spec.items() if key != "ephemeralContainers"}  # no new pod may have any
    return owned_fields.to_restore(pod, pod, MANAGER) | {"spec": spec}


def _with_uid(record: ObjectRecord, metadata: Json, uid: str) -> ObjectRecord:
    entry = entry_of(record, metadata)
    if entry is None:
        return record
    return ObjectRecord({**record.entries, _title(metadata): entry._replace(uid=uid)}, record.removed)


def _title(metadata: Json) -> str:
    return title({"apiVersion": "v1", "kind": "Pod", "metadata": metadata})
