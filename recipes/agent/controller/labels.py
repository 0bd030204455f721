"""Label Nodes.

Kubelets must not set their own role and storage labels (admission plugin NodeRestriction). They set the other labels of
the cluster file only when they first register. So the controller keeps all labels up to date.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from ..kube.client import MERGE, Api, ApiError
from ..kube.informer import Informer
from ..kube.resources import NODES
from ..kube.workqueue import WorkQueue
from ..protocol.types import Json
from .inventory import STORAGE, Inventory

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Seen:
    """The part of a Node that the mirror stores."""

    uid: str
    created: str  # RFC 3339, UTC
    ready: bool
    labels: Mapping[str, str]


def keep(item: Json) -> Seen:
    metadata = item["metadata"]
    conditions = item.get("status", {}).get("conditions") or ()
    ready = any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)
    return Seen(metadata["uid"], metadata["creationTimestamp"], ready, metadata.get("labels", {}))


def differing(has: Mapping[str, str], wanted: Mapping[str, str]) -> dict[str, str | None]:
    """Return the changes to make: label -> value, or None to remove the label."""
    patch: dict[str, str | None] = {key: value for key, value in wanted.items() if has.get(key) != value}
    if STORAGE in has and STORAGE not in wanted:
        patch[STORAGE] = None
    return patch


class Labeller:
    def __init__(self, api: Api, inventory: Callable[[], Inventory | None]) -> None:
        self.work = WorkQueue("labels")
        self._api = api
        self._inventory = inventory
        self._sent: dict[str, tuple[Seen, dict[str, str | None]]] = {}  # Node -> (state before the last patch, patch)

    def node_changed(self, name: str, before: Seen | None, after: Seen | None) -> None:
        if after is not None:
            self.work.add(name)
        else:
            self._sent.pop(name, None)

    def look(self, nodes: Informer[Seen], name: str) -> None:
        inventory = self._inventory()
        node = nodes.get(name)
        kubelet = inventory.kubelets.get(name) if inventory is not None else None
        if kubelet is None or node is None:
            return
        patch = differing(node.labels, kubelet.labels)
        sent = self._sent.get(name)
        if not patch or (sent is not None and sent[0] is node and sent[1] == patch):
            return  # this patch was sent, and the mirror has not received its result yet
        self.work.pause(name)  # limits the number of writes if somebody keeps reverting the labels
        try:
            self._api.call("PATCH", f"{NODES}/{name}", {"metadata": {"labels": patch}}, kind=MERGE)
        except ApiError as refused:
            if refused.status != 404:
                raise
        else:
            self._sent[name] = (node, patch)
            changes = [f"{key}={value}" if value is not None else f"{key} removed" for key, value in patch.items()]
            log.info(f"node {name}: labelled {', '.join(changes)}")
