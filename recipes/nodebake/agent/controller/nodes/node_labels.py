"""Label and taint Nodes.

Kubelets must not set their own role and storage labels (admission plugin NodeRestriction). They set the other labels of
the cluster file only when they first register. So the controller keeps all labels and taints up to date.

Each label and taint from the cluster file has a marker, so that the controller removes only what it has set. Markers
are labels that no kubelet can set. With an annotation, a kubelet could have an administrator's taint removed.

The Node of a removed machine is tainted and never deleted, so that the machine can return with its volumes.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NoReturn

from nodebake.protocol.types import Json

from ...kube.as_node import is_ready
from ...kube.client import MERGE, Api, get_object
from ...kube.informer import Informer
from ...kube.resources import NODES, ROLE
from ...kube.workqueue import WorkQueue
from ..inventory import STORAGE_LABEL, Kubelet

log = logging.getLogger(__name__)

MARKER = "nodebake.node-restriction.kubernetes.io/"  # prefix of the markers
REMOVED_TAINT = {"key": "nodebake.local/removed", "effect": "NoSchedule"}


@dataclass(frozen=True, slots=True)
class CachedNode:
    """The part of a Node that the informer stores.

    Attributes:
        uid: UID of the Node.
        created: Creation time, RFC 3339 in UTC.
        ready: True if the condition Ready is true.
        labels: Label -> value.
        taints: The field spec.taints.
    """

    uid: str
    created: str
    ready: bool
    labels: Mapping[str, str]
    taints: Sequence[Json] = ()


def cache_node(item: Json) -> CachedNode:
    metadata = item["metadata"]
    taints = item.get("spec", {}).get("taints") or ()
    return CachedNode(
        metadata["uid"], metadata["creationTimestamp"], is_ready(item), metadata.get("labels", {}), taints
    )


def label_patch(current: Mapping[str, str], wanted: Mapping[str, str]) -> dict[str, str | None]:
    """Return the changes to make: label -> value, or None to remove the label."""
    patch: dict[str, str | None] = {key: value for key, value in wanted.items() if current.get(key) != value}
    for key in current.keys() - wanted.keys():
        if key == STORAGE_LABEL or key.startswith(MARKER) or _marker(key) in current:
            patch[key] = None
    return patch


def node_patch(node: CachedNode, kubelet: Kubelet) -> Json:
    """Return the JSON merge patch that gives a Node the labels and taints of the inventory. It may be empty."""
    labels = dict(kubelet.labels)
    labels |= {_marker(key): "" for key in kubelet.labels if key not in (STORAGE_LABEL, f"{ROLE}{kubelet.role}")}
    patch: Json = {}
    wanted = {_taint_marker(taint): taint for taint in map(_parse_taint, kubelet.taints)}
    labels |= dict.fromkeys(wanted, "")
    taints = _merged_taints(node, wanted)
    if taints != list(node.taints):
        patch["spec"] = {"taints": taints}
    if changes := label_patch(node.labels, labels):
        patch["metadata"] = {"labels": changes}
    return patch


def removal_patch(node: CachedNode) -> Json:
    """Return the patch that keeps new pods off a Node, or {}. node_patch() undoes it when the machine returns."""
    marker = _taint_marker(REMOVED_TAINT)
    if marker in map(_taint_marker, node.taints):
        return {}
    return {"metadata": {"labels": {marker: ""}}, "spec": {"taints": [*node.taints, REMOVED_TAINT]}}


def _merged_taints(node: CachedNode, wanted: Mapping[str, Json]) -> list[Json]:
    """Return the taints that a Node must have. Unchanged taints keep their order and their field timeAdded."""
    missing = dict(wanted)
    taints = []
    for taint in node.taints:
        marker = _taint_marker(taint)
        if marker in wanted:
            if taint.get("value", "") == wanted[marker]["value"]:
                taints.append(taint)
                missing.pop(marker, None)
        elif marker not in node.labels:
            taints.append(taint)
    return [*taints, *missing.values()]


def _parse_taint(text: str) -> Json:
    subject, _, effect = text.rpartition(":")
    key, _, value = subject.partition("=")
    return {"key": key, "value": value, "effect": effect}


def _taint_marker(taint: Json) -> str:
    return _marker(f"{taint['key']}:{taint['effect']}")  # the key of a label has no colon


def _marker(key: str) -> str:
    return MARKER + hashlib.sha256(key.encode()).hexdigest()[:16]


class NodeLabeller:
    """Sets the labels and taints of the inventory on Nodes.

    Args:
        api: A client for this object alone.
        kubelet: Returns the machine with a name, or None if the machine is unknown.
        is_removed: Returns whether an unknown machine was in the cluster file before.

    Attributes:
        queue: Names of the Nodes to reconcile.
    """

    def __init__(self, api: Api, kubelet: Callable[[str], Kubelet | None], is_removed: Callable[[str], bool]) -> None:
        self.queue = WorkQueue("label the Node")
        self._api = api
        self._kubelet = kubelet
        self._is_removed = is_removed

    def node_changed(self, name: str, before: CachedNode | None, after: CachedNode | None) -> None:
        if after is not None:
            self.queue.add(name)

    def run(self, nodes: Informer[CachedNode]) -> NoReturn:
        self.queue.run(partial(self.reconcile, nodes))

    def reconcile(self, nodes: Informer[CachedNode], name: str) -> None:
        """Patch the labels and taints of one Node if they differ from the inventory."""
        node = nodes.get(name)
        if node is None or not self._patch(name, node):
            return
        path = f"{NODES}/{name}"
        current = get_object(self._api, path)  # the informer may lack the last patch, or another control plane's
        patch = self._patch(name, cache_node(current)) if current else {}
        if not patch:
            return
        metadata = patch.setdefault("metadata", {})
        if "spec" in patch:  # a patch replaces the whole list, and must not undo what Kubernetes has just changed
            metadata["resourceVersion"] = current["metadata"]["resourceVersion"]
        self.queue.pause(name)  # limits the number of writes if somebody keeps reverting the labels
        self._api.call("PATCH", path, patch, kind=MERGE)
        labels = {key: value for key, value in metadata.get("labels", {}).items() if not key.startswith(MARKER)}
        changes = [f"{key}={value}" if value is not None else f"{key} removed" for key, value in labels.items()]
        if changes:
            log.info("changed the labels of the Node %s: %s", name, ", ".join(changes))
        if "spec" in patch:
            log.info("changed the taints of the Node %s to match the cluster file", name)

    def _patch(self, name: str, node: CachedNode) -> Json:
        if kubelet := self._kubelet(name):
            return node_patch(node, kubelet)
        return removal_patch(node) if self._is_removed(name) else {}
