"""Approve or deny the certificate requests of kubelets, as csr_rules.py decides.

A bootstrap token is bound to the first key that requests a certificate with it. An annotation of the token's Secret
holds the digest of this key. It is written by compare-and-swap before the approval, so three control planes that see
two keys in different orders still agree on the first one. If somebody stole the token and was faster, the real machine
is refused, and the log names both keys.

A kubelet that rotates its certificates (rotateCertificates) keeps the new key only in memory until the certificate
arrives (rotateCerts in client-go's certificate_manager.go). If it stops before that, it returns with another key.
Therefore the first key holds the token for one minute only, unless the machine's Node exists by then. After that
minute the next key takes its place. Each control plane measures the minute with its own clock. Once the Node exists,
no other key is accepted until the Node is deleted.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime

from ..host.log import printable
from ..kube.client import MERGE, METADATA, Api, ApiError
from ..kube.informer import Informer
from ..kube.resources import NAMESPACE, NODES
from ..kube.workqueue import WorkQueue
from ..protocol.types import Json
from .csr_rules import CLIENT, SERVING, Pin, Request, Verdict, judge
from .inventory import Inventory

log = logging.getLogger(__name__)

REQUESTS = "/apis/certificates.k8s.io/v1/certificatesigningrequests"
FIRST_KEY = "nodebake.local/first-key"
_DECIDED = frozenset(("Approved", "Denied", "Failed"))


@dataclass(frozen=True, slots=True)
class Stored:
    """The part of a certificate request that the mirror stores.

    undecided: the request, or None if the controller has nothing to decide
    """

    username: str
    undecided: Request | None


def keep(item: Json) -> Stored:
    return Stored(item["spec"].get("username", ""), undecided(item))


def undecided(item: Json) -> Request | None:
    """Return the request if the controller has to decide it.

    Returns None if the request was decided already, or if it belongs to another signer.
    """
    if item["spec"]["signerName"] not in (CLIENT, SERVING):
        return None
    conditions = item.get("status", {}).get("conditions") or ()
    return None if any(condition["type"] in _DECIDED for condition in conditions) else Request.of(item)


class Approver:
    def __init__(
        self,
        api: Api,
        inventory: Callable[[], Inventory | None],
        held_for: Callable[[str, str], float],
        *,
        forfeit_after: float,
    ) -> None:
        """Prepare the approver.

        inventory: returns the newest inventory, or None while it is unknown
        held_for: Tokens.held_for
        forfeit_after: seconds after which another key may replace a token's first key if no Node has joined. A Node
            joins seconds after its certificate was signed. After a failure of kube-controller-manager, another one
            signs half a minute later.
        """
        self.work = WorkQueue("certificates")
        self._api = api
        self._inventory = inventory
        self._held_for = held_for
        self._forfeit_after = forfeit_after
        self._waiting: dict[str, str] = {}  # name of a pending request -> the reason that was logged last

    def changed(self, name: str, before: Stored | None, after: Stored | None) -> None:
        if after is None or after.undecided is None:
            self._waiting.pop(name, None)
        else:
            self.work.add(name)

    def look(self, requests: Informer[Stored], name: str) -> None:
        stored = requests.get(name)
        inventory = self._inventory()
        request = stored.undecided if stored is not None else None
        if request is None or inventory is None:
            return  # all requests are queued again once the inventory is known
        verdict = judge(request, inventory, datetime.now(UTC))
        if verdict.pin is not None:
            flaw = self._pin(verdict.pin)
            verdict = Verdict("refuse", flaw) if flaw is not None else verdict
        if verdict.decision in ("approve", "refuse"):
            self._write(request, verdict)
        elif verdict.decision == "wait" and self._waiting.get(name) != verdict.why:
            self._waiting[name] = verdict.why
            log.info(f"{_title(request)}: stays pending: {verdict.why}")

    def _pin(self, pin: Pin) -> str | None:
        """Bind the token to this key, if the token is free. Returns None, or why the token is not valid for the key.

        A token is free if its machine has no Node, and if no other key was bound to the token in the last minute
        (forfeit_after).
        """
        path = f"/api/v1/namespaces/{NAMESPACE}/secrets/bootstrap-token-{pin.token_id}"
        try:
            metadata = self._api.call("GET", path, accept=METADATA)["metadata"]
            annotations = metadata.get("annotations", {})
            first = annotations.get(FIRST_KEY)
            if first == pin.key:
                return None
            flaw = self._held(pin, first)
            if flaw is not None:
                return flaw
            if first is not None:
                log.info(
                    f"token {pin.token_id} of {pin.node}: no Node joined with the key {first[:16]}..., so the next may"
                )
            patch = {"resourceVersion": metadata["resourceVersion"], "annotations": {FIRST_KEY: pin.key}}
            self._api.call("PATCH", path, {"metadata": patch}, kind=MERGE, accept=METADATA)
        except ApiError as refused:
            if refused.status != 404:
                raise  # 409: another control plane was faster, so this request is queued again
            return f"the token {pin.token_id} was deleted or has expired"
        return None

    def _held(self, pin: Pin, first: str | None) -> str | None:
        """Return why the token is not valid for this key, or None if the key may take the token.

        first: the key that the token was first used with. It is None for a new token, and after etcd was restored from
            a backup.
        """
        keys = f"the token {pin.token_id} was first used with the key {printable(first or 'unknown', 16)}"
        keys += f" and now with {pin.key[:16]}..."
        if first is not None and self._held_for(pin.token_id, first) < self._forfeit_after:
            return f"{keys}: the first key has {self._forfeit_after:g} s to join"
        try:
            self._api.call("GET", f"{NODES}/{pin.node}", accept=METADATA)
        except ApiError as refused:
            if refused.status == 404:
                return None
            raise
        return (
            f"{keys}: the Node {pin.node} has joined with the first key. To install this machine again: kubectl delete"
            f" node {pin.node}. If nobody is installing it, its token was stolen"
        )

    def _write(self, request: Request, verdict: Verdict) -> None:
        approved = verdict.decision == "approve"
        condition = {
            "type": "Approved" if approved else "Denied",
            "status": "True",
            "reason": "Nodebake" + ("Approved" if approved else "Denied"),
            "message": verdict.why,
        }
        decided = {"metadata": {"resourceVersion": request.version}, "status": {"conditions": [condition]}}
        path = f"{REQUESTS}/{request.name}/approval"
        self._api.call("PATCH", path, decided, kind=MERGE, accept=METADATA)  # 409: another control plane has decided
        log.info(f"{_title(request)}: {'approved' if approved else 'denied'}: {verdict.why}")


def _title(request: Request) -> str:
    return f"request {printable(request.name)} of {printable(request.username)}"
