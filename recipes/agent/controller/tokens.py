"""Create each machine's bootstrap token in the cluster while the machine may need it, and delete it afterwards.

A machine needs its token until its Node is Ready. It needs the token again after the Node was deleted, because that is
how a reinstallation begins.

The token is deleted only some time after the Node became Ready. If a kubelet loses power right after it joined, its
certificate may not be on the disk yet, and the kubelet needs the token again. A token that was replaced by a newer one
is deleted immediately.

Secrets are created but never overwritten, because an annotation on the Secret holds the digest of the first key
(csr_approver.py). The controller reads only the metadata of Secrets, never their contents.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime

from ..kube.client import Api, ApiError
from ..kube.informer import Informer
from ..kube.resources import NAMESPACE, NODES
from ..kube.workqueue import WorkQueue
from ..protocol.types import Json
from . import inventory_configmap
from .applier import Applier
from .csr_approver import FIRST_KEY
from .inventory import Inventory, Kubelet
from .labels import Seen

log = logging.getLogger(__name__)

SECRETS = f"/api/v1/namespaces/{NAMESPACE}/secrets"
PREFIX = "bootstrap-token-"
TYPE = {"fieldSelector": "type=bootstrap.kubernetes.io/token"}
MACHINE = "nodebake.local/machine"  # label: the machine that a Secret belongs to


@dataclass(frozen=True, slots=True)
class Token:
    """The part of a Secret that the mirror stores."""

    uid: str
    created: str  # RFC 3339, UTC
    first: str  # digest of the first key that was used with the token, "" if it was never used
    machine: str  # the machine that the token belongs to, "" if the Secret has no such label


def keep(item: Json) -> Token:
    metadata = item["metadata"]
    first = metadata.get("annotations", {}).get(FIRST_KEY, "")
    return Token(metadata["uid"], metadata["creationTimestamp"], first, metadata.get("labels", {}).get(MACHINE, ""))


class Tokens:
    def __init__(
        self,
        api: Api,
        inventory: Callable[[], Inventory | None],
        applier: Applier,
        *,
        retire_after: float,
    ) -> None:
        """Prepare the token management.

        inventory: returns the newest inventory, or None while it is unknown
        retire_after: seconds after which the token of a Ready Node is deleted
        """
        self.work = WorkQueue("tokens")
        self._api = api
        self._inventory = inventory
        self._applier = applier
        self._retire_after = retire_after
        self._ready: dict[str, float] = {}  # Node -> monotonic time at which it became Ready
        self._first_seen: dict[str, tuple[str, float]] = {}  # Secret -> (its first key, monotonic time when seen)
        self._deleted: dict[str, str] = {}  # name of a deleted Node -> its creation time
        self._of: dict[str, set[str]] = {}  # machine -> names of its Secrets

    def node_changed(self, name: str, before: Seen | None, after: Seen | None) -> None:
        if before is not None and (after is None or after.uid != before.uid):
            self._deleted[name] = before.created
            self._ready.pop(name, None)
        if after is not None and after.ready:
            self._ready.setdefault(name, time.monotonic())
        else:
            self._ready.pop(name, None)
        self.work.add(name)

    def secret_changed(self, name: str, before: Token | None, after: Token | None) -> None:
        first = after.first if after is not None else ""
        if self._first_seen.get(name, ("", 0.0))[0] != first:
            self._first_seen[name] = (first, time.monotonic())
        if before is not None:
            self._of[before.machine].discard(name)
        if after is not None:
            self._of.setdefault(after.machine, set()).add(name)
        inventory = self._inventory()
        kubelet = inventory.by_token.get(name.removeprefix(PREFIX)) if inventory is not None else None
        if kubelet is not None:
            self.work.add(kubelet.name)
        elif after is not None and after.machine:
            self.work.add(after.machine)

    def held_for(self, token_id: str, first: str) -> float:
        """Return for how many seconds this control plane has seen `first` as the token's first key.

        Each control plane measures this time itself, so a wrong clock on another machine does no harm.
        """
        key, since = self._first_seen.get(PREFIX + token_id, ("", 0.0))
        return time.monotonic() - since if key == first else 0.0

    def look(self, nodes: Informer[Seen], secrets: Informer[Token], name: str) -> float | None:
        inventory = self._inventory()
        if inventory is None or not nodes.synced.is_set() or not secrets.synced.is_set():
            return None  # called again for every machine once they are available
        kubelet = inventory.kubelets.get(name)
        if kubelet is None:
            return None
        secret_name = PREFIX + kubelet.token_id
        for other in self._of.get(name, set()) - {secret_name}:
            self._forget(other, secrets.get(other), name, inventory)
        secret = secrets.get(secret_name)
        node = nodes.get(name)
        if secret is None:
            if node is None and not kubelet.denied:
                self._bring(kubelet)
            return None
        if kubelet.denied:
            self._delete(kubelet, secret, "the machine is denied")
        elif node is None:
            if secret.first and secret.created <= self._deleted.get(name, ""):
                self._delete(kubelet, secret, "its Node was deleted. A new Secret follows")
        elif name in self._ready:
            left = self._ready[name] + self._retire_after - time.monotonic()
            if left > 0:
                return left
            self._delete(kubelet, secret, "the machine has joined")
        return None

    def _bring(self, kubelet: Kubelet) -> None:
        artifact = self._applier.artifact()
        secret = artifact.tokens.get(kubelet.token_id) if artifact is not None else None
        now = datetime.now(UTC)
        if secret is None or now >= kubelet.install_by:
            return
        if now >= datetime.fromisoformat(secret["stringData"]["expiration"]):
            return  # this artifact is old: kube-controller-manager would delete the expired token again and again
        try:  # the mirror may be behind, and the token of a machine that has joined must not come back
            self._api.call("GET", f"{NODES}/{kubelet.name}")
            return
        except ApiError as refused:
            if refused.status != 404:
                raise
        self.work.pause(kubelet.name)  # limits the number of writes if somebody keeps deleting the token
        try:
            self._api.call("POST", SECRETS, secret)
        except ApiError as refused:
            if refused.status != 409:
                raise
        else:
            log.info(
                f"token {kubelet.token_id} of {kubelet.name}: created, valid until {secret['stringData']['expiration']}"
            )

    def _forget(self, name: str, secret: Token | None, machine: str, inventory: Inventory) -> None:
        """Delete a Secret whose token was replaced, unless the cluster has a newer inventory, which may list it."""
        held = inventory_configmap.get(self._api, self._applier.seal)
        if secret is not None and held is not None and held.generation == inventory.generation:
            self._delete_secret(name, secret, machine, "the machine has a newer token")

    def _delete(self, kubelet: Kubelet, secret: Token, why: str) -> None:
        self._delete_secret(PREFIX + kubelet.token_id, secret, kubelet.name, why)

    def _delete_secret(self, name: str, secret: Token, machine: str, why: str) -> None:
        """Delete a Secret, but not a newer Secret with the same name."""
        options = {"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"uid": secret.uid}}
        self.work.pause(machine)  # limits the number of writes if somebody keeps creating the Secret again
        try:
            self._api.call("DELETE", f"{SECRETS}/{name}", options)
        except ApiError as refused:
            if refused.status not in (404, 409):
                raise
        else:
            log.info(f"token {name.removeprefix(PREFIX)} of {machine}: deleted, because {why}")
