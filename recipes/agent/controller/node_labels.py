"""Label Nodes.

Kubelets must not set their own role and storage labels (admission plugin NodeRestriction). They set the other labels of
the cluster file only when they first register. So the controller keeps all labels up to date.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import NoReturn

from ..kube.client import MERGE, Api, ApiError
from ..kube.informer import Informer
from ..kube.resources import NODES
from ..kube.workqueue import WorkQueue
from ..protocol.types import Json
from .inventory import STORAGE_LABEL, Inventory

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class CachedNode:
    """The part of a Node that the informer stores.

    Attributes:
        uid: UID of the Node.
        created: Creation time, RFC 3339 in UTC.
        ready: True if the condition Ready is true.
        labels: Label -> value.
    """

    uid: str
    created: str
    ready: bool
    labels: Mapping[str, str]


def cache_node(item: Json) -> CachedNode:
    metadata = item["metadata"]
    conditions = item.get("status", {}).get("conditions") or ()
    ready = any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)
    return CachedNode(metadata["uid"], metadata["creationTimestamp"], ready, metadata.get("labels", {}))


def label_patch(current: Mapping[str, str], wanted: Mapping[str, str]) -> dict[str, str | None]:
    """Return the changes to make: label -> value, or None to remove the label."""
    patch: dict[str, str | None] = {key: value for key, value in wanted.items() if current.get(key) != value}
    if STORAGE_LABEL in current and STORAGE_LABEL not in wanted:
        patch[STORAGE_LABEL] = None
    return patch


class NodeLabeller:
    """Sets the labels of the inventory on Nodes.

    Args:
        api: A client for this object alone.
        inventory: Returns the newest inventory, or None while the inventory is unknown.

    Attributes:
        queue: Names of the Nodes to reconcile.
    """

    def __init__(self, api: Api, inventory: Callable[[], Inventory | None]) -> None:
        self.queue = WorkQueue("label the Node")
        self._api = api
        self._inventory = inventory
        # name of a Node -> (the Node before the last patch, the patch)
        self._last_patches: dict[str, tuple[CachedNode, dict[str, str | None]]] = {}

    def node_changed(self, name: str, before: CachedNode | None, after: CachedNode | None) -> None:
        if after is not None:
            self.queue.add(name)
        else:
            self._last_patches.pop(name, None)

    def run(self, nodes: Informer[CachedNode]) -> NoReturn:
        self.queue.run(partial(self.reconcile, nodes))

    def reconcile(self, nodes: Informer[CachedNode], name: str) -> None:
        """Patch the labels of one Node if they differ from the inventory."""
        inventory = self._inventory()
        node = nodes.get(name)
        kubelet = inventory.kubelets.get(name) if inventory is not None else None
        if kubelet is None or node is None:
            return
        patch = label_patch(node.labels, kubelet.labels)
        if not patch:
            return
        patched_node, last_patch = self._last_patches.get(name, (None, None))
        if patched_node is node and last_patch == patch:
            return  # this patch was sent, and the informer has not received its result yet
        self.queue.pause(name)  # limits the number of writes if somebody keeps reverting the labels
        try:
            self._api.call("PATCH", f"{NODES}/{name}", {"metadata": {"labels": patch}}, kind=MERGE)
        except ApiError as error:
            if error.status != 404:
                raise
        else:
            self._last_patches[name] = (node, patch)
            changes = [f"{key}={value}" if value is not None else f"{key} removed" for key, value in patch.items()]
            log.info("changed the labels of the Node %s: %s", name, ", ".join(changes))
