"""Create each machine's bootstrap token in the cluster while the machine may need it, and delete it afterwards.

A machine needs its token until its Node is Ready. It needs the token again after the Node was deleted, because that is
how a reinstallation begins. After installBy, only `nodebake admit` creates the token (admission.py).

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
from functools import partial
from typing import NoReturn

from nodebake.protocol.types import Json

from ...kube.client import Api, get_object, try_call
from ...kube.informer import Informer
from ...kube.resources import NAMESPACE, NODES
from ...kube.workqueue import WorkQueue
from .. import inventory_configmap
from ..apply.applier import Applier
from ..inventory import Inventory, Kubelet
from .csr_approver import FIRST_KEY
from .node_labels import CachedNode

log = logging.getLogger(__name__)

SECRETS = f"/api/v1/namespaces/{NAMESPACE}/secrets"
SECRET_PREFIX = "bootstrap-token-"  # noqa: S105 - the beginning of a name
TOKEN_SELECTOR = {"fieldSelector": "type=bootstrap.kubernetes.io/token"}
_MACHINE_LABEL = "nodebake.local/machine"  # the machine that a Secret belongs to
# Annotation: the name of the Secret itself. An operator's copy has another name, and so belongs to no machine.
CREATED_AS = "nodebake.local/created-as"


@dataclass(frozen=True, slots=True)
class CachedToken:
    """The part of a token's Secret that the informer stores.

    Attributes:
        uid: UID of the Secret.
        created: Creation time, RFC 3339 in UTC.
        first_key: Digest of the first key that was used with the token. Empty if the token was never used.
        machine: The machine that the token belongs to. Empty if no controller has created the Secret.
    """

    uid: str
    created: str
    first_key: str
    machine: str


def cache_token(item: Json) -> CachedToken:
    metadata = item["metadata"]
    annotations = metadata.get("annotations", {})
    is_original = annotations.get(CREATED_AS) == metadata["name"]
    return CachedToken(
        uid=metadata["uid"],
        created=metadata["creationTimestamp"],
        first_key=annotations.get(FIRST_KEY, ""),
        machine=metadata.get("labels", {}).get(_MACHINE_LABEL, "") if is_original else "",
    )


class TokenManager:
    """Creates and deletes the Secrets of bootstrap tokens.

    Args:
        api: A client for this object alone.
        inventory: Returns the newest inventory, or None while the inventory is unknown.
        applier: Provides the tokens of this machine's artifact.
        is_revoked: Returns whether a later generation has revoked a token, for a machine's name and a token ID.
        retire_after: Seconds after which the token of a Ready Node is deleted.

    Attributes:
        queue: Names of the machines to reconcile.
    """

    def __init__(
        self,
        api: Api,
        inventory: Callable[[], Inventory | None],
        applier: Applier,
        is_revoked: Callable[[str, str], bool],
        *,
        retire_after: float,
    ) -> None:
        self.queue = WorkQueue("create or delete the bootstrap token of the machine")
        self._api = api
        self._inventory = inventory
        self._applier = applier
        self._is_revoked = is_revoked
        self._retire_after = retire_after
        self._ready_since: dict[str, float] = {}  # Node -> monotonic time
        self._bindings: dict[str, tuple[str, float]] = {}  # Secret -> (its first key, monotonic time when seen)
        self._deleted_nodes: dict[str, str] = {}  # name of a deleted Node -> its creation time
        self._secret_names: dict[str, set[str]] = {}  # machine -> names of its Secrets

    def node_changed(self, name: str, before: CachedNode | None, after: CachedNode | None) -> None:
        if before is not None and (after is None or after.uid != before.uid):
            self._deleted_nodes[name] = before.created
            self._ready_since.pop(name, None)
        if after is not None and after.ready:
            self._ready_since.setdefault(name, time.monotonic())
        else:
            self._ready_since.pop(name, None)
        self.queue.add(name)

    def secret_changed(self, name: str, before: CachedToken | None, after: CachedToken | None) -> None:
        first_key = after.first_key if after is not None else ""
        previous_key, _ = self._bindings.get(name, ("", 0.0))
        if first_key != previous_key:
            self._bindings[name] = (first_key, time.monotonic())
        if before is not None:
            self._secret_names[before.machine].discard(name)
        if after is not None:
            self._secret_names.setdefault(after.machine, set()).add(name)
        inventory = self._inventory()
        kubelet = inventory.by_token.get(name.removeprefix(SECRET_PREFIX)) if inventory is not None else None
        if kubelet is not None:
            self.queue.add(kubelet.name)
        elif after is not None and after.machine:
            self.queue.add(after.machine)

    def owners(self) -> list[str]:
        """Return the machines that have had a token's Secret, including those that the inventory does not list."""
        return list(self._secret_names)

    def binding_age(self, token_id: str, first_key: str) -> float:
        """Return for how many seconds this control plane has seen the token bound to this key.

        Each control plane measures this time itself, so a wrong clock on another machine does no harm.
        """
        key, since = self._bindings.get(SECRET_PREFIX + token_id, ("", 0.0))
        return time.monotonic() - since if key == first_key else 0.0

    def run(self, nodes: Informer[CachedNode], secrets: Informer[CachedToken]) -> NoReturn:
        self.queue.run(partial(self.reconcile, nodes, secrets))

    def reconcile(self, nodes: Informer[CachedNode], secrets: Informer[CachedToken], machine: str) -> float | None:
        """Create or delete the tokens of one machine. Return the seconds until the machine is due again, or None."""
        inventory = self._inventory()
        if inventory is None or not nodes.synced.is_set() or not secrets.synced.is_set():
            return None  # every machine is queued again once they are available
        kubelet = inventory.kubelets.get(machine)
        if kubelet is None:
            self._delete_revoked(secrets, machine)
            return None
        name = SECRET_PREFIX + kubelet.token_id
        for old_name in self._secret_names.get(machine, set()) - {name}:
            self._delete_replaced(old_name, secrets.get(old_name), machine, inventory)
        secret = secrets.get(name)
        node = nodes.get(machine)
        if self._is_revoked(machine, kubelet.token_id):
            if secret is not None:
                self._delete(name, secret, machine, "a later generation has revoked the token")
        elif secret is None:
            if node is None and not kubelet.denied:
                self._create(kubelet)
        elif kubelet.denied:
            self._delete(name, secret, machine, "the cluster file lists the machine as denied")
        elif node is None:
            if secret.first_key and secret.created <= self._deleted_nodes.get(machine, ""):
                self._delete(name, secret, machine, "the machine's Node was deleted. The token will be created again")
        elif machine in self._ready_since:
            remaining = self._ready_since[machine] + self._retire_after - time.monotonic()
            if remaining > 0:
                return remaining
            self._delete(name, secret, machine, "the machine has joined the cluster, and no longer needs the token")
        return None

    def _create(self, kubelet: Kubelet) -> None:
        desired = self._applier.desired_state()
        secret = desired.tokens.get(kubelet.token_id) if desired is not None else None
        if secret is None:
            log.debug("this control plane's artifact does not contain the bootstrap token of %s", kubelet.name)
            return
        expiration = secret["stringData"]["expiration"]
        # The artifact may be older than the inventory. kube-controller-manager would delete its token again and again.
        if datetime.now(UTC) >= min(kubelet.install_by, datetime.fromisoformat(expiration)):
            log.debug("not creating the bootstrap token of %s, because the token has expired", kubelet.name)
            return
        # The informer may be behind, and a used token must not come back.
        if get_object(self._api, f"{NODES}/{kubelet.name}"):
            return
        self.queue.pause(kubelet.name)  # limits the number of writes if somebody keeps deleting the token
        metadata = {**secret["metadata"], "annotations": {CREATED_AS: secret["metadata"]["name"]}}
        if try_call(self._api, "POST", SECRETS, {**secret, "metadata": metadata}):
            log.info("bootstrap token %s of %s: created, valid until %s", kubelet.token_id, kubelet.name, expiration)

    def _delete_revoked(self, secrets: Informer[CachedToken], machine: str) -> None:
        """Delete the tokens of a removed machine, which a restored backup may contain."""
        for name in list(self._secret_names.get(machine, ())):
            if (secret := secrets.get(name)) and self._is_revoked(machine, name.removeprefix(SECRET_PREFIX)):
                self._delete(name, secret, machine, "the machine was removed from the cluster")

    def _delete_replaced(self, name: str, secret: CachedToken | None, machine: str, inventory: Inventory) -> None:
        """Delete a token that the inventory does not list, unless the cluster has a newer inventory."""
        record = inventory_configmap.get(self._api)
        if secret is not None and record is not None and record.generation == inventory.generation:
            self._delete(name, secret, machine, "the machine has a newer token")

    def _delete(self, name: str, secret: CachedToken, machine: str, reason: str) -> None:
        """Delete a Secret, but not a newer Secret with the same name."""
        options = {"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"uid": secret.uid}}
        self.queue.pause(machine)  # limits the number of writes if somebody keeps creating the Secret again
        if try_call(self._api, "DELETE", f"{SECRETS}/{name}", options, tolerated=(404, 409)):
            log.info("bootstrap token %s of %s: deleted, because %s", name.removeprefix(SECRET_PREFIX), machine, reason)
